"""A method declares its batches, the start of a run checks them, and its end counts the records."""

from dataclasses import dataclass

import numpy as np
import pytest

import fedsim
from fedsim.algorithms.fedavg import FedAvg
from fedsim.results.migrations import current_study
from fedsim.results.saved_scenarios import load_again
from fedsim.scenario.load import load_study

RING, SERVER = {"kind": "ring", "n": 4}, {"kind": "server", "n": 4}
RIDGE = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "dim": 3, "samples": 16}}
N_RECORDS = 64
BATCH = {"size": 4, "kind": "epoch"}
SAMPLING = fedsim.Sampling(**BATCH)
DSGD = {"kind": "decentralized_sgd", "lr": 0.01, "batch": BATCH}
FEDAVG = {"kind": "fedavg", "lr": 0.01, "batch": BATCH, "local_steps": 2}
SCENARIO = {"topology": RING, "problem": RIDGE, "algorithm": DSGD, "schedule": {"horizon": "10 epochs"}}
pytestmark = pytest.mark.slow


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Local(fedsim.SyncAlgorithm):
    """It takes `tau` steps in the rounds from `begin` to `end`, and otherwise one."""

    eta: fedsim.StepSize = 0.01
    batch: fedsim.Sampling | None = SAMPLING
    tau: int = 5
    begin: int = 0
    end: int = 1000

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        x = s.x
        for _ in range(self.tau if self.begin <= k < self.end else 1):
            x = x - self.eta * f.gradient(x, self.batch, rng)
        return State(await fedsim.Mix(x))


@dataclass(frozen=True)
class Declared(Local):
    def batches_per_round(self, records):
        return self.tau


@dataclass(frozen=True)
class Sharp(Local):
    gradients_per_batch = 2

    async def round(self, s, k, f, rng):
        batch = f.sample(self.batch, rng)
        return State(await fedsim.Mix(s.x - self.eta * f.gradient(s.x + 0.01 * f.gradient(s.x, batch), batch)))


@dataclass(frozen=True, kw_only=True)
class Looking(FedAvg):
    """It takes a second gradient in every other step."""

    def direction(self, s, x, local):
        g = local.gradient(x)
        return local.gradient(x + 0.01 * g) if local.t % 2 else g


@dataclass(frozen=True)
class Greedy(fedsim.MailboxAlgorithm):
    batch: fedsim.Sampling | None = SAMPLING

    def start(self, x0, node, f, rng):
        return State(x0)

    def wake(self, s, node, f, rng):
        x = sum((message for _, message in node.inbox), s.x) / (1 + len(node.inbox))
        for _ in range(4):
            x = x - 0.01 * f.gradient(x, self.batch, rng)
        node.send(x)
        return State(x)


def notes_on_epochs(run):
    return [note for note in run.facts["notes"] if "epochs" in note]


@pytest.mark.parametrize(
    ("topology", "method", "gradients_per_batch"),
    [
        (RING, Declared(), 1),
        (RING, Local(tau=3, end=1), 1),
        (RING, Sharp(), 2),
        (RING, DSGD | {"kind": "extragradient"}, 1),
        (RING, DSGD | {"batch": {"size": 15}}, 1),
        (RING, DSGD | {"kind": "nids", "estimator": {"kind": "sarah", "period": 2}}, 1),
        (SERVER, FEDAVG | {"participants": 2}, 1),
        (SERVER, FEDAVG | {"participants": 0.25}, 1),
        (SERVER, FEDAVG | {"kind": "ditto"}, 1),
        (SERVER, FEDAVG | {"kind": "pfedme", "inner_steps": 3}, 3),
        (SERVER, FEDAVG | {"kind": "fedsam", "participants": 2}, 2),
        (SERVER, FEDAVG | {"kind": Looking}, 1.5),
        (SERVER, {"kind": "median_sgd", "eta": 0.1, "tau": 1.0, "batch": BATCH}, 1),
    ],
)
def test_ten_epochs_draw_each_record_ten_times(topology, method, gradients_per_batch):
    """Several gradients on a batch count once, but `samples` counts each. A busy first round is no error."""
    run = fedsim.run(SCENARIO, topology=topology, algorithm=method)
    assert run.last("samples") / N_RECORDS / gradients_per_batch == pytest.approx(10, rel=0.1)
    assert run.last("epochs") == pytest.approx(10, rel=0.1)
    assert run.facts["samples_per_epoch"] == N_RECORDS * gradients_per_batch
    assert not notes_on_epochs(run)


def test_clients_of_unequal_sizes_and_random_cohorts_have_epochs():
    """A local epoch of all clients is one epoch, and a rate gives the mean number of clients."""
    problem = RIDGE | {"partition": {"kind": "dirichlet_sizes", "alpha": 0.3, "min_size": 1}}
    local = {"kind": "fedavg", "lr": 0.01, "batch": {"size": 12}, "epochs": 2}
    assert load_study(SCENARIO | {"topology": SERVER, "problem": problem, "algorithm": local}).runs[0].horizon == 5
    poisson = FEDAVG | {"participants": {"kind": "poisson", "rate": 0.25}}
    assert load_study(SCENARIO | {"topology": SERVER, "algorithm": poisson}).runs[0].horizon == 80


@pytest.mark.parametrize("record", [{}, {"every": "1 epoch"}, {"every": 1000}])
def test_undeclared_steps_are_an_error_only_with_lengths_in_epochs(record):
    """In rounds, the column has the counted epochs."""
    for command in (fedsim.run, fedsim.check):
        with pytest.raises(fedsim.InputError, match=r"Local computes 5 gradients in a round.* planned for 1"):
            command(SCENARIO, algorithm=Local(), record=record)
    assert fedsim.run(SCENARIO, algorithm=Local(), schedule={"horizon": 8}).last("epochs") == 10


def test_a_declaration_without_numbers_is_an_error():
    """The same holds for an unknown unit of work."""
    with pytest.raises(fedsim.InputError, match=r"Declared.batches_per_round gives no numbers"):
        load_study(SCENARIO | {"algorithm": Declared(tau=0)})
    with pytest.raises(fedsim.InputError, match=r"Mine.work_unit: got 'values'. Use one of gradients"):
        type("Mine", (Local,), {"work_unit": "values"})


@pytest.mark.parametrize(("steps", "rounds"), [(3, 14), (13, 3), (21, 2), (24, 1), (43, 1)])
def test_a_horizon_grows_by_at_most_a_tenth(steps, rounds):
    """Ten epochs are 40 steps."""
    assert load_study(SCENARIO | {"algorithm": Declared(tau=steps)}).runs[0].horizon == rounds


def test_a_round_beyond_the_horizon_is_an_error_and_leaves_a_baseline_out():
    """The preset of DiLoCo has ten local steps."""
    with pytest.raises(fedsim.InputError, match=r"got 10 epochs, but one round draws the records of 11.2 epochs"):
        load_study(SCENARIO | {"algorithm": Declared(tau=45)})
    study = {"topology": SERVER, "algorithm": {"batch": BATCH}, "baselines": "all", "select": {"metric": "loss"}}
    left_out = load_study(SCENARIO | study | {"schedule": {"horizon": "2 epochs"}}).baselines["left_out"]
    assert "one round draws" in left_out["diloco"]
    assert "allreduce_sgd" not in left_out


@pytest.mark.parametrize("seeds", [1, 3])
@pytest.mark.parametrize("greedy", [Local(begin=5), Greedy()])
def test_no_method_wins_by_drawing_more_records(greedy, seeds):
    """Its start may be modest, or it may be asynchronous. A study in rounds, or another cost, keeps its leader."""
    study = SCENARIO | {"variants": {"greedy": {"algorithm": greedy}, "plain": {}}, "seeds": seeds}
    study |= {"question": {"metric": "loss"}, "schedule": {"horizon": "4 epochs"}}
    result = fedsim.run(study)
    answer = fedsim.answer(result)
    assert "no fair comparison of greedy" in answer.sentences[0]
    assert (answer.views[0].winner, answer.views[0].ahead) == (None, None)
    assert any("more epochs than those of plain (4)" in note for note in answer.notes)
    assert "epochs instead of 4" in notes_on_epochs(result.runs[0])[0]
    assert "more epochs" not in str(fedsim.compare(result, at=f"samples={4 * N_RECORDS}"))
    assert "no fair" not in fedsim.answer(fedsim.run(study, schedule={"horizon": 16})).sentences[0]


def test_a_method_that_has_drawn_fewer_records_may_lead():
    """Its horizon was rounded down."""
    variants = {"few": {"algorithm": Declared(eta=0.05, tau=24)}, "plain": {"algorithm.lr": 0.001}}
    answer = fedsim.answer(fedsim.run(SCENARIO, variants=variants, question={"metric": "loss"}, seeds=3))
    assert answer.views[0].winner == "few"


def test_a_folder_keeps_its_lengths_as_they_were_written(tmp_path):
    """This also holds for a copy without overrides, and for a run of a study. An override replaces a length."""
    step = {"kind": "step", "from": 0.01, "warm_up": "1 epoch", "at": ["5 epochs", 0.8]}
    study = fedsim.run(SCENARIO, algorithm=DSGD | {"lr": step}, seeds=2, folder=tmp_path / "study")
    fedsim.run(study.runs[0].folder, folder=tmp_path / "copy")
    run = fedsim.run(tmp_path / "copy", overrides={"algorithm.batch.size": 8})
    assert run.last("samples") == 10 * N_RECORDS
    assert (run.settings["algorithm"]["eta"]["warm_up"], run.settings["algorithm"]["eta"]["at"]) == (2, [10, 0.8])
    assert fedsim.run(tmp_path / "copy", overrides={"schedule.horizon": 30}).last("round") == 30


@pytest.mark.parametrize(
    ("schedule", "horizon", "expected"),
    [
        ({"kind": "cosine", "warm_up": "11 epochs"}, "10 epochs", ["warm-up takes 44 rounds, but the run only 40"]),
        ({"kind": "step", "at": [10, 40]}, 40, ["a change at round 40 has no effect"]),
        ({"kind": "step", "at": [3], "warm_up": 5}, 40, ["only acts when the warm-up ends, at round 5"]),
        ({"kind": "step", "at": ["2 epochs", 9]}, "10 epochs", ["algorithm.eta.at: 9 means rounds"]),
        ({"kind": "cosine", "warm_up": "1 epoch"}, 40, ["schedule.horizon: 40 means rounds"]),
        ({"kind": "step", "at": [0.5, "8 epochs"], "warm_up": 0.1}, "10 epochs", []),
    ],
)
def test_lengths_that_miss_the_run_or_mix_units_get_a_note(schedule, horizon, expected):
    """Shares of the run suit both units."""
    method = DSGD | {"lr": schedule | {"from": 0.01}}
    notes = fedsim.run(SCENARIO, algorithm=method, schedule={"horizon": horizon}, record={"every": 20}).facts["notes"]
    assert len(notes) == len(expected)
    assert all(part in note for part, note in zip(expected, notes, strict=True))


def test_asynchronous_baselines_keep_their_ratio_in_epochs():
    """With rounds, the search tunes it."""
    study = SCENARIO | {"baselines": ["gossip_sgd"], "select": {"to": "distance=0.1", "cost": "communications"}}
    survey = {"scales": {"gossip_sgd": {"L": 1, "mu": 0.1, "laplacian": [2, 4]}}}
    assert "schedule.ratio" not in load_study(study, survey=survey).axes["gossip_sgd"]
    assert "schedule.ratio" in load_study(study | {"schedule": {"horizon": 9}}, survey=survey).axes["gossip_sgd"]


def test_a_stored_study_keeps_the_rounds_of_its_epochs(tmp_path):
    """In format 3, extragradient counted one batch for each step, and every horizon was rounded up."""
    variants = {"a": {"algorithm": DSGD | {"kind": "extragradient"}}, "b": {"algorithm": DSGD | {"kind": "led"}}}
    content = SCENARIO | {"name": "old", "variants": variants, "schedule": {"horizon": "1.5 epochs"}}
    source = {"source": content, "overrides": {}, "short": False, "base": str(tmp_path)}
    stored = load_again(current_study({"format": 3, "source": source}, tmp_path, list)["source"])
    for study, rounds in (stored, [6, 2]), (load_again(stored.source), [6, 2]), (load_study(content), [3, 1]):
        np.testing.assert_array_equal([run.horizon for run in study.runs], rounds)
