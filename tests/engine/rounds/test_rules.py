"""Custom methods do what their code says, and their runs report broken rules with the field and the round."""

import logging
import pdb
import sys
from bdb import BdbQuit
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from support.cases import without_trials
from support.runs import final_result
from support.threads import in_ranks
from torch import nn

import fedsim
from fedsim import Mean, Mix, Route, Rows, Serve, Shared, SyncAlgorithm, testing
from fedsim.algorithms.fedavg import FedAvg
from fedsim.algorithms.optimisers import SGD
from fedsim.compression import QSGD, Packed, compressed, compressed_by_server
from fedsim.engine.bounds import Spent
from fedsim.engine.rounds.coroutines import drive
from fedsim.engine.rounds.run import Rounds
from fedsim.parallel.layout import Layout
from fedsim.system.debuggers import before_debugging
from fedsim.testing import default_problem
from fedsim.topology.topology import Topology

N, LATE = 4, 7
PLAIN = {"topology": {"kind": "ring", "n": N}, "problem": {"kind": "quadratic", "dim": 3}, "schedule": {"horizon": 9}}


@dataclass
class State:
    x: Rows
    m: Rows
    common: Shared


@dataclass(frozen=True)
class Doing(SyncAlgorithm):
    """Gradient steps without communication. In round `when`, the coroutine `what(s, f, rng)` may return a state."""

    what: Callable[..., Any]
    when: int = LATE

    async def start(self, x0, f, rng):
        return State(x0, torch.ones_like(x0), torch.ones_like(x0[:1]))

    async def round(self, s, k, f, rng):
        s = (await self.what(s, f, rng) or s) if k == self.when else s
        return State(s.x - 0.01 * f.gradient(s.x), s.m, s.common)


def network(dtype=torch.float64, middle=nn.Tanh, **more):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 3), middle(), nn.Linear(3, 2)).to(dtype)
    return fedsim.Network(model, (torch.randn(24, 2, dtype=dtype), torch.arange(24) % 2), **more)


def last(algorithm, block="auto", **sections):
    *_, step = fedsim.steps(algorithm=algorithm, engine={"block": block}, **PLAIN | sections)
    return step


async def halve_rows(s, f, rng):
    s.m.mul_(0.5)


async def halve_shared(s, f, rng):
    s.common.mul_(0.5)


async def halve_answer(s, f, rng):
    (await Mean(s.x)).mul_(0.5)


async def halve_by_numpy(s, f, rng):
    s.m.numpy()[:] *= 0.5


async def share_a_row(s, f, rng):
    return State(s.x, s.m, s.x[:1])


async def mix_rows(s, f, rng):
    return State(s.x.mean(dim=0).expand_as(s.x), s.m, s.common)


async def draw_globally(s, f, rng):
    torch.rand(1)


async def nothing(s, f, rng):
    pass


@pytest.mark.parametrize(
    ("what", "name"), [(halve_rows, "State.m"), (halve_shared, "State.common"), (halve_answer, "the answer to Mean")]
)
def test_a_change_in_place_is_a_note_unless_blocks_share_the_tensor(what, name):
    """The note, or the error, names the tensor and the round."""
    words = f"{name} was changed in place in round {LATE}"
    assert [note for note in last(Doing(what)).notes if note.startswith(words)]
    if what is halve_rows:
        assert torch.equal(last(Doing(what), block=1).state.m, torch.full((N, 3), 0.5).double())
    else:
        with pytest.raises(fedsim.RunError, match=words):
            last(Doing(what), block=1)


def test_a_change_in_place_by_an_observation_is_a_note():
    """The result then depends on how often the run is observed."""

    @dataclass(frozen=True)
    class Shrinking(Doing):
        def local_model(self, s, f):
            return s.x.mul_(0.5)

    assert last(Shrinking(nothing)).notes[0].startswith("State.x was changed in place by an observation")


@dataclass(frozen=True)
class AssignsInLocalModel(Doing):
    def local_model(self, s, f):
        s.x = s.x / 2
        return s.x


@dataclass(frozen=True)
class AssignsInFinalModel(Doing):
    async def final_model(self, s, f):
        s.x = s.x / 2
        return s.x


@dataclass(frozen=True)
class AssignsInMetrics(Doing):
    def state_metrics(self, s, f):
        s.x = s.x / 2
        return {"size": s.x.norm(dim=1)}


@pytest.mark.parametrize("cls", [AssignsInLocalModel, AssignsInFinalModel, AssignsInMetrics])
@without_trials
def test_an_observation_that_assigns_a_field_does_not_change_the_run(tmp_path, cls):
    """A run that is observed in every round ends in the state of the same method without that observation."""
    plain = fedsim.run(algorithm=Doing(nothing), folder=tmp_path / "plain", **PLAIN)
    observed = fedsim.run(algorithm=cls(nothing), record={"every": 1}, folder=tmp_path / "observed", **PLAIN)
    assert observed.digest == plain.digest


class WarmingUp(nn.Module):
    """Scales its inputs by the number of its training steps so far."""

    def __init__(self):
        super().__init__()
        self.steps = 0

    def forward(self, inputs):
        if self.training:
            self.steps += 1
        return inputs * (1 + self.steps) / 20


@dataclass(frozen=True)
class TunesInLocalModel(Doing):
    def local_model(self, s, f):
        return s.x - 0.1 * f.gradient(s.x)


@dataclass(frozen=True)
class MeasuresGradients(Doing):
    def state_metrics(self, s, f):
        return {"slope": f.gradient(s.x).norm(dim=1)}


@pytest.mark.slow
@without_trials
def test_gradients_of_an_observation_do_not_change_the_attributes_of_a_network(tmp_path):
    """A network that counts its steps ends in the same state, whatever is observed."""
    sections = PLAIN | {"schedule": {"horizon": 2}, "record": {"every": 1}}
    digests = set()
    for cls in (Doing, TunesInLocalModel, MeasuresGradients):
        problem = network(middle=WarmingUp)
        result = fedsim.run(sections | {"problem": problem}, algorithm=cls(nothing), folder=tmp_path / cls.__name__)
        digests.add(result.digest)
    assert len(digests) == 1


def test_a_change_by_an_observation_is_also_noted_if_nodes_are_offline():
    """The engine then builds new states from the rows of present and of absent nodes."""

    @dataclass(frozen=True)
    class Shrinking(Doing):
        tolerates_faults = True

        def local_model(self, s, f):
            return s.x.mul_(0.5) if s.x.any() else s.x

    cluster = {"offline": 0.3, "compute": {"gradient_seconds": 1}, "links": {"upload": 10}}
    step = last(Shrinking(nothing), topology={"kind": "ring", "n": 20}, cluster=cluster, schedule={"horizon": 3})
    assert step.notes[0].startswith("State.x was changed in place by an observation")


@dataclass(frozen=True)
class Clients(Doing):
    """Clients of a server, of whom the first `count` take part."""

    count: int = N

    async def start(self, x0, f, rng):
        return await super().start(x0 + rng.normal(x0.shape[1]), f, rng)

    async def cohort(self, k, n, rng):
        return np.arange(self.count)


@dataclass(frozen=True)
class ClientsHalvedInPlace(Clients):
    def local_model(self, s, f):
        s.x.mul_(0.5)
        return s.x


@dataclass(frozen=True)
class ClientsHalved(Clients):
    def local_model(self, s, f):
        return s.x * 0.5


@pytest.mark.parametrize("count", [2, N])
@without_trials
def test_an_observation_changes_its_own_copy_of_the_rows_of_clients(tmp_path, count):
    """Halving the rows in place gives the state and the losses of returning halved rows."""
    sections = PLAIN | {"topology": {"kind": "server", "n": N}, "record": {"every": 1}}
    right = fedsim.run(algorithm=ClientsHalved(nothing, count=count), folder=tmp_path / "right", **sections)
    in_place = fedsim.run(algorithm=ClientsHalvedInPlace(nothing, count=count), folder=tmp_path / "other", **sections)
    assert in_place.digest == right.digest
    assert in_place.metrics["loss"].tolist() == right.metrics["loss"].tolist()


def test_a_budget_that_ends_for_some_blocks_only_is_an_error():
    """The other blocks must not continue as if they were all nodes."""

    async def spends():
        raise Spent("queries", "10")

    async def finishes():
        return None

    with pytest.raises(fedsim.RunError, match="the budget ended for only 1 of 2"):
        drive([spends(), finishes()], network=None)


@pytest.mark.slow
def test_a_late_mean_over_a_block_is_a_note_if_the_run_has_several(tmp_path):
    """In a single block, it is the mean over all nodes, as its author has meant."""
    whole, divided = (
        " ".join(
            fedsim.run(algorithm=Doing(mix_rows), engine={"block": n}, folder=tmp_path / str(n), **PLAIN).facts["notes"]
        )
        for n in (N, 2)
    )
    assert f"after round {LATE + 1} in blocks of" in divided
    assert "blocks" not in whole


@dataclass
class Versioned:
    x: torch.Tensor
    version: int


@dataclass(frozen=True)
class Receiving(fedsim.ServerAlgorithm):
    in_place: bool
    local_steps: int = 1
    concurrency: int | None = None

    def start(self, x):
        return Versioned(x, 0)

    def train(self, x, gradient):
        return x - 0.01 * gradient(x, 0)

    def receive(self, s, given, made, staleness, weight):
        return Versioned(s.x.add_(made - given) if self.in_place else s.x + (made - given), s.version + 1)


def test_an_asynchronous_server_may_change_its_model_in_place():
    """Clients keep the model that they have received."""
    cluster = {"compute": {"gradient_seconds": 0.1, "speed": [1, 2, 3, 4]}, "links": {"upload": 100}}
    sections = {"topology": {"kind": "server", "n": N}, "cluster": cluster}
    assert torch.equal(last(Receiving(True), **sections).state.x, last(Receiving(False), **sections).state.x)


def test_a_round_that_is_undone_leaves_no_change_in_place():
    """The state is that of the last round within the budget."""
    step = last(Doing(halve_rows), stop={"gradients": N * LATE + 1})
    assert step.round == LATE
    assert torch.equal(step.state.m, torch.ones(N, 3).double())


def test_a_server_may_change_its_memory_in_place():
    """Its function runs once for all blocks."""

    async def serve(s, f, rng):
        await Serve(s.x, lambda uploads, nodes: (None, s.common.mul_(0.5)))

    assert last(Doing(serve), block=1).state.common.tolist() == [[0.5] * 3]


def test_a_shared_field_must_not_differ_between_blocks():
    """The first block's value would otherwise replace the others."""
    with pytest.raises(fedsim.RunError, match=f"State.common differs between blocks of nodes in round {LATE}"):
        last(Doing(share_a_row), block=2)


async def flip_on_second_rank(s, f, rng):
    return State(s.x, s.m, -s.common if f.nodes.min() > 0 else s.common)


async def round_on_second_rank(s, f, rng):
    return State(s.x, s.m, s.common * (1 + 2**-52) if f.nodes.min() > 0 else s.common)


async def halve_on_second_rank(s, f, rng):
    if f.nodes.min() > 0:
        s.m.mul_(0.5)


def notes_of_two_ranks(what):
    topology = Topology.from_networkx(nx.path_graph(N)).with_details(order=np.arange(N), position=np.arange(N))

    def play(transport):
        layout = Layout(topology, transport=transport)
        runner = Rounds(Doing(what), default_problem(N), layout, {}, torch.zeros(layout.rows, 7).double(), 0)
        runner.feature("global_generators").is_active = False
        runner.start()
        runner.advance(9)
        runner.state_metrics()
        return runner.notes()

    return in_ranks(2, play)


def test_the_rules_are_checked_across_processes():
    """A shared field may only differ by rounding, also between two observations. All ranks get the notes of each."""
    with pytest.raises(fedsim.RunError, match=f"State.common differs between processes in round {LATE}"):
        notes_of_two_ranks(flip_on_second_rank)
    assert notes_of_two_ranks(round_on_second_rank) == [[], []]
    first, second = notes_of_two_ranks(halve_on_second_rank)
    assert first == second
    assert first[0].startswith("State.m was changed in place")


@without_trials
def test_a_shared_number_keeps_its_value_in_a_checkpoint(tmp_path):
    """It starts as the integer 0, and becomes a real number."""

    @dataclass(frozen=True)
    class Growing(Doing):
        async def start(self, x0, f, rng):
            return State(x0, x0, 0)

        async def round(self, s, k, f, rng):
            return State(s.x + s.common, s.m, s.common + 0.1)

    start = {"start": {"kind": "zeros"}}
    final_result(fedsim.run, algorithm=Growing(nothing), checkpoint={"every": 9}, folder=tmp_path, **PLAIN | start)
    longer = final_result(fedsim.resume, tmp_path, overrides={"schedule.horizon": 12}, algorithm=Growing(nothing))
    assert longer.model(0).tolist() == pytest.approx([0.1 * sum(range(12))] * 3)


@dataclass
class Late:
    x: Shared
    memory: Rows | None = None


@dataclass(frozen=True)
class Remembering(SyncAlgorithm):
    """The clients create their field in the first round. Those with higher numbers have more work, and come first."""

    clients: tuple[int, ...]

    async def cohort(self, k, n, rng):
        return self.clients

    def work(self, records):
        return np.arange(len(records))

    async def start(self, x0, f, rng):
        return Late(x0[:1])

    async def round(self, s, k, f, rng):
        return Late(s.x, torch.from_numpy(f.nodes)[:, None].double() if s.memory is None else s.memory)


def test_a_field_that_starts_as_none_belongs_to_the_right_clients():
    """If some clients would have no value, this is an error."""
    assert last(Remembering((0, 1, 2, 3))).state.memory.flatten().tolist() == [0, 1, 2, 3]
    with pytest.raises(fedsim.RunError, match=r"Late\.memory was None, and gets a value in a round that some nodes"):
        last(Remembering((1, 3)))


def test_rows_of_sampled_clients_in_a_shared_field_get_a_note():
    """The next clients would get the rows of the last ones."""

    @dataclass(frozen=True)
    class Sampled(Doing):
        async def cohort(self, k, n, rng):
            return [k % n, (k + 1) % n]

    async def share_rows(s, f, rng):
        return State(s.x, s.m, s.x.clone())

    assert any(f"State.common has 2 rows in round {LATE}" in note for note in last(Sampled(share_rows)).notes)


@pytest.mark.parametrize("steps", [[0.5, 0.25], (0.5, 0.25), np.array([0.5, 0.25])], ids=type)
def test_an_object_takes_a_list_as_its_step_size(steps):
    """As in a scenario, later rounds use the last value. The same holds inside an optimiser."""

    @dataclass(frozen=True)
    class Stepping(SyncAlgorithm):
        eta: fedsim.StepSize

        async def start(self, x0, f, rng):
            return Models(0 * x0)

        async def round(self, s, k, f, rng):
            return Models(s.x + self.eta)

    assert last(Stepping(steps)).state.x.unique().tolist() == [2.5]
    section = {"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": [0.5, 0.25]}}
    assert torch.equal(last(FedAvg(local_steps=1, optimiser=SGD(step=steps))).state.x, last(section).state.x)


def test_the_checks_before_a_run_leave_the_object_alone(tmp_path):
    """A list in the method has the entries of the user's run only."""

    @dataclass(frozen=True)
    class Logging(Doing):
        rounds: list = field(default_factory=list)

        async def round(self, s, k, f, rng):
            self.rounds.append(k)
            return s

    method = Logging(nothing)
    fedsim.run(algorithm=method, folder=tmp_path, **PLAIN)
    assert method.rounds == list(range(9))


@pytest.mark.slow
def test_notes_survive_a_checkpoint(tmp_path):
    """An extended run still has the note of an early round."""
    fedsim.run(algorithm=Doing(halve_rows, 1), checkpoint={"every": 9}, folder=tmp_path, **PLAIN)
    longer = fedsim.resume(tmp_path, overrides={"schedule.horizon": 12}, algorithm=Doing(halve_rows, 1))
    assert any("in place in round 1" in note for note in longer.facts["notes"])


@pytest.mark.slow
def test_another_type_is_reported_with_its_field():
    """A message of a wider type is a note. If a field of another type makes a round fail, the error names it."""

    async def send_wide(s, f, rng):
        await Mean(s.x.double())

    async def keep_wide(s, f, rng):
        return State(s.x, s.m.double(), s.common)

    @dataclass(frozen=True)
    class Multiplying(Doing):
        async def round(self, s, k, f, rng):
            s.x @ s.m.T
            return await super().round(s, k, f, rng)

    assert "Mean has sent float64 in round 7" in last(Doing(send_wide), problem=network(torch.float32)).notes[0]
    with pytest.raises(fedsim.RunError, match=r"State.m has float64 in round 7, but the model has float32.* round 8"):
        last(Multiplying(keep_wide), problem=network(torch.float32))


@pytest.mark.parametrize("when", [0, 57])
@pytest.mark.parametrize(
    ("what", "words"),
    [
        (halve_rows, "State.m was modified in place in round {}"),
        (halve_by_numpy, "State.m was modified in place in round {}"),
        (halve_answer, "the answer to Mean was modified in place in round {}"),
        (mix_rows, "in blocks of 1 rows"),
        (draw_globally, "global generator of torch"),
    ],
)
def test_the_check_finds_a_broken_rule_early_and_late(what, words, when):
    """No line with "holds" is printed for a class that breaks it in a single round."""
    with pytest.raises(AssertionError, match=words.format(when)):
        testing.check(Doing(what, when), topology=PLAIN["topology"])


@pytest.mark.parametrize("when", [0, LATE])
def test_the_check_finds_an_observation_that_changes_the_run(when):
    """A metric that writes to the state makes the result depend on `record.every`."""

    @dataclass(frozen=True)
    class Observed(Doing):
        async def round(self, s, k, f, rng):
            return State(s.x - 0.01 * s.m, s.m, s.common + 1)

        def state_metrics(self, s, f):
            if s.common[0, 0] == when + 1:
                s.m.mul_(0.5)
            return {}

    with pytest.raises(AssertionError, match="if the run is not observed"):
        testing.check(Observed(nothing), **PLAIN)


@pytest.mark.slow
def test_the_check_takes_the_arguments_of_a_run():
    """Sections, networks and scenarios with variants work, and a divergence is reported."""
    assert "on module, 2 rounds" in str(testing.check(Doing(nothing), network(torch.float32), length=2))
    variants = {"a": {}, "b": {"algorithm": {"kind": "extra", "eta": 1e60}}}
    report = str(testing.check({**PLAIN, "algorithm": Doing(nothing), "variants": variants}))
    assert "algorithm Doing on quadratic, 9 rounds" in report
    assert "note: the run diverges" in report
    assert "the gradient is that of the loss" in str(testing.check({"kind": "quadratic", "dim": 2}))


def test_calls_without_a_name_give_new_numbers_in_any_blocks():
    """This includes compressors, shared generators, and calls that only the server function makes."""
    seen = []

    async def draw(s, f, rng):
        ones = torch.ones(len(s.x), 40).double()
        compressor = QSGD(levels=2)

        def server(uploads, nodes):
            return compressed_by_server(compressor, ones[:1], rng), None

        rows = [rng.normal(40), rng.normal(count=40), rng.uniform(40), rng.integers(40, 1000).double()]
        rows += [compressed(compressor, ones, rng).dense for _ in range(2)]
        rows += [(await Serve(s.x, server))[0] for _ in range(2)]
        rows += [torch.from_numpy(rng.shared().random(40)) * ones for _ in range(2)]
        seen.append(torch.stack(rows, dim=1))

    assert not last(Doing(draw)).notes
    last(Doing(draw), block=1)
    assert torch.equal(seen[0], torch.cat(seen[1:]))
    assert len(seen[0][0].unique(dim=0)) == 10


def test_a_repeated_name_keeps_its_numbers_with_a_note():
    """The numbers have the type of the model."""

    async def draw(s, f, rng):
        first = rng.normal("noise", 2)
        assert first.dtype is torch.float32
        assert torch.equal(first, rng.normal("noise", 2))

    assert "name 'noise' twice in round 7" in last(Doing(draw), problem=network(torch.float32)).notes[0]


def test_parts_are_one_message_at_their_own_lengths():
    """Parts keep their shapes and types. Means of integers are real numbers."""

    async def send(s, f, rng):
        numbers = torch.from_numpy(f.nodes).int()
        x, number, table = await Mean((s.m, numbers, s.m.float()[:, :2, None] * 3))
        assert (x.tolist(), number.tolist(), table.tolist()) == ([[1.0] * 3], [1.5], [[[3.0], [3.0]]])
        assert table.dtype is torch.float32

    costs = last(Doing(send), block=3).metrics
    assert (costs["messages"], costs["bytes_up"], costs["bytes_down"]) == (2 * N, N * (24 + 4 + 8), N * (24 + 8 + 8))


@pytest.mark.parametrize("form", ["tuple", "declared"])
def test_personal_layers_follow_from_the_parts(form):
    """The last 8 of 17 parameters stay on their nodes, wherever the model is in its message."""

    async def send(s, f, rng):
        x = torch.from_numpy(f.nodes)[:, None] * s.m
        one = s.m[:, :1]
        if form == "tuple":
            _, mean = await Mean((one, x))
        else:
            mean, whole = await Mean((x, x), models=(True, False))
            assert whole.tolist() == [[1.5] * 17]
        assert mean.tolist() == [[1.5] * 9 + [node] * 8 for node in f.nodes]

    step = last(Doing(send), problem=network(local=["2"]))
    assert step.metrics["bytes_up"] == N * 8 * (9 + (17 if form == "declared" else 1))


def test_a_message_of_unknown_parts_is_rejected():
    """fedsim does not guess where its models are."""

    async def send(s, f, rng):
        await Mix(torch.cat([s.x, s.x], dim=1))

    with pytest.raises(fedsim.InputError, match="Send a tuple of parts"):
        last(Doing(send), problem=network(local=["2"]))


@dataclass
class Models:
    x: Rows


@dataclass(frozen=True)
class Sequential(SyncAlgorithm):
    """One model visits all nodes in every round."""

    by: str

    async def start(self, x0, f, rng):
        return Models(x0)

    async def round(self, s, k, f, rng):
        x = s.x
        for node in range(N):
            x = x - 0.1 * f.gradient(x, rows=np.arange(N) == node)
            if self.by == "Serve":
                upload = Packed(lambda v: v, (x, torch.from_numpy(f.nodes == node)[:, None]))
                x, _ = await Serve(upload, lambda uploads, nodes, node=node: (uploads[node, None], None))
            else:
                rows = np.flatnonzero(f.nodes == node)
                received = await Route(x[rows], (f.nodes[rows] + 1) % N, rows)
                pairs = zip(x, received.by_row(), strict=True)
                x = torch.stack([items[0] if len(items) else old for old, items in pairs])
        return Models(x)


@pytest.mark.parametrize("by", ["Serve", "Route"])
@without_trials
def test_running_statistics_travel_with_the_model(by, tmp_path):
    """The model of node 0 equals one that a plain loop has trained on all nodes in turn."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 2)).double()
    clients = [(torch.randn(6, 2).double() + node, torch.arange(6) % 2) for node in range(N)]
    sections = PLAIN | {"problem": fedsim.Network(model, clients=clients), "schedule": {"horizon": 2}}
    trained = fedsim.run(algorithm=Sequential(by), engine={"block": 3}, folder=tmp_path, **sections).model(0)
    for inputs, labels in 2 * clients:
        model.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        torch.optim.SGD(model.parameters(), 0.1).step()
    torch.testing.assert_close(trained.state_dict(), model.state_dict())


def test_gradients_inside_a_statistic_are_counted():
    """They are those of the oracle, and cost the same."""

    def total(model, inputs, labels):
        with torch.enable_grad():
            return model.gradient(model.loss(model(inputs), labels).sum())

    async def differentiate(s, f, rng):
        torch.testing.assert_close(f.statistic(total, s.x) / 6, f.gradient(s.x))

    costs = last(Doing(differentiate), problem=network()).metrics
    assert (costs["gradients"], costs["samples"], costs["forwards"]) == (N * 11, 24 * 11, 0)


def test_clients_keep_a_field_whose_type_widens_and_cohort_sees_the_state():
    """A field that starts as integers is not truncated while its client waits."""

    @dataclass(frozen=True)
    class Counting(SyncAlgorithm):
        async def cohort(self, k, n, rng, s):
            return [s.common % n]

        async def start(self, x0, f, rng):
            return State(x0, torch.zeros(len(x0), dtype=torch.int64), 0)

        async def round(self, s, k, f, rng):
            return State(s.x, s.m + 0.5, s.common + 1)

    assert last(Counting()).state.m.tolist() == [1.5, 1.0, 1.0, 1.0]


@pytest.mark.slow
def test_prints_and_breakpoints_show_only_the_run(tmp_path, capsys, caplog, monkeypatch):
    """The checks before a run, and `fedsim.check`, are silent."""
    stops = []
    monkeypatch.setattr(sys, "breakpointhook", lambda: stops.append("breakpoint"))
    monkeypatch.setattr(pdb, "set_trace", lambda: stops.append("pdb"))

    async def talk(s, f, rng):
        print(len(s.x))
        logging.getLogger("mine").warning("here")
        breakpoint()
        pdb.set_trace()

    fedsim.check(algorithm=Doing(talk, 0), **PLAIN)
    fedsim.run(algorithm=Doing(talk, 0), folder=tmp_path, **PLAIN)
    assert (capsys.readouterr().out, caplog.messages, stops) == (f"{N}\n", ["here"], ["breakpoint", "pdb"])


def test_quitting_the_debugger_ends_a_study(tmp_path):
    """It is no failure of one run, which the study would repeat."""
    stops = []

    async def quit_debugger(s, f, rng):
        stops.append(f.nodes)
        raise BdbQuit

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(algorithm=Doing(quit_debugger), seeds=2, folder=tmp_path, **PLAIN)
    assert len(stops) == 1


def test_a_display_learns_of_the_debugger():
    """It can then leave the terminal before the prompt appears."""
    calls = []
    with before_debugging(lambda: calls.append("stop")):
        pdb.Pdb()
    pdb.Pdb()
    assert calls == ["stop"]


@pytest.mark.slow
def test_errors_lead_to_the_code_of_the_user(tmp_path):
    """A notebook shows only the user's lines, and a divergence suggests `steps`."""

    async def fail(s, f, rng):
        raise KeyError("mine")

    async def explode(s, f, rng):
        return State(s.x / 0, s.m, s.common)

    with pytest.raises(KeyError) as caught:
        fedsim.run(algorithm=Doing(fail), folder=tmp_path / "a", **PLAIN)
    *calls, message = caught.value._render_traceback_()
    assert [call.split(", in ")[1].split()[0] for call in calls] == ["round", "fail"]
    assert message.startswith("KeyError")
    with pytest.raises(fedsim.Diverged, match=r"wrong sign.* fedsim.steps"):
        fedsim.run(algorithm=Doing(explode), folder=tmp_path / "b", **PLAIN)


@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": {"kind": "extra"}, "topology": {"kind": "star", "n": 5}, "stop": {"gradients": 32}},
        {"algorithm": {"kind": "fedavg", "participants": 2, "optimiser": {"kind": "sgd", "step": 0.01}}},
        {"algorithm": {"kind": "gossip_sgd", "step": 0.01}, "record": {"every": 4}},
    ],
)
def test_steps_have_the_numbers_of_a_run(changes, tmp_path):
    """Every row of the metrics is a step, and row i of the last state is the model of node i."""
    steps = list(fedsim.steps(PLAIN | changes))
    result = fedsim.run(PLAIN | changes, folder=tmp_path)
    for name in result.metrics.columns.drop("wall_seconds"):
        assert [step.metrics[name] for step in steps] == result.metrics[name].tolist()
    if steps[-1].round is not None:
        assert steps[-1].state.x[-1].tolist() == result.model(len(steps[-1].state.x) - 1).tolist()
