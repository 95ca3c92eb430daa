"""A disk that is full, or a limit on the size of files, ends a run with a message; with space it ends as any other."""

import resource
import subprocess
from contextlib import contextmanager

import pytest
import torch

import fedsim
from fedsim.engine import client_rows
from fedsim.engine.client_rows import ClientRows
from fedsim.errors import RunError

PRIVATE = {
    "name": "private",
    "topology": {"kind": "server", "n": 3},
    "problem": {
        "kind": "logistic",
        "l2": 0.1,
        "data": {"kind": "synthetic_classification", "samples": 8, "dim": 2, "classes": 2},
    },
    "algorithm": {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1.0},
    "privacy": {"epsilon": 1.0, "delta": 1e-3},
    "schedule": {"horizon": 9},
    "checkpoint": {"every": 2},
}


@contextmanager
def files_up_to(size):
    """Limit the size of files of this process, as `ulimit -f` does."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.fixture
def disk(tmp_path):
    """Return a function that gives a small disk so many kilobytes, and where it is mounted."""
    place = tmp_path / "disk"
    place.mkdir()

    def resize(kilobytes, *more):
        options = ",".join((*more, f"size={kilobytes}k"))
        done = subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", place], capture_output=True, check=False)
        if done.returncode:
            pytest.skip("only root can mount a small disk, and not in every container")

    yield resize, place
    subprocess.run(["umount", "-l", place], capture_output=True, check=False)


def continued(scenario, folder):
    """Resume what an error left, or start again if that was nothing."""
    if any((folder / name).exists() for name in ("run.json", "study.json")):
        return fedsim.resume(folder)
    return fedsim.run(scenario, folder=folder)


@pytest.mark.slow
def test_a_limit_on_files_ends_a_run_with_a_message_wherever_it_is_met(tmp_path):
    """Scenario, ledger, metrics, checkpoint, model: each has its limit, and `resume` continues without it."""
    whole = fedsim.run(PRIVATE, folder=tmp_path / "whole")
    for size in (200, 900, 1400, 4000):
        with files_up_to(size), pytest.raises(RunError, match=r"File too large|cannot be written"):
            fedsim.run(PRIVATE, folder=tmp_path / str(size))
        assert continued(PRIVATE, tmp_path / str(size)).digest == whole.digest


@pytest.mark.slow
def test_a_study_on_a_full_disk_goes_on_once_there_is_space(tmp_path, disk):
    """Whether its folders, a run or the note of a failure found no space."""
    resize, place = disk
    study = PRIVATE | {"seeds": 2, "schedule": {"horizon": 3}}
    whole = fedsim.run(study, folder=tmp_path / "whole")
    for kilobytes in (8, 32):
        resize(kilobytes)
        with pytest.raises(RunError, match=r"No space left on device\. Free some space|ledger"):
            fedsim.run(study, folder=place / "study")
        resize(4096, "remount")
        assert continued(study, place / "study").digest == whole.digest
        subprocess.run(["umount", "-l", place], check=True)


def test_clients_without_space_on_disk_are_an_error_and_no_signal(tmp_path, disk, monkeypatch):
    """A write to a mapped file on a full disk would end the process. A missing TMPDIR is reported, too."""
    resize, place = disk
    resize(1024)
    monkeypatch.setattr(client_rows, "memory", lambda: 1 << 20)
    monkeypatch.setenv("TMPDIR", str(place))

    def all_take_part(clients):
        for first in range(0, 1000, 50):
            rows = torch.arange(first, first + 50).numpy()
            clients = clients.with_rows(rows, [torch.ones(50, 1000)])
            assert clients.take(rows).sum() == 50_000

    with pytest.raises(RunError, match=r"no space for .* MB .*\(No space left on device\)\. Set TMPDIR"):
        all_take_part(ClientRows.of([torch.zeros(1, 1000).expand(1000, -1)]))
    with files_up_to(1000), pytest.raises(RunError, match="File too large"):
        ClientRows.of([torch.zeros(1, 1000).expand(1000, -1)])
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(RunError, match=r"missing: .*No such file or directory"):
        ClientRows.of([torch.zeros(1, 1000).expand(1000, -1)])
