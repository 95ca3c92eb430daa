"""With unequal latencies, a message only occupies its receiver's link while its bytes arrive."""

from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim.api.traits import Traits
from fedsim.live.node_events import ACCEPT, ANSWER, OFFER

# These are seconds for four nodes and a server. Two ends have the mean of their latencies.
LATENCY = [3.1, 0.02, 0.47, 0.11, 0.06]
UPLOAD = [0.13, 0.05, 0.31, 0.07, 0.0]
DOWNLOAD = [0.09, 0.29, 0.17, 0.23, 0.37]
SERVER = 4
MEGABITS = 64e-6  # of a message with one number
LINKS = {
    "latency": LATENCY[:SERVER],
    "upload": [MEGABITS / seconds for seconds in UPLOAD[:SERVER]],
    "download": [MEGABITS / seconds for seconds in DOWNLOAD[:SERVER]],
}
COMPUTE = {"gradient_seconds": 1.0, "speed": [0.51, 0.43, 0.59, 0.47]}
TASK = {
    "topology": {"kind": "complete", "n": 4},
    "problem": {"kind": "quadratic", "dim": 1},
    "cluster": {"compute": COMPUTE, "links": LINKS},
    "schedule": {"horizon": 100, "unit": 1.0},
}
GOSSIP = TASK | {"algorithm": {"kind": "gossip_sgd", "step": 0.1}}
SERVER_LINK = {"upload": 1e9, "download": MEGABITS / DOWNLOAD[SERVER], "latency": LATENCY[SERVER]}
CLIENTS = TASK | {
    "topology": {"kind": "server", "n": 4},
    "algorithm": {"kind": "fedasync", "lr": 0.1, "local_steps": 1},
    "cluster": {"compute": COMPUTE, "links": LINKS | {"server": SERVER_LINK}},
}


def simulated_arrivals(messages):
    """Return the arrival of each `(time, sender, receiver)`. Uploads serve by time, and downloads by first byte."""
    upload_free, download_free = [0.0] * 5, [0.0] * 5
    first_byte, arrival = {}, {}
    for message in sorted(messages, key=lambda message: message[0]):
        t, i, j = message
        start = max(t, upload_free[i])
        upload_free[i] = start + UPLOAD[i]
        first_byte[message] = start + (LATENCY[i] + LATENCY[j]) / 2
    n_queued = 0
    for message in sorted(messages, key=first_byte.get):
        _, i, j = message
        n_queued += download_free[j] > first_byte[message]
        download_free[j] = max(download_free[j], first_byte[message]) + DOWNLOAD[j]
        arrival[message] = max(download_free[j], first_byte[message] + UPLOAD[i])
    assert n_queued > 2
    return arrival


@dataclass
class State:
    x: torch.Tensor
    heard: list = field(default_factory=list)


@dataclass(frozen=True)
class Reports(fedsim.MailboxAlgorithm):
    """After each gradient, the other nodes send the time of its start to node 1, which only listens."""

    traits: ClassVar = Traits("dim", exact=False, changing=True)

    def start(self, x0, node, f, rng):
        return State(x0)

    def wake(self, s, node, f, rng):
        if node.number == 1:
            s.heard += [(started, sender, node.time) for sender, started in node.inbox]
            node.wait()
        else:
            f.gradient(s.x)
            node.send(node.time, to=1)
        return s


def started(task):
    runner = prepared_run(task).runner()
    runner.start()
    return runner


def test_mailboxes_receive_in_the_order_of_first_bytes():
    """All messages arrive when an independent simulation says so, and no sender is slowed down."""
    runner = started(TASK | {"algorithm": Reports()})
    runner.advance(60)
    sent = [(k / COMPUTE["speed"][i], i, 1) for i in (0, 2, 3) for k in range(1, 40)]
    expected = sorted((t, i) for (_, i, _), t in simulated_arrivals(sent).items() if t <= 60)
    np.testing.assert_allclose([(t, i) for _, i, t in runner.states[1].heard], expected)


FLOOD = TASK | {"algorithm": Reports(), "cluster": {"compute": {"gradient_seconds": 0.1}, "links": LINKS}}


def test_messages_do_not_pile_up_before_a_slow_download():
    """Three senders could overload a link threefold. It stays busy, and the age of its messages stays bounded."""
    runner = started(FLOOD)
    runner.advance(100)
    heard = runner.states[1].heard
    assert len(heard) == pytest.approx(100 / DOWNLOAD[1], abs=3)
    assert max(t - sent for sent, _, t in heard) < 10


def test_gossip_receives_in_the_order_of_first_bytes():
    """Each answer arrives when an independent simulation says so. So does each offer, unless its receiver is busy."""
    p = prepared_run(GOSSIP)
    events = list(zip(*p.gossip.gossip().until(200.0), strict=True))
    messages = [(t, i, p.topology.edges[edge].sum() - i) for i, kind, t, edge in events if kind in (OFFER, ACCEPT)]
    arrivals = iter(map(simulated_arrivals(messages).get, messages))
    underway, free_since = {}, [0.0] * 4
    for node, kind, t, edge in events:
        if kind in (ACCEPT, ANSWER):
            assert t == pytest.approx(max(underway.pop(edge), free_since[node]))
        if kind == ANSWER:
            free_since[node] = t
        if kind in (OFFER, ACCEPT):
            underway[edge] = next(arrivals)


def test_a_server_receives_in_the_order_of_first_bytes():
    """A client trains again one download after the time at which an independent simulation delivers its upload."""
    runner = prepared_run(CLIENTS).runner()
    spans = []
    runner.watch = lambda what, nodes, begin, end: what == "computing" and spans.append((nodes[0], begin[0], end[0]))
    runner.start()
    runner.advance(60)
    arrivals = simulated_arrivals([(end, i, SERVER) for i, _, end in spans])
    uploaded_at = [0.0] * 4
    for i, begin, end in spans:
        assert begin == pytest.approx(uploaded_at[i] + (LATENCY[i] + LATENCY[SERVER]) / 2 + DOWNLOAD[i])
        uploaded_at[i] = arrivals[end, i, SERVER]


BURSTS = FLOOD | {"cluster": FLOOD["cluster"] | {"loss": {"p": 0.1, "r": 0.1}}}


@pytest.mark.parametrize(
    "task", [pytest.param(GOSSIP, marks=pytest.mark.slow), CLIENTS, BURSTS], ids=["gossip", "server", "mailboxes"]
)
def test_checkpoints_keep_messages_in_flight_and_bursts(task):
    """A run that moves to a new runner after every unit ends as an uninterrupted one."""
    p = prepared_run(task)
    whole, resumed = started(task), started(task)
    whole.advance(25)
    for t in range(1, 26):
        resumed.advance(t)
        saved = resumed.save()
        resumed = p.runner()
        resumed.start()
        resumed.load(saved)
    np.testing.assert_equal(resumed.final(), whole.final())
    assert resumed.counts == whole.counts
