"""What runs on Linux runs on Windows and macOS, as far as that can be told here."""

import ctypes
import errno
import io
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest
from support.written_results import study

import fedsim
from fedsim import files
from fedsim.errors import InputError, RunError, shell_word
from fedsim.files import unnamed_file
from fedsim.parallel.detect import connect
from fedsim.parallel.signals import handled_by, signal_self
from fedsim.problems.black_boxes.evaluation import Command
from fedsim.report import reproduce
from fedsim.results.comparison.tables import written
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study
from fedsim.study.execution import worker_pool
from fedsim.study.execution.forks import Fork
from fedsim.study.folder import refuse_unwritable
from fedsim.study.run import resume, run
from fedsim.tools import doctor

TINY = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
    "schedule": {"horizon": 4},
    "checkpoint": {"every": 1},
}
START_WORKER = worker_pool._worker  # as it is before conftest.py replaces it


@pytest.fixture
def windows(monkeypatch):
    """Take away what Windows lacks, and refuse what it refuses: to open folders, to replace or remove open files."""
    for module in ("fcntl", "resource", "pwd"):
        monkeypatch.setitem(sys.modules, module, None)
    for name in ("getuid", "geteuid", "killpg", "sched_getaffinity", "sysconf", "sysconf_names"):
        monkeypatch.delattr(os, name)
    monkeypatch.setattr(os, "process_cpu_count", os.cpu_count)
    kernel = SimpleNamespace(GetPhysicallyInstalledSystemMemory=lambda kilobytes: 0)
    monkeypatch.setattr(ctypes, "windll", SimpleNamespace(kernel32=kernel), raising=False)

    def refusing(act, refused):
        def careful(*given, **options):
            if refused(*given):
                raise PermissionError(13, "Permission denied", str(given[0]))
            return act(*given, **options)

        return careful

    def in_use(*paths):
        own = [os.readlink(file) for file in Path("/proc/self/fd").iterdir() if file.exists()]
        return any(os.path.realpath(path) in own for path in paths)

    def is_folder(path, flags, *_):
        return flags == os.O_RDONLY and os.path.isdir(path)

    monkeypatch.setattr(os, "open", refusing(os.open, is_folder))
    for name in ("replace", "rename", "unlink"):
        monkeypatch.setattr(os, name, refusing(getattr(os, name), in_use))
    monkeypatch.setattr(sys, "platform", "win32")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="asks /proc which files are open")
def test_a_run_needs_nothing_that_only_unix_has(windows, tmp_path):
    """On Windows a scenario is played, interrupted, resumed from its checkpoint, and read."""

    def interrupt(name, now, horizon, row):
        if now == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(TINY, folder=tmp_path / "a", progress=interrupt)
    found = run(TINY, folder=tmp_path / "b")
    assert resume(tmp_path / "a").digest == found.digest
    assert len(found.metrics) == 5


def test_what_windows_cannot_do_is_refused_in_words(monkeypatch):
    """Names that no folder can have there, and jobs of several processes."""
    monkeypatch.setattr(sys, "platform", "win32")
    with pytest.raises(InputError, match="is the name of a folder: on Windows, do not use"):
        run(TINY | {"name": "ring: 4"})
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "here", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(InputError, match="Use WSL"):
        connect()


@pytest.mark.slow
def test_text_is_utf8_whatever_the_system_takes_it_for():
    """No text file is opened without its encoding: Windows would read and write another one."""
    calls = re.compile(r"\.read_text\((?!.*encoding=)|\.write_text\((?!.*encoding=)|open\((?:|.*\"[rwax]\+?\")\)")
    found = [
        f"{file}:{number}"
        for file in Path(fedsim.__file__).parent.rglob("*.py")
        for number, line in enumerate(file.read_text(encoding="utf-8").splitlines(), start=1)
        if calls.search(line)
    ]
    assert found == []


@pytest.mark.parametrize("name", ["Fig. 3.", "ring "])
def test_a_name_that_windows_rejects_for_its_end_is_explained(monkeypatch, name):
    """The error names the final dot or space, and not characters that the name lacks."""
    monkeypatch.setattr(sys, "platform", "win32")
    with pytest.raises(InputError, match="on Windows, do not end it with a dot or a space"):
        run(TINY | {"name": name})


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="forks")
@pytest.mark.parametrize("length", [200, 210, 215, 245])
def test_a_path_that_is_too_long_for_windows_is_explained(monkeypatch, tmp_path, length):
    """Whichever file of a tuned study first exceeds 259 characters, the study ends, and names the remedy."""

    def limited(act, longest):
        def call(path, *arguments, **options):
            if len(str(path)) > longest:
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
            return act(path, *arguments, **options)

        return call

    for module, name, longest in ((io, "open", 259), (os, "open", 259), (os, "mkdir", 247)):
        monkeypatch.setattr(module, name, limited(getattr(module, name), longest))
    monkeypatch.setattr("fedsim.files.sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(worker_pool, "_worker", START_WORKER)
    monkeypatch.setattr(worker_pool, "may_fork", lambda: True)  # Forks inherit the limit.
    tuned = TINY | {"sweep": {"algorithm.eta": [0.1, 0.2]}, "select": {"metric": "distance", "seeds": 1}}
    with pytest.raises(RunError, match="Choose a folder with a shorter path"):
        run(tuned, folder=str(tmp_path / "x").ljust(length, "x"))


def test_only_a_handled_signal_is_raised(monkeypatch):
    """On Windows, raising a fatal signal freezes a process with torch, and `os.kill` skips a handler."""
    calls = []
    monkeypatch.setattr(os, "kill", lambda *arguments: calls.append(arguments))
    monkeypatch.setattr(signal, "raise_signal", calls.append)
    for handler in (signal.SIG_DFL, lambda *_: None):
        with handled_by(handler, signal.SIGTERM):
            signal_self(signal.SIGTERM)
    assert calls == [(os.getpid(), signal.SIGTERM), signal.SIGTERM]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="forks")
@pytest.mark.parametrize("forks", [True, False])
def test_workers_that_do_not_exit_are_killed_after_one_time_limit(monkeypatch, capsys, forks):
    """A pool kills workers that ignore the request to exit. It does not wait for each of them in turn."""
    start = subprocess.Popen
    monkeypatch.setattr(worker_pool, "_worker", START_WORKER)
    monkeypatch.setattr(worker_pool, "may_fork", lambda: forks)
    monkeypatch.setattr(worker_pool, "main", lambda: time.sleep(60))
    monkeypatch.setattr(subprocess, "Popen", lambda _, **options: start(["sleep", "60"], **options))
    monkeypatch.setattr(worker_pool, "STOP_SECONDS", 0.5)
    limits = []
    kind = Fork if forks else start
    wait = kind.wait
    monkeypatch.setattr(kind, "wait", lambda self, timeout=None: limits.append(timeout) or wait(self, timeout))
    with worker_pool.Pool() as pool:
        workers = [pool.start_worker([]) for _ in range(2)]
        while any(os.getsid(worker.pid) != worker.pid for worker in workers):
            time.sleep(0.01)
    assert [worker.returncode for worker in workers] == [-signal.SIGKILL] * 2
    assert limits[1:4] == [None, 0.0, None]
    assert capsys.readouterr().err.count("a worker did not exit within 0.5 s") == 2


@pytest.mark.skipif(sys.platform == "win32", reason="starts a shell script")
@pytest.mark.parametrize("program", ["bin/simulate{node}", "simulate{node}"])
def test_a_command_starts_the_absolute_path_of_its_program(monkeypatch, tmp_path, program):
    """The system does not search for the program, since Windows would look in other places than the check."""
    script = tmp_path / "bin" / "simulate3"
    script.parent.mkdir()
    script.write_text("#!/bin/sh\necho 1.5\n")
    script.chmod(0o755)
    monkeypatch.setenv("PATH", str(script.parent))
    lines, start = [], subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", lambda line, **options: lines.append(line) or start(line, **options))
    assert Command([program, "{node}"], tmp_path, None)(np.zeros(2), node=3, seed=0) == 1.5
    assert lines == [[str(script), "3"]]


@pytest.mark.parametrize("is_linux", [True, False])
def test_an_unnamed_file_leaves_nothing_and_is_not_tried_for_ever(monkeypatch, tmp_path, is_linux):
    """The file can be written and read. Without write access, the error comes at once, also on Windows."""
    if not is_linux:
        monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    with unnamed_file(tmp_path) as file:
        file.write(b"a\nb")
        file.seek(0)
        assert file.read() == b"a\nb"
    assert not list(tmp_path.iterdir())
    attempts = []

    def deny(path, *_):
        attempts.append(path)
        raise PermissionError(13, "Permission denied")

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", deny)
        with pytest.raises(PermissionError):
            unnamed_file(tmp_path)
    assert len(attempts) <= 2


def test_a_read_only_folder_is_recognised_on_windows(monkeypatch, tmp_path):
    """`os.access` allows every folder there. Results get an error, and kernels go to the user's cache."""

    def deny(path, *_, **__):
        raise PermissionError(path)

    monkeypatch.setattr(files, "sys", SimpleNamespace(platform="win32"))
    refuse_unwritable(tmp_path / "run")
    assert not list(tmp_path.iterdir())

    monkeypatch.setattr(Path, "mkdir", deny)
    with pytest.raises(fedsim.InputError, match="read-only"):
        refuse_unwritable(tmp_path / "run")
    with patch.dict(os.environ, FEDSIM_CACHE="cache"):
        os.environ.pop("NUMBA_CACHE_DIR", None)
        files.keep_kernels()
        assert os.environ["NUMBA_CACHE_DIR"] == str(Path("cache", "kernels"))


def test_a_csv_table_leaves_its_line_ends_to_the_file(monkeypatch):
    """Otherwise, Windows would translate them twice, and every second row would be empty."""
    monkeypatch.setattr(os, "linesep", "\r\n")
    assert (
        written(pd.DataFrame({"loss": [1.5]}, index=pd.Index(["a"], name="variant")), "csv") == "variant,loss\na,1.5\n"
    )


@pytest.mark.parametrize(
    ("platform", "mpi4py", "launchers", "failing"),
    [
        ("win32", "4.0", ["mpiexec"], []),
        ("linux", None, ["mpirun"], ["torch"]),
        ("linux", "4.0", [], ["torch"]),
        ("linux", "4.0", ["mpirun"], ["mpi", "torch"]),
    ],
)
def test_the_doctor_only_blames_installed_launchers(monkeypatch, platform, mpi4py, launchers, failing):
    """A broken launcher is a problem. An absent or unsupported one is not, and neither is a read-only package."""
    monkeypatch.setattr(doctor, "_examine_machine", lambda tell: {})
    monkeypatch.setattr(doctor, "_version", lambda name: mpi4py if name == "mpi4py" else "1.0")
    monkeypatch.setattr(doctor, "candidates", lambda: launchers)
    monkeypatch.setattr(doctor, "_job_failure", lambda kind: "broken")
    monkeypatch.setattr(doctor, "usable", lambda folder: folder != Path(doctor.__file__).parent)
    monkeypatch.setattr(doctor, "sys", SimpleNamespace(platform=platform))
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    assert doctor.examine()["problems"] == [f"{kind}: broken" for kind in failing]


@pytest.mark.parametrize(
    ("text", "word"),
    [
        (r"C:\runs\größe-2", r"C:\runs\größe-2"),
        ("algorithm.eta=1e+06", "algorithm.eta=1e+06"),
        ("", '""'),
        (r"runs\R&D", r'"runs\R&D"'),
        ("a^2|b>c", '"a^2|b>c"'),
        ('drop=["a&b", "c"]', '"drop=[""a&b"", ""c""]"'),
        ("my runs\\", r'"my runs\\"'),
        (r"a\"b", r'"a\\""b"'),
    ],
)
def test_a_printed_word_is_quoted_for_cmd(monkeypatch, text, word):
    """The operators of cmd stay between quotes, and the word follows the rules of Microsoft's C library."""
    monkeypatch.setattr(sys, "platform", "win32")
    assert shell_word(text) == word


def test_a_report_has_no_commands_that_windows_cannot_run(monkeypatch, tmp_path):
    """On Windows, a report lists the command of every run, and has neither a loop of bash nor `mpirun`."""
    n_runs = reproduce.MAX_LISTED_COMMANDS + 1
    result = study(tmp_path, [("a", seed, [1]) for seed in range(n_runs)])
    for platform, starts in (("linux", ["for s"] * 2), ("win32", ["fedsim run"] * n_runs)):
        monkeypatch.setattr(reproduce, "sys", SimpleNamespace(platform=platform))
        whole_study, *lines = [line for _, lines in reproduce.instructions(result).commands for line in lines]
        assert whole_study.startswith("fedsim run")
        assert [" ".join(line.split()[:2]) for line in lines] == starts


@pytest.mark.parametrize("algorithm", [{"kind": "dadao"}, {"kind": "swift", "eta": 0.1}])
def test_a_live_run_of_several_processes_is_refused_on_windows(algorithm, monkeypatch):
    """Gossip and mailboxes need calls of sockets that it lacks."""
    (scenario,) = load_study(TINY | {"algorithm": algorithm, "schedule": {"kind": "live", "horizon": 1}}).runs
    prepared = prepare(scenario)
    monkeypatch.setattr(prepared.layout, "size", 2)
    monkeypatch.setattr("fedsim.live.connections.sys", SimpleNamespace(platform="win32"))
    with pytest.raises(fedsim.InputError, match="on Windows, a live run cannot have several processes"):
        prepared.runner()
