"""Early receives under Gloo: what they rely on, their fallback, and their memory."""

import sys

import numpy as np
import pytest
from support.imitated_gloo import Group, Imitated, over_gloo

from fedsim.errors import RunError
from fedsim.parallel import torchrun
from fedsim.parallel import transport as transports


@pytest.fixture
def untested_torch(monkeypatch):
    monkeypatch.setattr(torchrun, "FIRST_UNTESTED_TORCH", (0, 0))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no early receives")
def test_the_installed_gloo_allows_early_receives(untested_torch):
    """A message may be shorter than its receive, receives are filled in their order, and unused ones allow an exit."""
    assert torchrun.has_early_receives()


@pytest.mark.parametrize("trial", ["import os; os.kill(os.getpid(), 9)", "import time; time.sleep(60)"])
def test_a_gloo_that_crashes_or_hangs_gets_no_early_receives(untested_torch, monkeypatch, capsys, trial):
    """The job survives the trial, and reports the slower way."""
    monkeypatch.setattr(torchrun, "TRIAL", trial)
    monkeypatch.setattr(torchrun, "TRIAL_SECONDS", 0.15)
    assert not torchrun.has_early_receives()
    assert "take two delays" in capsys.readouterr().err


@pytest.mark.parametrize("capacity", [0, 3, 100])
@pytest.mark.parametrize("size", [3, 4, 11])
def test_collectives_deliver_every_message(monkeypatch, size, capacity):
    """This holds for one to three steps. With the capacity 0, no receive is too long, and none remains."""
    monkeypatch.setattr(transports, "FAN_OUT", 3)
    monkeypatch.setattr(torchrun, "FAN_OUT", 3)
    unequal = [[rank + 1] * (2 * rank % 7) for rank in range(size)]

    def play(transport):
        rank = transport.rank
        parts = [part.tolist() for part in transport.all_gather(np.array(unequal[rank], np.uint8))]
        alike = transport.gather_alike(np.array([rank, -rank])).tolist()
        return parts, alike, transport.broadcast_object(f"from {rank}"), transport.group.posted_bytes > 0

    expected = unequal, [[rank, -rank] for rank in range(size)], "from 0", capacity > 0
    assert over_gloo(size, play, capacity) == [expected] * size


@pytest.mark.parametrize("lengths", [(2, 3), (2, 30), (20, 30)])
def test_a_message_of_another_length_is_an_error(lengths):
    """Short and long messages neither overflow a receive, nor leave a rank waiting."""

    def play(transport):
        messages = {1 - transport.rank: np.zeros(lengths[transport.rank], np.uint8)}
        with pytest.raises(RunError, match=f"rank {transport.rank} expects {lengths[transport.rank]} bytes"):
            transport.exchange(messages, messages)

    over_gloo(2, play, capacity=10)


def test_the_last_message_of_a_peer_that_has_exited_arrives():
    """Gloo then rejects new receives, but the message is in an earlier one."""

    def closed(*_):
        raise RuntimeError("Connection closed by peer")

    def play(transport):
        transport.broadcast_object("first")
        transport.group.recv = closed
        return transport.broadcast_object(f"last of {transport.rank}")

    assert over_gloo(2, play) == ["last of 0"] * 2


@pytest.mark.parametrize("size", [4, 64, pytest.param(1000, marks=pytest.mark.slow)])
def test_early_receives_do_not_grow_with_the_job(size):
    """A rank that receives from all others on both channels reserves at most 96 MiB."""
    transport = Imitated(Group(0, {}), size, None)
    for channel in transports.CHANNELS:
        transport.start_any({}, range(1, size), channel)
    assert 0 < transport.group.posted_bytes <= 96 << 20
