#!/usr/bin/env bash
# Run a scenario in N processes on this machine with torchrun.   launch/torchrun.sh N scenario.yaml [OPTIONS]
# TORCHRUN_FLAGS are further options of torchrun, such as "--max-restarts 3".
set -euo pipefail
processes=$1
shift
export OMP_NUM_THREADS=1
[[ "${1:-}" == resume ]] || set -- run "$@" # `resume FOLDER` instead of a scenario continues a run
# After SIGTERM, processes have these seconds to save a checkpoint. Older versions of torch ignore this.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-60}
set -x
exec torchrun --standalone --nproc-per-node "$processes" ${TORCHRUN_FLAGS:-} -m fedsim -- "$@"
