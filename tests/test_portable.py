"""What runs on Linux runs on Windows and macOS, as far as that can be told here."""

import ctypes
import os
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import fedsim
from fedsim.errors import InputError
from fedsim.parallel.detect import connect
from fedsim.study.run import resume, run

TINY = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
    "schedule": {"horizon": 4},
    "checkpoint": {"every": 1},
}


@pytest.fixture
def windows(monkeypatch):
    """Take away what Windows lacks, and refuse what it refuses: to open folders, to replace or remove open files."""
    for module in ("fcntl", "resource", "pwd"):
        monkeypatch.setitem(sys.modules, module, None)
    for name in ("getuid", "geteuid", "killpg", "sched_getaffinity", "sysconf", "sysconf_names"):
        monkeypatch.delattr(os, name)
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
