#!/usr/bin/env bash
# Run a scenario with MPI under Slurm.
# Usage: sbatch --nodes 2 --ntasks-per-node 16 launch/slurm-srun.sh scenario.yaml [OPTIONS]
#SBATCH --job-name=fedsim
#SBATCH --open-mode=append
#SBATCH --cpus-per-task=1
#SBATCH --signal=TERM@120
# The last line sends SIGTERM to all processes 120 s before the time limit, so that they can save a checkpoint.
# `fedsim resume` then continues the run.
set -euo pipefail
export OMP_NUM_THREADS=1
if [[ "${1:-}" != resume ]]; then # `resume FOLDER` instead of a scenario continues a run
  set -- run "$@"
  ((${SLURM_RESTART_COUNT:-0} == 0)) || set -- "$@" --requeued # after a preemption or a failed host
fi
describe() { SLURM_TIME_FORMAT=standard scontrol show job "$SLURM_JOB_ID"; }
# The job must outlive the processes that save its checkpoint. They already have the signal of a cancellation or a
# preemption, but not that of `scancel --batch`.
pass_on() {
  job=$(describe) && [[ $job == *JobState=RUNNING* && $job != *" PreemptTime="[0-9]* ]] &&
    scancel --signal=TERM "$SLURM_JOB_ID"
}
trap 'signalled=1; pass_on || :' TERM
set -x
# Set SLURM_MPI to pmix or pmi2. `srun --mpi=list` must have it, and the MPI that `fedsim doctor` names must support it.
# If one process fails, srun ends all of them.
srun --mpi="${SLURM_MPI:-pmix}" --kill-on-bad-exit=1 fedsim "$@" <&0 &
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
