#!/usr/bin/env bash
# Run a scenario with torchrun in N processes on each of several machines. Start this on every machine:
#   launch/torchrun-hosts.sh MACHINES FIRST:PORT N scenario.yaml [OPTIONS]
# FIRST is the name of one machine, and PORT a free port there; both are the same on all machines. If machine names
# resolve to the wrong network card, set GLOO_SOCKET_IFNAME, and for GPUs also NCCL_SOCKET_IFNAME, since NCCL chooses its
# own. Rank 0 writes the results. It is on the machine whose name comes first in alphabetical order.
# TORCHRUN_FLAGS are further options of torchrun, such as "--max-restarts 3".
set -euo pipefail
machines=$1 meet=$2 processes=$3
shift 3
export OMP_NUM_THREADS=1
[[ "${1:-}" == resume ]] || set -- run "$@" # `resume FOLDER` instead of a scenario continues a run
# After SIGTERM, processes have these seconds to save a checkpoint. Older versions of torch ignore this.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-60}
set -x
exec torchrun --nnodes "$machines" --nproc-per-node "$processes" \
    --rdzv-backend c10d --rdzv-endpoint "$meet" --rdzv-id "${JOB:-fedsim}" ${TORCHRUN_FLAGS:-} -m fedsim -- "$@"
