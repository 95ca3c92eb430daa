#!/usr/bin/env bash
# Run a scenario with torchrun under Slurm.
# Usage: sbatch --nodes 2 --cpus-per-task 16 launch/slurm-torchrun.sh scenario.yaml [OPTIONS]
#SBATCH --job-name=fedsim
#SBATCH --open-mode=append
#SBATCH --ntasks-per-node=1
#SBATCH --signal=TERM@120
# Each node runs one torchrun, which starts one process per GPU (with --gpus-per-node), or else one per core.
# TORCHRUN_FLAGS are further options of torchrun, such as "--max-restarts 3".
set -euo pipefail
export OMP_NUM_THREADS=1
[[ -z "${SLURM_CPUS_PER_TASK:-}" ]] || export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK # otherwise, srun uses one core
processes=${SLURM_GPUS_ON_NODE:-${SLURM_CPUS_PER_TASK:?give sbatch --cpus-per-task or --gpus-per-node}}
hosts=$(scontrol show hostnames "$SLURM_JOB_NODELIST")
if [[ "${1:-}" != resume ]]; then # `resume FOLDER` instead of a scenario continues a run
  set -- run "$@"
  ((${SLURM_RESTART_COUNT:-0} == 0)) || set -- "$@" --requeued # after a preemption or a failed host
fi
# After SIGTERM, processes have these seconds to save a checkpoint. Older versions of torch ignore this.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-60}
describe() { SLURM_TIME_FORMAT=standard scontrol show job "$SLURM_JOB_ID"; }
# The job must outlive the processes that save its checkpoint. They already have the signal of a cancellation or a
# preemption, but not that of `scancel --batch`.
pass_on() {
  job=$(describe) && [[ $job == *JobState=RUNNING* && $job != *" PreemptTime="[0-9]* ]] &&
    scancel --signal=TERM "$SLURM_JOB_ID"
}
trap 'signalled=1; pass_on || :' TERM
set -x
srun --kill-on-bad-exit=1 torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "$processes" \
    --rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" \
    --rdzv-endpoint "${hosts%%$'\n'*}:$((20000 + SLURM_JOB_ID % 20000))" ${TORCHRUN_FLAGS:-} -m fedsim -- "$@" <&0 &
{ set +x; } 2> /dev/null
signalled=1
while ((signalled)); do # A signal interrupts `wait`.
  signalled=0 status=0
  wait $! || status=$?
done
((status)) || exit 0
# Slurm does not requeue a preempted job that exits within its grace time. A cancelled job is no longer running.
job=$(describe) || exit "$status"
if [[ $job == *JobState=RUNNING* && $job == *" Requeue=1"* && $job == *" PreemptTime="[0-9]* ]]; then
  scontrol requeue "$SLURM_JOB_ID"
else
  echo "fedsim: to continue an interrupted run, submit this script with the arguments: resume FOLDER" >&2
fi
exit "$status"
