"""Starts a worker as a copy of this process, which saves it the seconds of importing torch.

A copy has none of the other threads, and cannot use a GPU or MPI that the original has used. Only the command line
knows all that has happened in its process, so scripts always start new interpreters.
"""

from __future__ import annotations

import atexit
import gc
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import IO, ClassVar, Self

import torch

from fedsim.components import open_files
from fedsim.system import processes

POLL_SECONDS = 0.005


def may_fork() -> bool:
    """Return whether workers may start as forks of this process, because they then compute like new interpreters."""
    if sys.platform != "linux" or not processes.is_command_line or "mpi4py.MPI" in sys.modules:
        return False
    return torch.get_num_threads() == 1 and not torch.cuda.device_count()


def _detach_from_original() -> None:
    """In a forked copy, give up the objects, exit functions, session and signal handlers of the original."""
    gc.freeze()  # The garbage collector then leaves the inherited objects alone.
    atexit._clear()  # What the original must do at its end is not for the copy.
    os.setsid()  # Ctrl-C only reaches the original, which then stops its workers.
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, signal.SIG_DFL)


class Fork:
    """A copy of this process that calls `main`, with pipes as its input and output, like `subprocess.Popen`."""

    _parent_ends: ClassVar[list[IO[bytes]]] = []

    def __init__(self, main: Callable[[], None]) -> None:
        """Fork a child process that calls `main`. The parent talks to it through `stdin` and `stdout`."""
        # Each pipe is a pair of descriptors: the end to read from, and the end to write to.
        child_input, to_child = os.pipe()
        from_child, child_output = os.pipe()
        self.stdin = os.fdopen(to_child, "wb")
        self.stdout = os.fdopen(from_child, "rb")
        self.returncode: int | None = None
        self._wait_lock = threading.Lock()
        self._register_parent_ends()
        if open_files.has_custom_code_run:
            open_files.flush()  # Otherwise, the copy would write the same buffers again.
        # Since version 3.12, Python warns of any other thread. `may_fork` has excluded those that the copy would need.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            self.pid = os.fork()
        is_child = self.pid == 0
        if is_child:
            self._run_child_and_exit(main, child_input, child_output)
        os.close(child_input)
        os.close(child_output)

    def _register_parent_ends(self) -> None:
        """Update the list of the parent's open pipes to all workers, which every new worker closes when it starts.

        The parent tells a worker to exit by closing the pipe to it. A forked worker inherits copies of all these pipes.
        As long as such a copy is open, the worker at the other end would not notice that the parent has closed its own.
        """
        still_open = [pipe for pipe in Fork._parent_ends if not pipe.closed]
        Fork._parent_ends = [*still_open, self.stdin, self.stdout]

    def _run_child_and_exit(self, main: Callable[[], None], input_descriptor: int, output_descriptor: int) -> None:
        """Run `main` in the forked child, and exit without returning to the code of the parent process.

        The two file descriptors are the pipes that become the child's standard input and output.
        """
        code = 1
        try:
            _detach_from_original()
            self._redirect_streams(input_descriptor, output_descriptor)
            main()
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            # Libraries that hooks have imported may still have to send their data.
            with suppress(BaseException):
                atexit._run_exitfuncs()
                sys.stdout.flush()
            os._exit(code)

    def _redirect_streams(self, input_descriptor: int, output_descriptor: int) -> None:
        """In the forked child, make two descriptors the standard input and output, and close the parent's pipes."""
        # Threads of the parent may have held the locks of these file objects, so they must be neither used nor closed.
        # This reference keeps the garbage collector from closing them.
        self._inherited_streams = sys.stdin, sys.stdout, sys.stderr
        for pipe in Fork._parent_ends:
            os.close(pipe.fileno())
        # The descriptors 0, 1 and 2 are the standard input, output and error.
        os.dup2(input_descriptor, 0)
        os.close(input_descriptor)
        os.dup2(output_descriptor, 1)
        os.close(output_descriptor)
        sys.stdin = os.fdopen(0)
        sys.stdout = os.fdopen(1, "w", buffering=1)
        sys.stderr = os.fdopen(2, "w", buffering=1)

    def poll(self) -> int | None:
        """Return the exit code of the copy, minus the signal that has killed it, or None if it is still running."""
        with self._wait_lock:
            if self.returncode is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the copy has ended, and return the result of `poll`.

        Raises:
            subprocess.TimeoutExpired: it is still running after `timeout` seconds.
        """
        started = time.monotonic()
        while (code := self.poll()) is None:
            if timeout is not None and time.monotonic() - started >= timeout:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(POLL_SECONDS)
        return code

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stdout.close()
