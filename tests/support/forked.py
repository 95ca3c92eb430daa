"""Python programs in new processes that need not import torch, pandas and the like again.

A server has imported everything and forks a process for every program. A small client stands in for that process: it
passes on arguments, environment, folder, namespaces, standard streams and signals, waits, and ends in the same way.
Launchers such as mpirun start the client. This saves about six seconds of every process.

`interpreter()` is the client, to be used in place of `python`, with a script, `-m MODULE` or `-c CODE`. Use a real
interpreter to test what is imported, how the interpreter ends, or what a process knows of its parent. Forks of one
server also agree on the hashes of strings, which new interpreters do not. The variable `PRELOAD` names further modules
for the server.
"""

import atexit
import json
import os
import select
import signal
import socket
import sys
from contextlib import suppress
from functools import cache

# These variables take effect before or during the imports, or name further open files (MPICH). If a client has other
# values than the server, it becomes a real interpreter.
EARLY = ("PYTHON", "NUMBA_", "OMP_", "MKL_", "OPENBLAS_", "CUDA_", "FEDSIM_THREADS", "HOME", "TMPDIR", "LC_", "PMI_")
LATE = ("PYTHON_EXEC", "PYTHONPATH")  # The latter only counts for the modules that the server has not imported.
FORWARDED = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")]
# Modules that most programs import, many of them only on first use.
IMPORTS = """
fedsim.cli.main fedsim.cli.printing fedsim.cli.progress fedsim.study.run fedsim.study.sweep fedsim.results.answer
fedsim.results.plots fedsim.report.page fedsim.problems.network fedsim.problems.analytic.quadratic
fedsim.training.optimizer fedsim.problems.build fedsim.problems.analytic.least_squares fedsim.data.known
fedsim.algorithms.fedavg fedsim.algorithms.sgd fedsim.algorithms.dadao fedsim.engine.events.run fedsim.cluster.platform
fedsim.invariants.algorithms fedsim.topology.rates.build matplotlib.figure matplotlib.backends.backend_agg
matplotlib.backends.backend_pdf cvxpy networkx pandas pyarrow.parquet scipy.sparse.csgraph sklearn.datasets
torch._dynamo torch.distributed.run pytest
"""
ENVIRONMENT = dict(os.environ)  # as it is before any test changes it


@cache
def interpreter() -> str:
    """Return the path of the client. Unless this is a fork, the first call starts a server, which ends with it."""
    if sys.platform == "win32":  # Windows cannot fork.
        return sys.executable
    if "FORKED_BY" in ENVIRONMENT:
        return ENVIRONMENT["FORKED_BY"]

    import shutil
    import subprocess
    import tempfile
    import time
    from pathlib import Path

    folder = tempfile.mkdtemp(prefix="forked")
    client = Path(folder, "python")
    _write_script(client, sys.executable, "-SE", __file__, folder)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.path.join(folder, "socket"))
        listener.listen(64)
        line = [sys.executable, __file__, "serve", str(listener.fileno()), folder]
        server = subprocess.Popen(line, stdin=subprocess.PIPE, env=ENVIRONMENT, pass_fds=[listener.fileno()])

    def end() -> None:
        server.stdin.close()
        server.wait()
        shutil.rmtree(folder)

    atexit.register(end)
    # Tests with a limit of time should not pay for the imports.
    early = Path(folder, "early.json")
    while not early.exists():
        assert server.poll() is None, "the server of the forks has ended during its imports"
        time.sleep(0.05)
    # `prepare` has set variables in the server, which its clients need, too.
    added = {name: value for name, value in json.loads(early.read_text()).items() if name not in ENVIRONMENT}
    ENVIRONMENT.update(added)
    os.environ.update(added)
    return str(client)


@cache
def commands() -> str:
    """Return a folder for `PATH`, in which `fedsim` and `torchrun` start the installed commands as forks."""
    import tempfile
    from pathlib import Path

    folder = tempfile.mkdtemp(dir=Path(interpreter()).parent)
    for name in ("fedsim", "torchrun"):
        _write_script(Path(folder, name), interpreter(), str(Path(sys.executable).with_name(name)))
    return folder


def _write_script(file, *command: str) -> None:
    """Write a program that runs a command with its own arguments at the end."""
    import shlex

    file.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    file.chmod(0o755)


def restore_environment() -> None:
    """Undo changes of the variables that would keep later programs from being forks."""
    for name in _early(os.environ):
        del os.environ[name]
    os.environ.update(_early(ENVIRONMENT))


def _early(environment) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(EARLY) and name not in LATE}


def call(folder: str, arguments: list[str]) -> int:
    """Have the server run a program in place of this process, and return its exit code."""
    with open(os.path.join(folder, "early.json")) as file:
        is_alike = json.load(file) == _early(os.environ)
    inherits_files = any(argument.startswith("from multiprocessing.") for argument in arguments)
    # torchrun starts its processes with PYTHON_EXEC.
    environment = os.environ | dict.fromkeys(("PYTHON_EXEC", "FORKED_BY"), os.path.join(folder, "python"))
    if inherits_files or not is_alike:
        os.execve(sys.executable, [sys.executable, *arguments], environment)
    program = {"arguments": arguments, "environment": environment, "folder": os.getcwd()}
    request = json.dumps(program | {"client": os.getpid()}).encode()
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(os.path.join(folder, "socket"))
        socket.send_fds(server, [len(request).to_bytes(8, "big")], [0, 1, 2])
        server.sendall(request)
        for number in FORWARDED:
            signal.signal(number, lambda number, _: server.send(bytes([number])))
        code = int(server.recv(8) or 1)
        for number in FORWARDED:
            signal.signal(number, signal.SIG_DFL)
    if code < 0:
        os.kill(os.getpid(), -code)
    return code


def serve(listener: socket.socket, folder: str) -> None:
    """Fork a process for every client until the standard input is closed."""
    import gc
    from pathlib import Path

    gc.disable()
    _preload()
    Path(folder, "early.part").write_text(json.dumps(_early(os.environ)))
    Path(folder, "early.part").rename(Path(folder, "early.json"))
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)  # as in conftest.py
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while 0 not in select.select([listener, 0], [], [])[0]:
        client, _ = listener.accept()
        if os.fork() == 0:
            try:
                listener.close()
                _supervise(client)
            finally:
                os._exit(0)
        client.close()
    os._exit(0)


def _preload() -> None:
    """Do the work that most programs would repeat."""
    import warnings
    import weakref
    from importlib import import_module
    from importlib.util import find_spec

    # Another checkout may be the installed one.
    sys.path.insert(1, os.path.abspath(os.path.join(__file__, "..", "..", "..")))
    warnings.filterwarnings("error", module="fedsim")  # pytest does not see these imports.
    strict = warnings.filters[0]
    from fedsim.components.factory import adapter
    from fedsim.components.registry import find, kinds
    from fedsim.parallel.machine import prepare

    prepare()
    for module in (*IMPORTS.split(), *os.environ.get("PRELOAD", "").split()):
        import_module(module)
    if find_spec("dp_accounting"):  # The tests of the oldest versions lack the extras.
        import_module("dp_accounting")
    for kind in kinds("algorithm"):
        adapter(find("algorithm", kind, None))
    warnings.filters.remove(strict)

    # torch would remove its operators one by one at the end of every fork.
    for finalizer in weakref.finalize._registry:
        finalizer.atexit = False
    os.fsync = lambda descriptor: None  # as in conftest.py


def _supervise(client: socket.socket) -> None:
    """Start the program that a client asks for, send it the client's signals, and tell the client how it has ended."""
    import threading

    os.setpgid(0, 0)  # Signals come from the client alone.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    header, streams, _, _ = socket.recv_fds(client, 8, 3)
    request = json.loads(client.recv(int.from_bytes(header, "big"), socket.MSG_WAITALL))
    _enter_namespaces_of(request.pop("client"))
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    program = os.fork()
    if program == 0:
        client.close()
        os._exit(_play(**request))

    def forward() -> None:
        # The program may have ended at any of these points.
        with suppress(OSError):
            while number := client.recv(1):
                os.kill(program, number[0])
        with suppress(OSError):
            os.kill(program, signal.SIGKILL)  # The client was killed.

    threading.Thread(target=forward, daemon=True).start()
    _, status = os.waitpid(program, 0)
    client.sendall(b"%d" % os.waitstatus_to_exitcode(status))


def _enter_namespaces_of(process: int) -> None:
    """Take the network, host name and mounts of a process on Linux, which a test may have put on a host of its own."""
    import ctypes
    import platform

    for kind in ("net", "uts", "mnt"):
        wanted = f"/proc/{process}/ns/{kind}"
        if os.path.exists(wanted) and not os.path.samefile(wanted, f"/proc/self/ns/{kind}"):
            with open(wanted, "rb") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0, f"cannot enter {wanted}"
            platform._uname_cache = None  # It has the name of the server's host.


def _play(arguments: list[str], environment: dict[str, str], folder: str) -> int:
    """Do what Python does with these arguments, and return the exit code."""
    import threading

    import numpy as np
    import torch

    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    sys.path[1:1] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # New interpreters have different random numbers.
    np.random.seed()  # noqa: NPY002
    torch.default_generator.seed()
    code = 0
    try:
        _run_as_main(arguments)
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
    except BaseException as error:
        sys.last_value = error
        sys.excepthook(type(error), error, error.__traceback__)
        code = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    # mpi4py leaves MPI where the interpreter ends, which this one does not; mpirun would take that for a crash.
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.Finalize()
    return code & 255


def _run_as_main(arguments: list[str]) -> None:
    import runpy
    import types

    if arguments[0] == "-u":
        sys.stdout.reconfigure(line_buffering=True)
        arguments = arguments[1:]
    first, *rest = arguments
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-m":
        sys.path[0], sys.argv = os.getcwd(), ["-m", *rest[1:]]
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.path[0], sys.argv = "", ["-c", *rest[1:]]
        exec(rest[0], vars(main))
    else:
        main.__file__ = os.path.abspath(first)
        sys.path[0], sys.argv = os.path.dirname(main.__file__), arguments
        with open(first, "rb") as file:
            program = compile(file.read(), main.__file__, "exec")
        exec(program, vars(main))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(socket.socket(fileno=int(sys.argv[2])), sys.argv[3])
    else:
        sys.exit(call(sys.argv[1], sys.argv[2:]))
