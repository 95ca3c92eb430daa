"""Python programs in new processes that need not import torch, pandas and the like again.

A server has imported everything and forks a process for every program. A small client stands in for that process: it
passes on arguments, environment, folder and open files, waits, and ends with the same exit code. Launchers such as
mpirun start the client. This saves three seconds of every process, and nothing after the imports differs.

`interpreter()` is the client's command line, to be used in place of `python`, with `-m MODULE` or `-c CODE`.
"""

import atexit
import json
import os
import select
import signal
import socket
import sys
from functools import cache


@cache
def interpreter() -> tuple[str, ...]:
    """Return the client's command line; the first call starts the server, which ends with this process."""
    import subprocess
    import tempfile
    import time

    folder = tempfile.mkdtemp(prefix="forked")
    path = os.path.join(folder, "socket")
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    server = subprocess.Popen([sys.executable, __file__, "serve", path], stdin=subprocess.PIPE, env=environment)
    while not os.path.exists(path):
        assert server.poll() is None, "the server for new processes has ended"
        time.sleep(0.01)

    def end() -> None:
        server.stdin.close()
        server.wait()
        os.unlink(path)
        os.rmdir(folder)

    atexit.register(end)
    return sys.executable, "-SE", __file__, path


def call(path: str, arguments: list[str]) -> int:
    """Have the server run a program in place of this process; return its exit code."""
    request = json.dumps({"arguments": arguments, "environment": dict(os.environ), "folder": os.getcwd()}).encode()
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(path)
        socket.send_fds(server, [len(request).to_bytes(8, "big")], [0, 1, 2])
        server.sendall(request)
        answer = server.recv(1)
    return answer[0] if answer else 1


def serve(path: str) -> None:
    """Fork a process for every client until the standard input is closed."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        # Clients that come during the imports wait in the queue.
        listener.listen(64)
        _import_everything()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        while True:
            ready, _, _ = select.select([listener, 0], [], [])
            if 0 in ready:
                return
            client, _ = listener.accept()
            if os.fork() == 0:
                listener.close()
                _play(client)
            client.close()


def _import_everything() -> None:
    import gc

    from fedsim.parallel.machine import prepare

    prepare()
    import matplotlib.figure
    import numba
    import pandas
    import sklearn.datasets

    import fedsim.cli.main
    from fedsim import run

    assert all((matplotlib.figure, numba, pandas, sklearn.datasets, fedsim.cli.main, run))
    gc.freeze()


def _play(client: socket.socket) -> None:
    """Become the program that a client asks for, and end."""
    import runpy
    import threading
    import types

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    header, files, _, _ = socket.recv_fds(client, 8, 3)
    request = json.loads(client.makefile("rb").read(int.from_bytes(header, "big")))
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    kind, what, *rest = request["arguments"]
    sys.path[0], sys.argv = request["folder"], [what if kind == "-m" else "-c", *rest]

    def end_with_the_client() -> None:
        # A launcher that kills the client means this process.
        if not client.recv(1):
            os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=end_with_the_client, daemon=True).start()
    code = 0
    try:
        if kind == "-m":
            runpy.run_module(what, run_name="__main__", alter_sys=True)
        else:
            main = sys.modules["__main__"] = types.ModuleType("__main__")
            exec(what, vars(main))
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
    except BaseException as error:
        sys.last_value = error
        sys.excepthook(type(error), error, error.__traceback__)
        code = 1
    atexit._run_exitfuncs()
    # mpi4py leaves MPI where the interpreter ends, which this one does not; mpirun would take that for a crash.
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.Finalize()
    sys.stdout.flush()
    sys.stderr.flush()
    client.sendall(bytes([code & 255]))
    os._exit(code & 255)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2])
    else:
        sys.exit(call(sys.argv[1], sys.argv[2:]))
