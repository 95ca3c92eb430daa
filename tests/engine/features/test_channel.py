"""What receivers get over an imperfect channel, compared with plain queues and with theory."""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import product
from typing import Any

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array
from support.runs import started_runner
from support.threads import in_ranks

import fedsim
from fedsim.api.channel import Bursts, Channel, Delay
from fedsim.engine.communication.faults import LOST, Faults
from fedsim.engine.features.channel import ImperfectChannel
from fedsim.errors import RunError
from fedsim.parallel.layout import Layout
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.topology.topology import Topology
from fedsim.topology.weights import Weights, WeightSequence

SEED = 11
N, DIM = 6, 2
ROUNDS = 12
RING = Topology.from_edges("ring", N, [(i, (i + 1) % N) for i in range(N)])
AVERAGE = csr_array(0.5 * np.eye(N) + 0.2 * np.roll(np.eye(N), 1, 1) + 0.3 * np.roll(np.eye(N), -1, 1))


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Probe(fedsim.SyncAlgorithm):
    """Makes the requests that `script(k, nodes)` lists, and keeps the answers by round, position and node."""

    script: Any
    answers: dict = field(default_factory=dict)

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        for position, request in enumerate(self.script(k, f.nodes)):
            answer = await request
            for node, received in zip(f.nodes.tolist(), by_row(answer), strict=True):
                self.answers[k, position, node] = received
        return s


def by_row(answer):
    """Return each row's sum, or its received rows with their senders in the first column."""
    if isinstance(answer, tuple):
        return zip(*map(by_row, answer), strict=True)
    if isinstance(answer, torch.Tensor):
        return answer.numpy().copy()
    senders = answer.nodes if hasattr(answer, "nodes") else answer.source
    return np.split(np.column_stack([senders, answer.values.numpy()]), answer.offsets[1:-1])


def runner_of(probe, channel, until, topology=RING, matrices=None, transport=None, **options):
    layout = Layout(topology, transport=transport)
    x0 = torch.zeros(layout.rows, DIM, dtype=torch.float64)
    features = [ImperfectChannel(channel, SEED)]
    matrices = matrices or {"W": AVERAGE}
    problem = Quadratic(np.ones((N, DIM)), np.zeros((N, DIM)))
    return started_runner(probe, problem, layout, matrices, x0, SEED, until=until, features=features, **options)


def answers_to(script, channel, rounds):
    probe = Probe(script)
    runner_of(probe, channel, rounds)
    return probe.answers


class Case:
    """A random graph with random matrices, requests and channel."""

    def __init__(self, number, noise=0.0):
        rng = np.random.default_rng(number)
        is_directed, changes = rng.random(2) < 0.4
        linked = (rng.random((N, N)) < 0.25) | np.roll(np.eye(N, dtype=bool), 1, 1)
        linked = (linked if is_directed else linked | linked.T) & ~np.eye(N, dtype=bool)
        self.linked = linked  # by receiver and sender
        self.topology = Topology.from_arcs("random", N, np.argwhere(linked.T)).with_details(order=rng.permutation(N))
        self.matrices = []
        for _ in range(3 if changes else 1):
            entries = rng.uniform(0.2, 1, (N, N)) * ((linked & (rng.random((N, N)) < 1 - 0.4 * changes)) + np.eye(N))
            self.matrices.append({"row": entries / entries.sum(1)[:, None], "column": entries / entries.sum(0)})
        self.laplacian = np.diag(linked.sum(1)) - linked * 1.0

        kinds = ["row", "column", "increments", "gather", *([] if changes else ["laplacian", "copies", "route"] * 2)]
        self.kinds = rng.choice(kinds, rng.integers(1, 4)).tolist()
        may_rest = not {"copies", "route", "laplacian"} & {*self.kinds} and rng.random() < 0.5
        self.present = rng.random((ROUNDS, N)) < 0.75 if may_rest else None
        self.rounds = np.flatnonzero(rng.random(ROUNDS) < 0.8).tolist()  # The others have no exchange.
        self.values = rng.normal(size=(ROUNDS, len(self.kinds), N, 2))
        self.n_items = rng.integers(0, 3, (ROUNDS, N, N)) * (linked + np.eye(N, dtype=bool))
        self.first_copies = rng.normal(size=(N, 2))
        self.channel = Channel(
            noise=noise,
            drop=[0.0, 0.3, Bursts(0.3, 0.4, 0.9, 0.1)][rng.integers(3)],
            delay=[1, 2, Delay(3), Delay(4, 2), 0][rng.integers(5)],
            missing=["last", "own", "zero"][rng.integers(3)],
        )

    def copies(self, k, position):
        """Return the senders' copies after an exchange. All exchanges change the same ones."""
        steps = product(self.rounds, [place for place, kind in enumerate(self.kinds) if kind == "copies"])
        return sum((self.values[step] for step in steps if step <= (k, position)), self.first_copies)

    def script(self, k, nodes):
        rows = None if self.present is None else self.present[k]
        for position, kind in enumerate(self.kinds if k in self.rounds else ()):
            v = torch.from_numpy(self.values[k, position, nodes])
            if kind == "gather":
                yield fedsim.Gather(v, rows=rows)
            elif kind == "copies":
                yield fedsim.Mix(v, "row", copies=torch.from_numpy(self.copies(k, position)[nodes]))
            elif kind == "route":
                items = [(r, i, m) for r, j in enumerate(nodes) for i in range(N) for m in range(self.n_items[k, i, j])]
                source, to, number = np.array(items, np.int64).reshape(-1, 3).T
                yield fedsim.Route(v[source] + torch.from_numpy(number)[:, None], to, source)
            elif kind == "increments":
                yield fedsim.Mix(v, "row", rows=rows, increments=True)
            else:
                yield fedsim.Mix(v, kind, rows=rows)

    def runner(self, probe, until, **options):
        weights = [Weights(**{name: csr_array(matrix) for name, matrix in pair.items()}) for pair in self.matrices]
        matrices = {"W": WeightSequence.in_turn(weights), "laplacian": csr_array(self.laplacian)}
        return runner_of(probe, self.channel, until, self.topology, matrices, **options)

    def matrix(self, k, kind):
        if kind == "laplacian":
            return self.laplacian
        full = self.matrices[k % len(self.matrices)]["column" if kind == "column" else "row"]
        if self.present is None:
            return full
        kept = full * np.outer(self.present[k], self.present[k])
        return kept + np.diag((full - kept).sum(0 if kind == "column" else 1))

    def expected(self):
        """Return the answers from a queue for each arc and exchange. Only the drops and delays come from fedsim."""
        queues, newest, answers = defaultdict(list), {}, {}
        copies = {(i, j): self.first_copies[j] for i in range(N) for j in range(N)}
        for k, (position, kind), i in product(self.rounds, enumerate(self.kinds), range(N)):
            w, v = self.matrix(k, kind), self.values[k, position]
            total = w[i, i] * (self.copies(k, position)[i] if kind == "copies" else v[i])
            listed = []
            for j in range(N):
                queue = queues[position, i, j]
                is_arc = i != j and w[i, j] != 0
                (delay,) = Faults(self.channel, SEED, np.array([j]), np.array([i]), k, position).delays()
                delay = 0 if i == j else delay
                items = [v[j] + m for m in range(self.n_items[k, i, j])] if kind == "route" else [v[j]] * int(is_arc)
                queue += [(k, k + delay, w[i, j], item) for item in items if delay != LOST]

                adds_up = kind in ("column", "increments", "copies", "route")
                listens = (self.present is None or self.present[k, i]) if adds_up else is_arc
                arrived = [message for message in queue if listens and message[1] <= k]
                queue[:] = [message for message in queue if not listens or message[1] > k]
                if kind == "route":
                    listed += [[j, *item] for *_, item in arrived]
                elif kind == "copies":
                    copies[i, j] = copies[i, j] + sum(item for *_, item in arrived)
                    total = total + is_arc * w[i, j] * copies[i, j]
                elif adds_up:
                    total = total + sum(weight * item for *_, weight, item in arrived)
                elif is_arc:
                    known_round, value = newest.get((position, i, j), (-1, v[i]))
                    if arrived and arrived[-1][0] > known_round:
                        value = arrived[-1][3]
                        newest[position, i, j] = arrived[-1][0], value
                    elif self.channel.missing != "last":
                        value = v[i] * (self.channel.missing == "own")
                    total = total + w[i, j] * value
                    listed.append([j, *value])
            if kind == "gather":
                listed.sort(key=lambda row: self.topology.position[row[0]])
            answers[k, position, i] = np.reshape(listed, (-1, 3)) if kind in ("gather", "route") else total
        return answers


def assert_identical(answers, expected):
    assert answers.keys() == expected.keys()
    for key, answer in answers.items():
        np.testing.assert_array_equal(answer, expected[key], str(key))


@pytest.mark.parametrize("numbers", [range(2), pytest.param(range(2, 80), marks=pytest.mark.long)])
def test_receivers_get_what_a_plain_queue_delivers(numbers):
    """This holds for all requests on random, directed and changing graphs, with absent nodes and silent rounds."""
    for number in numbers:
        case = Case(number)
        probe = Probe(case.script)
        case.runner(probe, ROUNDS, block=1 + number % N)
        expected = case.expected()
        assert probe.answers.keys() == expected.keys()
        for key, answer in probe.answers.items():
            np.testing.assert_allclose(answer, expected[key], atol=1e-12, err_msg=f"case {number}, {key}")


@pytest.mark.parametrize("numbers", [range(1), pytest.param(range(1, 20), marks=pytest.mark.slow)])
def test_ranks_checkpoints_and_undone_rounds_change_no_bit(numbers):
    """With noise, too. A round beyond a budget leaves no message behind, and a rank holds its own arcs only."""
    for number in numbers:
        case = Case(number, noise=0.1)
        whole = Probe(case.script)
        n_messages = case.runner(whole, ROUNDS).counts.messages

        probe = Probe(case.script)
        stopped = case.runner(probe, ROUNDS, stop={"messages": n_messages // 2 + 0.5})
        assert stopped.reached_limit == "messages"
        resumed = case.runner(probe, 0)
        resumed.load(stopped.save())
        resumed.advance(ROUNDS)
        assert_identical(probe.answers, whole.answers)

        probe = Probe(case.script)

        def play(transport, case=case, probe=probe):
            runner = case.runner(probe, ROUNDS, transport=transport, block=1)
            layout = Layout(case.topology, transport=transport)
            assert {*runner.save()["clients.channel messages"]} <= {*range(layout.lo, layout.hi)}
            return runner.counts.messages

        assert sum(in_ranks(2 + number % 2, play)) == n_messages
        assert_identical(probe.answers, whole.answers)


def zeros(nodes, width=3000):
    return torch.zeros(len(nodes), width, dtype=torch.float64)


@pytest.mark.parametrize("delay", [0, 1])
def test_noise_has_the_variance_of_theory(delay):
    """A mix has noise^2 times the neighbours' squared weights, and copies collect this in every round.

    All noises are independent: of receivers, of exchanges, of rounds, and of the two arcs from one sender.
    """

    def script(k, nodes):
        v = zeros(nodes)
        return fedsim.Mix(v), fedsim.Mix(v.float()), fedsim.Mix(v, copies=v), fedsim.Gather(v)

    answers = answers_to(script, Channel(noise=0.5, delay=delay), rounds=5)
    of_mix = 0.25 * (0.2**2 + 0.3**2)
    for position, variance in enumerate([of_mix, of_mix, (5 - delay) * of_mix, 0.25]):
        noise = np.array([answers[4, position, i][..., 1:] for i in range(N)])
        assert np.mean(noise**2) == pytest.approx(variance, rel=0.04)
        assert np.mean(noise**4) == pytest.approx(3 * variance**2, rel=0.1)
    rows = np.vstack([answers[k, place, i][..., -2999:] for k, place, i in product((3, 4), (0, 1, 3), range(N))])
    assert np.abs(np.corrcoef(rows) - np.eye(len(rows))).max() < 0.09  # five standard deviations


def test_integers_and_own_values_get_no_noise():
    """Only the floating-point parts of a message change, and each item of a route has its own noise."""

    def script(k, nodes):
        counts, rows = torch.from_numpy(nodes)[:, None] + 7, np.arange(len(nodes))
        yield fedsim.Gather((zeros(nodes, 1), counts, counts > 0))
        yield fedsim.Gather(counts)
        to = np.concatenate([nodes, (nodes + 1) % N, (nodes + 1) % N])
        yield fedsim.Route(zeros(to, 1), to, np.tile(rows, 3))

    answers = answers_to(script, Channel(noise=3.0), rounds=1)
    for node in range(N):
        reals, counts, flags = answers[0, 0, node]
        assert reals[:, 1].all()
        assert flags[:, 1].all()
        for senders, received in counts.T, answers[0, 1, node].T:
            assert (received == senders + 7).all()
        senders, items = answers[0, 2, node].T
        assert ((items == 0) == (senders == node)).all()
        assert len({*items}) == 3


@pytest.mark.parametrize(("p", "r"), [(0.1, 0.3), (0.9, 0.6)])
def test_drops_and_delays_have_their_distributions(p, r):
    """Bursts follow their chain from round 0 on, and step once in a round. Directions and delays are independent."""
    ends = np.arange(20_000), np.arange(20_000) + 1

    def delays(channel, k, position=0, ends=ends):
        return Faults(channel, SEED, *ends, k, position).delays()

    bursts = Channel(drop=Bursts(p, r))
    for k in 0, 7:
        before, after = delays(bursts, k) == LOST, delays(bursts, k + 1) == LOST
        assert before.mean() == pytest.approx(p / (p + r), abs=0.015)
        assert after[~before].mean() == pytest.approx(p, abs=0.02)
        assert after[before].mean() == pytest.approx(1 - r, abs=0.02)
    assert (delays(bursts, 3) == delays(bursts, 3, position=1)).all()

    channel = Channel(drop=p, delay=Delay(min=2, max=4))
    values, counts = np.unique(delays(channel, 5), return_counts=True)
    assert values.tolist() == [LOST, 2, 3, 4]
    assert counts / 20_000 == pytest.approx([p, *[(1 - p) / 3] * 3], abs=0.012)
    others = delays(channel, 6), delays(channel, 5, position=1), delays(channel, 5, ends=ends[::-1])
    assert np.abs(np.corrcoef([delays(channel, 5), *others]) - np.eye(4)).max() < 0.03


@pytest.mark.parametrize(
    "odd_round",
    [
        lambda v: [fedsim.Mix(v)] * 3,
        lambda v: [fedsim.Mix(v)],
        lambda v: [fedsim.Mix(v), fedsim.Gather(v)],
        lambda v: [fedsim.Mix(v), fedsim.Mix(v[:, :1])],
        lambda v: [fedsim.Mix(v), fedsim.Mix(v, increments=True)],
    ],
)
def test_a_round_with_other_exchanges_is_an_error_unless_there_is_only_noise(odd_round):
    """A late message would reach the wrong variable."""

    def script(k, nodes):
        return odd_round(zeros(nodes, 2)) if k == 2 else [fedsim.Mix(zeros(nodes, 2))] * 2

    assert answers_to(script, Channel(noise=0.1), rounds=4)
    with pytest.raises(RunError, match=r"channel: round 2 makes the exchanges .* the wrong variable"):
        answers_to(script, Channel(drop=0.1), rounds=4)


def test_different_copies_need_different_names():
    """Otherwise, a receiver would add the changes of two variables to one copy."""

    def script(k, nodes):
        return [fedsim.Mix(zeros(nodes, 2) + change, copies=zeros(nodes, 2) + change) for change in (1, 2)]

    with pytest.raises(RunError, match="different copies of the name ''"):
        answers_to(script, Channel(noise=0.1), rounds=1)


@pytest.mark.parametrize("noise", [0.0, 0.1])
def test_the_memory_does_not_grow_with_the_rounds(noise):
    """An exchange keeps the messages of its longest delay, the last one of each arc, and those of an undoable round."""
    probe = Probe(lambda k, nodes: [fedsim.Mix(zeros(nodes, 2)), fedsim.Mix(zeros(nodes, 2), "column")])
    runner = runner_of(probe, Channel(noise=noise, drop=0.3, delay=Delay(3)), until=100)
    for inbox in runner.feature("channel")._inboxes.values():
        assert len(inbox.messages) <= 4 * 2 * N
        assert len(inbox.values) <= 5 * (2 * N if noise else N) + 2 * N


@pytest.mark.parametrize("request_type", [fedsim.Mix, fedsim.Gather])
def test_declared_parts_start_at_zero(request_type):
    """The parts have different widths. From the second round on, all have the neighbours' values."""

    def script(k, nodes):
        parts = torch.ones(len(nodes), 3, dtype=torch.float64), torch.ones(len(nodes), 1, dtype=torch.float64)
        return [request_type(parts, starts_at_zero=(False, True))]

    answers = answers_to(script, Channel(delay=1), rounds=2)
    last_numbers = [[part.ravel()[-1] for part in answers[k, 0, 0]] for k in (0, 1)]
    assert np.allclose(last_numbers, [[1, 0.5 if request_type is fedsim.Mix else 0], [1, 1]])


@pytest.mark.parametrize("as_message", [lambda v: v, lambda v: (v, v, v)])
def test_declared_parts_must_fit_the_message(as_message):
    """This is also an error on a perfect channel."""

    def script(k, nodes):
        return [fedsim.Mix(as_message(torch.ones(len(nodes), 3)), starts_at_zero=(False, True))]

    with pytest.raises(RunError, match="does not fit its message"):
        answers_to(script, Channel(), rounds=1)
