#!/usr/bin/env bash
# Run a sweep as Slurm array jobs, one cell per task.
# Usage: launch/slurm-array.sh scenario.yaml [KEY=a,b,c ...] [--folder DIR]
# It submits the tuning cells (if the scenario has `select`), then the reported cells, and then a job that combines the
# results. If you call it again, it runs only cells that have not finished. TASKS=50 limits how many run at once.
# By default, Slurm accepts arrays of up to 1,000 tasks. Longer ones are submitted in parts that run one after another.
# Set ARRAY=5000 if `scontrol show config` reports a larger MaxArraySize.
set -euo pipefail
if [[ "${1:-}" == --task ]]; then # one task: the first cell of the stage, then the arguments of `fedsim sweep`
  export OMP_NUM_THREADS=1
  first=$2
  shift 2
  set -x
  exec fedsim sweep "$@" --cell "$((first + SLURM_ARRAY_TASK_ID))"
fi
cells=$(fedsim sweep "$@" --cells) # errors in the scenario end the script here
# Send SIGTERM 120 s before the time limit, so that fedsim can save a checkpoint. "B:" sends it to the batch process,
# which is fedsim here. Without it, Slurm only signals processes that srun has started.
signal=--signal=B:TERM@120
export SBATCH_OPEN_MODE=${SBATCH_OPEN_MODE:-append} # By default, a requeued task would clear its log.
after=() submitted=()
# All stages must fit into the queue at once. Slurm can only test one array, so a later refusal cancels the earlier ones.
total=$((${cells##*-} + 2))
refuse() {
  for job in "${submitted[@]}"; do scancel "$job"; done
  echo "fedsim: Slurm has rejected this study, and none of its $total jobs is queued. If it limits your submitted" \
    "jobs, use: fedsim sweep $(printf '%q ' "$@")--on slurm" >&2
  exit 1
}
answer=$(sbatch --test-only --array="0-$(((total < ${ARRAY:-1000} ? total : ${ARRAY:-1000}) - 1))" "$0" 2>&1) ||
  # The test also fails while nodes are drained, for which real jobs wait. The submission reports all other errors.
  if [[ $answer =~ (Max|Grp)Submit|"job submit limit"|"temporarily unavailable" ]]; then
    echo "$answer" >&2 && refuse "$@"
  fi
while read -r stage range; do
  first=${range%-*} last=${range#*-}
  for ((begin = first; begin <= last; begin += ${ARRAY:-1000})); do
    end=$((begin + ${ARRAY:-1000} - 1 < last ? begin + ${ARRAY:-1000} - 1 : last))
    job=$(sbatch --parsable --job-name="fedsim-$stage" "$signal" --array="0-$((end - begin))%${TASKS:-100}" \
      "${after[@]}" "$0" --task "$begin" "$@") || refuse "$@"
    submitted=("${job%%;*}" "${submitted[@]}") # the latest first, since cancelling a job starts the next one
    echo "$stage: job ${job%%;*}, cells $begin-$end"
    after=(--dependency="afterany:${job%%;*}")
  done
done <<< "$cells"
sbatch --job-name=fedsim-finish "$signal" "${after[@]}" --wrap "exec fedsim sweep $(printf '%q ' "$@") --no-progress" ||
  refuse "$@"
