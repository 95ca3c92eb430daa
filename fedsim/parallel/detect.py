"""Detects from the environment which launcher started this process."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from contextlib import suppress

from fedsim.errors import InputError
from fedsim.parallel.local import LocalTransport
from fedsim.parallel.transport import Transport

# Variables in which launchers give the number of processes that they started.
MPI_SIZES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MV2_COMM_WORLD_SIZE")
TORCH = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
# A rank has up to five connections to each other one: three of Gloo, and those of the watch and of live gossip.
FILES_PER_RANK = 5
OTHER_FILES = 256


def launcher_sizes(environment: Mapping[str, str] | None = None) -> dict[str, int]:
    """Return the launchers that the environment variables name, with their numbers of processes (0: unknown).

    If both are present, mpirun has started torchrun. So torchrun is the inner launcher, and comes first.
    """
    env = os.environ if environment is None else environment
    launchers = {}
    if all(name in env for name in TORCH):
        launchers["torch"] = int(env["WORLD_SIZE"])
    mpi_size = _size_of_mpi_job(env)
    if mpi_size is not None:
        launchers["mpi"] = mpi_size
    return launchers


def _size_of_mpi_job(env: Mapping[str, str]) -> int | None:
    """Return the number of processes that mpirun or srun has started (0: unknown), or None if neither has."""
    for name in MPI_SIZES:
        if name in env:
            return int(env[name])
    slurm_tasks = env.get("SLURM_STEP_NUM_TASKS", "0")
    # A launcher that uses PMIx, such as `srun --mpi=pmix`. The size is only known if Slurm gives it.
    if "PMIX_RANK" in env:
        return int(slurm_tasks)
    # A plain srun. Slurm also sets this variable for a single task, such as a shell, which is no MPI job.
    if "SLURM_PROCID" in env and int(slurm_tasks) > 1:
        return int(slurm_tasks)
    return None


def choose(wanted: str = "auto", environment: Mapping[str, str] | None = None) -> str:
    """Return the transport to use: `wanted`, or by default the launcher's.

    Raises:
        InputError: the wanted launcher did not start this process.
    """
    launchers = launcher_sizes(environment)
    if wanted == "auto":
        # MPI with a single process is ignored, because Slurm sets MPI's variables in interactive shells, too.
        usable = [kind for kind, size in launchers.items() if (kind, size) != ("mpi", 1)]
        return usable[0] if usable else "local"
    # A script that has created its own process group needs no launcher.
    if wanted == "torch" and _has_process_group():
        return wanted
    if wanted != "local" and wanted not in launchers:
        if wanted == "torch":
            starter = "torchrun --nproc-per-node N -m fedsim"
        else:
            starter = "mpirun -n N fedsim"
        raise InputError(f"engine.transport: got {wanted}, but no such launcher started this process. Use {starter}")
    return wanted


def _has_process_group() -> bool:
    from fedsim.parallel.torchrun import has_process_group

    return has_process_group()


def _refuse_unconnected_processes(size: int, started: int) -> None:
    """Reject processes that a launcher started together, but MPI does not connect. Each would run the whole job."""
    if started > 1 and size == 1:
        raise InputError(
            f"the launcher started {started} processes, but the MPI library that mpi4py loads does not connect them."
            " They use two MPI installations, or srun lacks --mpi=pmix or pmi2. Run `fedsim doctor` to find the fix"
        )


def _refuse_stale_variables(environment: Mapping[str, str] | None = None) -> None:
    """Reject variables of a distributed job if no launcher set them for this process. It would wait for others forever.

    Raises:
        InputError: the message names the variables, and how to remove them.
    """
    env = os.environ if environment is None else environment
    has_launcher = any(name.startswith(("TORCHELASTIC_", "SLURM_", "OMPI_", "PMI_")) for name in env)
    if int(env["WORLD_SIZE"]) > 1 and not has_launcher:
        variables = ", ".join(f"{name}={env[name]}" for name in TORCH)
        raise InputError(
            f"{variables}: these variables are set, but torchrun did not start this process. Run `unset "
            f"{' '.join(TORCH)}` (to start processes manually, export TORCHELASTIC_RUN_ID with any "
            "name)"
        )


def connect(wanted: str = "auto", timeout: float = 120.0) -> Transport:
    """Connect this process, and return its transport. If two launchers are present, print which one is used.

    Raises:
        InputError: an error of `choose`, or a launcher on Windows.
    """
    kind = choose(wanted)
    if kind != "local" and sys.platform == "win32":
        raise InputError("on Windows, fedsim runs in a single process. Use WSL for mpirun and torchrun")
    if kind == "torch" and wanted == "auto":
        _refuse_stale_variables()
    allow_open_files(launcher_sizes().get(kind, 0))
    transport = _transport_of(kind, timeout)
    allow_open_files(transport.size)  # Some launchers do not tell the size.
    # A plain srun that starts torchrun on each host offers no MPI to choose.
    has_mpi = any(name in os.environ for name in (*MPI_SIZES, "PMIX_RANK"))
    if has_mpi and len(launcher_sizes()) > 1 and transport.rank == 0:
        launcher = {"torch": "torchrun", "mpi": "MPI"}.get(kind, "neither")
        print(
            f"fedsim: both torchrun and MPI are present. fedsim uses {launcher}. Set engine.transport to choose",
            file=sys.stderr,
        )
    return transport


def allow_open_files(n_ranks: int) -> None:
    """Raise the soft limit of open files to the needs of a job, as far as the hard limit allows."""
    if n_ranks < 2 or sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = OTHER_FILES + FILES_PER_RANK * n_ranks
    allowed = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        with suppress(ValueError, OSError):  # macOS has a further limit. The job may still fit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))


def _transport_of(kind: str, timeout: float) -> Transport:
    """Return a connected transport of this kind. Its library is only imported when it is needed."""
    if kind == "torch":
        from fedsim.parallel.torchrun import TorchTransport

        return TorchTransport(timeout)
    if kind == "mpi":
        from fedsim.parallel.mpi import MpiTransport

        transport = MpiTransport()
        _refuse_unconnected_processes(transport.size, started=launcher_sizes()["mpi"])
        return transport
    return LocalTransport()
