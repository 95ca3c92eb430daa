"""Locks work under the rules of NFS, and a file system without locks is never taken for one with them."""

import errno
import fcntl
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import fedsim
from fedsim.system import locks

SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.01},
    "schedule": {"horizon": 2},
}


@pytest.fixture(autouse=True)
def unknown_file_system(monkeypatch):
    monkeypatch.setattr(locks, "_can_lock_by_device", {})
    monkeypatch.setattr(locks, "_reported_devices", set())


def taken_by_another(folder):
    def take():
        with locks.holding(folder) as is_held:
            return is_held

    with ThreadPoolExecutor(1) as other:
        return other.submit(take).result()


def test_a_run_holds_its_folder_under_the_rules_of_nfs(tmp_path, monkeypatch):
    """There, an exclusive lock needs a file that is open for writing, and no other host sees that of a directory."""
    flock = fcntl.flock

    def of_nfs(file, how):
        if stat.S_ISDIR(os.fstat(file).st_mode):
            return
        if how & fcntl.LOCK_EX and fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, "Bad file descriptor")
        flock(file, how)

    monkeypatch.setattr(fcntl, "flock", of_nfs)
    folder = tmp_path / "run"
    seen = set()
    fedsim.run(
        SCENARIO, folder=folder, progress=lambda *_: seen.add((taken_by_another(folder), fedsim.load(folder).status))
    )
    assert seen == {(False, "running")}
    assert taken_by_another(folder)


def test_missing_locks_are_noticed_even_if_filelock_hides_them(tmp_path, monkeypatch):
    """Its new versions fall back to a marker file, and keep their class."""

    def unsupported(file, how):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(fcntl, "flock", unsupported)
    monkeypatch.setattr(locks, "FileLock", lambda file, timeout: threading.Lock())
    assert not locks.can_lock(tmp_path)


@pytest.mark.parametrize("reason", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, "localflock"])
def test_without_locks_commands_share_no_runs(reason, tmp_path, monkeypatch, capsys):
    """One command works and says so once. A second one gets an error instead of the same run."""

    def unsupported(file, how):
        raise OSError(reason, os.strerror(reason))

    if reason == "localflock":
        monkeypatch.setattr(locks, "_mount_options", lambda device: {"rw", reason})
    else:
        monkeypatch.setattr(fcntl, "flock", unsupported)
    assert fedsim.run(SCENARIO, seeds=2, folder=tmp_path / "study").status == "finished"
    assert capsys.readouterr().err.count("cannot lock files") == 1
    with locks.holding(tmp_path), pytest.raises(fedsim.RunError, match="cannot share runs"):
        taken_by_another(tmp_path)
    assert taken_by_another(tmp_path)
