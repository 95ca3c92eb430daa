"""The default search has the keys that decide whether a method converges, and how it divides its work."""

import math
from dataclasses import dataclass

import networkx as nx
import pytest

import fedsim
from fedsim.algorithms.fzoos import FZooS
from fedsim.scenario.load import load_study
from fedsim.study.plan import fitted_to_problem, study_notes
from fedsim.study.searches.confirmation import finalists

PROBLEM = {"kind": "quadratic", "dim": 3, "condition": 10}
TO_TARGET = {"to": "distance=1e-4", "cost": "communications"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("topology", "baselines", "trials"),
    [
        ({"kind": "torus", "rows": 4, "columns": 4}, ["led"], 1),
        (nx.cycle_graph(8, nx.DiGraph), ["extra", "exact_diffusion", "nids", "proxskip", "lead"], 1),
        (nx.cycle_graph(8, nx.DiGraph), ["led"], 64),  # Its stable steps are a narrow range next to the first one.
    ],
)
def test_lazy_weights_keep_tuned_methods_from_diverging(tmp_path, topology, baselines, trials):
    """These methods diverge on these graphs with every step size, unless the search gives them lazy weights."""
    sections = {"select": TO_TARGET | {"trials": trials}, "schedule": {"horizon": 150}, "record": {"every": 150}}
    study = fedsim.run(topology=topology, problem=PROBLEM, baselines=baselines, **sections, folder=tmp_path / "out")
    assert all(run.last("distance") < 0.1 * run.column("distance")[0] for run in study.runs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "select", "is_tuned"),
    [
        ({}, TO_TARGET, True),
        ({"node_rates": {"lognormal": 1.0}}, {"metric": "loss", "at": {"bytes": 1000}}, True),
        ({"node_rates": 2.0}, TO_TARGET, False),
        ({}, TO_TARGET | {"cost": "time"}, False),
        ({}, {"metric": "loss"}, False),
    ],
)
def test_the_ratio_is_tuned_unless_it_is_given_or_free(schedule, select, is_tuned):
    """Methods with clocks for gradients search the ratio last, if the question has a cost other than their clock."""
    task = {"topology": {"kind": "ring", "n": 4}, "problem": PROBLEM, "baselines": ["dadao", "a2cid2", "continuized"]}
    axes = fitted_to_problem(load_study(task | {"schedule": {"horizon": 5, **schedule}, "select": select})).axes
    assert [list(keys)[-1] == "schedule.ratio" for keys in axes.values()] == [is_tuned, is_tuned, False]


@pytest.mark.long
def test_tuned_dadao_finds_a_shorter_unit(tmp_path):
    """In simulated seconds, the search finds a cell that is about as fast as a quarter of the default unit."""
    task = {
        "topology": {"kind": "grid", "rows": 3, "columns": 3},
        "problem": {"kind": "least_squares", "data": {"kind": "dadao_regression"}},
        "cluster": {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1000, "latency": 0.0001}},
        "record": {"every": 10, "metrics": ["distance"]},
        "stop": {"distance": 1e-4},
    }
    by_hand = fedsim.run(
        task, algorithm={"kind": "dadao"}, schedule={"horizon": 600, "unit": 0.025}, folder=tmp_path / "a"
    )
    select = {"to": "distance=1e-4", "cost": "cluster_seconds", "trials": 40, "budget": 30}
    (tuned,) = fedsim.run(task, baselines=["dadao"], select=select, folder=tmp_path / "b").runs
    assert tuned.last("distance") <= 1e-4
    assert tuned.last("cluster_seconds") <= 1.5 * by_hand.last("cluster_seconds")


RECORDS = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "synthetic_classification", "samples": 20, "dim": 3}},
    "schedule": {"horizon": 12},
    "select": {"metric": "loss"},
    "baselines": [],
}
NOISY = {"kind": "decentralized_sgd", "batch": {"size": 1}}
PRIVATE = {"privacy": {"epsilon": 3, "delta": 1e-5}, "topology": {"kind": "server", "n": 4}}
BLACK_BOX = {"topology": {"kind": "server", "n": 3}, "problem": {"kind": "synthetic_quadratic", "dim": 4}}


@pytest.mark.parametrize(
    ("algorithm", "changes", "keys"),
    [
        (NOISY, {}, "eta order eta.decay"),
        (NOISY | {"eta": 0.1}, {}, "order"),
        (NOISY | {"batch": None}, {}, "eta order"),
        (NOISY, {"select": TO_TARGET}, "eta order"),
        (NOISY, {"select": {"metric": "loss", "at": {"bytes": 100}}}, "eta order"),
        (NOISY, {"sweep": {"algorithm.lr": [0.1, 1]}}, "lr order"),
        (NOISY, {"sweep": {"algorithm.lr.decay": ["none"]}}, "eta order eta.decay"),
        ({"kind": "diff2_gd"}, PRIVATE, "eta clip_grad clip_diff restart_period eta.decay"),
        ({"kind": "fzoos", "active": 3}, BLACK_BOX, "optimiser.step local_steps server_active radius"),
        (FZooS(active=0, radius=0.3), BLACK_BOX, "optimiser.step local_steps server_active"),
        ({"kind": "fd_sgd"}, BLACK_BOX, "step estimator.directions estimator.smoothing"),
        ({"kind": "fd_sgd", "estimator": {"kind": "sphere", "directions": 2}}, BLACK_BOX, "step estimator.smoothing"),
        ({"kind": "fedzo", "estimator": {"kind": "exact"}}, BLACK_BOX, "optimiser.step local_steps"),
        ({"kind": "fedzo", "preset": "reference_code"}, BLACK_BOX, "optimiser.step local_steps"),
    ],
)
def test_spaces_have_the_keys_that_matter_unless_they_are_given(algorithm, changes, keys):
    """A step only decays with noise, and for the value at the horizon."""
    (axes,) = load_study(RECORDS | {"algorithm": algorithm} | changes).axes.values()
    assert [key.removeprefix("algorithm.") for key in axes] == keys.split()


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Descent(fedsim.SyncAlgorithm):
    rate: fedsim.StepSize
    sample: fedsim.Sampling | None = None

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x - self.rate * f.gradient(s.x, self.sample, rng)))


@pytest.mark.long
def test_a_custom_class_tries_a_cosine_step(tmp_path):
    """Such a trial equals a run with the listed steps of the formula."""
    study = fedsim.run(RECORDS, algorithm=Descent(0.1, fedsim.Sampling(1)), folder=tmp_path / "a")
    trial = next(run for run in study.tuning.runs if run.facts["cell"]["algorithm.rate.decay"] == "cosine")
    steps = [trial.facts["cell"]["algorithm.rate"] * (1 + math.cos(math.pi * k / 12)) / 2 for k in range(12)]
    task = {key: RECORDS[key] for key in ("topology", "problem", "schedule")}
    algorithm = NOISY | {"eta": steps, "order": "step_first"}
    plain = fedsim.run(task, algorithm=algorithm, seed=trial.seed, data_seed=0, folder=tmp_path / "b")
    assert trial.last("loss") == pytest.approx(plain.last("loss"), rel=1e-12)


def test_the_best_decaying_step_is_confirmed_although_constant_ones_were_luckier():
    """It takes the place of the fourth cell."""
    history = [({"eta": 2.0**k, "eta.decay": "cosine" if k > 5 else "none"}, [k]) for k in range(8)]
    assert [cell["eta"] for cell in finalists(history[0][0], history)] == [1, 64, 2, 4]


@pytest.mark.parametrize("n_seeds", [1, 3])
def test_a_private_study_with_one_tuning_seed_gets_advice(n_seeds):
    """The note comes before the first run."""
    study = load_study(RECORDS | PRIVATE | {"baselines": ["dp_gd"], "select": {"metric": "loss", "seeds": n_seeds}})
    assert any("select.seeds: 3 helps" in note for note in study_notes(study)) == (n_seeds == 1)


@pytest.mark.slow
def test_a_search_makes_its_rounds_fit_into_the_budget(tmp_path):
    """The first cell needs 30 queries for a round, and the cheapest one 6."""
    select = {"metric": "loss", "at": {"queries": 20}, "trials": 2}
    (run,) = fedsim.run(RECORDS | BLACK_BOX | {"baselines": ["fedzo"], "select": select}, folder=tmp_path).runs
    assert run.last("round") == 3
