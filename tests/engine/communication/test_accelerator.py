"""States on an accelerator: the network's answers and counts, and CUDA graphs."""

from typing import NamedTuple

import pytest
import torch
from support.device_requests import REQUESTS, answers
from support.threads import in_ranks

from fedsim.parallel.links import ThroughHost, own_device
from fedsim.parallel.local import LocalTransport
from fedsim.problems.networks.cuda_graphs import CALLS, GRAPHS, Recorded


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("name", REQUESTS)
def test_the_device_network_answers_and_charges_as_the_cpu_s_does(name, size):
    """On CPU tensors: the same bits and the same counts for every request, on any number of ranks."""
    for ours, theirs in zip(
        in_ranks(size, lambda t: answers(t, REQUESTS[name], ThroughHost(t))),
        in_ranks(size, lambda t: answers(t, REQUESTS[name])),
        strict=True,
    ):
        assert all(torch.equal(a, b) for a, b in zip(ours[0], theirs[0], strict=True))
        assert ours[1] == theirs[1]


class Away(NamedTuple):
    """What is asked of an argument before its values are."""

    shape: tuple[int, ...]
    device: torch.device = torch.device("cuda")
    dtype: torch.dtype = torch.float32


@pytest.fixture
def recordings(monkeypatch):
    """Have functions recorded as a word; those whose name begins with `no` cannot be."""

    def record(self, arguments):
        if self._function().startswith("no"):
            raise RuntimeError("operation not permitted when stream is capturing")
        return lambda *_: "recorded"

    monkeypatch.setattr(Recorded, "_record", record)
    return lambda word: Recorded(lambda *_: word)


def test_a_function_is_recorded_when_its_shapes_have_come_often_enough(recordings):
    """Each number of rows by itself, and no more of them than there is room for; on the CPU never."""
    one = recordings("one")
    assert [one(Away((3, 2))) for _ in range(CALLS + 2)] == ["one"] * CALLS + ["recorded"] * 2
    assert one(Away((4, 2))) == "one"
    found = [one(Away((rows, 2))) for rows in range(5, 5 + GRAPHS) for _ in range(CALLS + 1)]
    assert found.count("recorded") == GRAPHS - 1
    assert {one(Away((3, 2), torch.device("cpu"))) for _ in range(CALLS + 2)} == {"one"}


def test_what_cannot_be_recorded_is_tried_once(recordings):
    """And called as ever."""
    never = recordings("no")
    assert {never(Away((3,))) for _ in range(3 * CALLS)} == {"no"}
    assert never._refused


@pytest.mark.parametrize("waits", [False, True])
def test_only_a_function_that_does_not_make_the_host_wait_is_captured(monkeypatch, waits):
    """As on CUDA, a wait raises an error in the mode `error`. The user's mode is restored in both cases."""
    modes, captures = ["warn"], []

    def function(x):
        if waits and modes[-1] == "error":
            raise RuntimeError("called a synchronizing CUDA operation")
        return x

    def capture():
        captures.append(modes[-1])
        raise RuntimeError("there is no GPU")

    monkeypatch.setattr(torch.cuda, "get_sync_debug_mode", lambda: modes[-1])
    monkeypatch.setattr(torch.cuda, "set_sync_debug_mode", modes.append)
    monkeypatch.setattr(torch.cuda, "graph_pool_handle", capture)
    recorded = Recorded(function)
    for _ in range(CALLS + 1):
        recorded._record_if_frequent("shapes", (torch.ones(2),))
    assert modes == ["warn", "error", "warn"]
    assert captures == ([] if waits else ["warn"])


def test_one_function_at_a_time_holds_memory(recordings):
    """A study plays one problem after another: what is recorded of the earlier one goes, and may come again."""
    first, second = recordings("first"), recordings("second")
    for function in (first, second, first):
        words = [function(Away((3,))) for _ in range(CALLS + 1)]
        assert words[0] != "recorded"
        assert words[-1] == "recorded"


def test_processes_of_a_host_take_its_devices_in_turn():
    """Three on two devices share one; two have one each."""
    assert in_ranks(3, lambda t: own_device(2, t, str)) == [(0, False), (1, False), (0, False)]
    assert in_ranks(2, lambda t: own_device(2, t, str)) == [(0, True), (1, True)]
    assert own_device(1, LocalTransport(), str) == (0, True)


def test_processes_that_see_one_device_each_may_have_different_ones():
    """Schedulers show every process its own device as number 0; names tell them apart."""
    assert in_ranks(2, lambda t: own_device(1, t, lambda i: f"GPU-{t.rank}")) == [(0, True), (0, True)]
    assert in_ranks(2, lambda t: own_device(1, t, lambda i: "GPU-0")) == [(0, False), (0, False)]
