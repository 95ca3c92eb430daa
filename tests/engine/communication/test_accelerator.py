"""States on an accelerator: the network's answers and counts."""

import pytest
import torch
from support.device_requests import REQUESTS, answers
from support.threads import in_ranks

from fedsim.parallel.links import ThroughHost, own_device
from fedsim.parallel.local import LocalTransport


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


def test_processes_of_a_host_take_its_devices_in_turn():
    """Three on two devices share one; two have one each."""
    assert in_ranks(3, lambda t: own_device(2, t, str)) == [(0, False), (1, False), (0, False)]
    assert in_ranks(2, lambda t: own_device(2, t, str)) == [(0, True), (1, True)]
    assert own_device(1, LocalTransport(), str) == (0, True)


def test_processes_that_see_one_device_each_may_have_different_ones():
    """Schedulers show every process its own device as number 0; names tell them apart."""
    assert in_ranks(2, lambda t: own_device(1, t, lambda i: f"GPU-{t.rank}")) == [(0, True), (0, True)]
    assert in_ranks(2, lambda t: own_device(1, t, lambda i: "GPU-0")) == [(0, False), (0, False)]
