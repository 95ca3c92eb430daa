"""`problem.gradient_noise` against exact formulas, in rounds and in events."""

import copy
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from golden.cases import CASES
from scipy import stats
from support.launching import cli, launch, needs_mpi
from support.runs import final_result, interrupted_run, prepared_run

import fedsim
from fedsim.columns import Counts
from fedsim.components.factory import as_data
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.streams import Streams
from fedsim.errors import InputError, Unsupported
from fedsim.problems.build import build
from fedsim.scenario.load import load_study
from fedsim.study.plan import fitted_to_problem

RING = {"kind": "ring", "n": 4}
SERVER = {"kind": "server", "n": 4}
STUDENT = {"kind": "student", "scale": 0.7, "tail": 1.5}
RIDGE = {"kind": "ridge", "l2": 0.5, "data": {"kind": "synthetic_regression", "samples": 8, "dim": 5}}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def bowl(n, dim):
    return fedsim.Formula(lambda node, x: 1.5 * x @ x, n, {"x": dim}, solution=torch.zeros(dim), vectorised=True)


def bowls(dim, noise):
    """Return `f_i = (3/2) x'x` as a compiled and as a custom problem."""
    built_in = {"kind": "quadratic", "centres": np.zeros((4, dim)).tolist(), "curvatures": [3.0] * 4}
    return [section | {"gradient_noise": noise} for section in (built_in, {"kind": bowl, "dim": dim})]


def oracle_of(section):
    problem = build(as_data(section), 4, 0, Path())
    return BlockOracle(problem, np.arange(4), Streams(5), Counts())


@pytest.mark.parametrize(
    ("noise", "law"),
    [
        (0.7, stats.norm(scale=0.7)),
        (STUDENT, stats.t(1.5, scale=0.7)),
        (STUDENT | {"tail": 1}, stats.cauchy(scale=0.7)),
    ],
    ids=["normal", "student", "cauchy"],
)
def test_the_noise_has_its_distribution_and_is_independent(noise, law):
    """Coordinates, nodes and gradients all get other numbers, also with an odd dimension."""
    f = oracle_of({"kind": bowl, "dim": 4001, "gradient_noise": noise})
    g = np.array([f.gradient(torch.zeros(1, 4001).double()).numpy() for _ in range(3)])
    assert stats.kstest(g.ravel(), law.cdf).pvalue > 0.01
    assert len(np.unique(g)) == g.size
    ranks = stats.rankdata(np.abs(np.vstack([g.reshape(12, -1), np.roll(g[0, 0], 1)])), axis=1)
    assert np.abs(np.corrcoef(ranks) - np.eye(13)).max() < 0.06


def test_two_gradients_of_one_sample_share_their_noise():
    """It cancels in their difference, with or without records, and follows the nodes' weights and masks."""
    section = RIDGE | {"weights": [0, 1, 2, 5]}
    f, exact = oracle_of(section | {"gradient_noise": 2}), oracle_of(section)
    x, y = torch.randn(2, 4, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    for sampling in None, fedsim.Sampling(size=3):
        sample = f.sample(sampling)
        records = sample if sampling else None
        noise_at_x, noise_at_y = (f.gradient(v, sample) - exact.gradient(v, records) for v in (x, y))
        assert noise_at_x.numpy() == pytest.approx(noise_at_y.numpy(), abs=1e-12)
        assert noise_at_x.any(dim=1).tolist() == [False, True, True, True]
        assert torch.equal(f.hessian_product(x, y, sample), exact.hessian_product(x, y, records))
    unweighted = oracle_of(RIDGE | {"gradient_noise": 2}).gradient(x, sample) - oracle_of(RIDGE).gradient(x, sample)
    assert noise_at_x.numpy() == pytest.approx((f.scale * unweighted).numpy(), abs=1e-12)
    with f.own_losses(), exact.own_losses():
        assert (f.gradient(x, sample) - exact.gradient(x, sample))[0].numpy() == pytest.approx(unweighted[0].numpy())
    assert f.gradient(x, rows=np.arange(4) == 2).any(dim=1).tolist() == [False, False, True, False]


def test_a_further_function_has_its_own_noise():
    """One sample gives other numbers for `f.of(name)`."""

    def with_constraint(n):
        return fedsim.Formula(lambda node, x: x @ x, n, {"x": 3}, functions={"constraint": bowl(n, 3)})

    f, x = oracle_of({"kind": with_constraint, "gradient_noise": 1}), torch.zeros(1, 3).double()
    sample = f.sample(None)
    assert len(torch.cat([f.gradient(x, sample), f.of("constraint").gradient(x, sample)]).unique()) == 24


@pytest.mark.slow
@pytest.mark.parametrize("problem", bowls(2000, 0.7), ids=["compiled", "custom"])
@pytest.mark.parametrize("kind", ["allreduce_sgd", "centralised", "local_only"])
def test_the_floor_of_sgd_in_rounds_is_that_of_theory(kind, problem):
    """A step eta on the curvature h leaves the variance `eta sigma^2 / (h (2 - eta h))`, which a mean divides by n."""
    result = fedsim.run(
        topology=SERVER,
        problem=problem,
        algorithm={"kind": kind, "lr": 0.2},
        schedule={"horizon": 40},
        record={"metrics": ["distance", "loss"]},
    )
    variance = 0.2 * 0.7**2 / (3 * (2 - 0.2 * 3)) / (1 if kind == "local_only" else 4)
    assert result.column("distance")[10:].mean() == pytest.approx(2000 * variance, rel=0.02)
    assert result.last("loss") == pytest.approx(1.5 * np.square(result.model()).sum())  # The metrics stay exact.


@pytest.mark.slow
@pytest.mark.parametrize("problem", bowls(2000, 0.7), ids=["compiled", "custom"])
def test_the_floor_of_sgd_in_events_is_that_of_theory(problem):
    """Without any exchange, each node has the variance of SGD."""
    result = fedsim.run(
        topology=RING,
        problem=problem,
        algorithm={"kind": "gossip_sgd", "step": 0.2},
        schedule={"horizon": 40e-6, "node_rates": 1e6},
        record={"metrics": ["distance"], "every": 1e-6},
    )
    assert result.last("communications") == 0
    assert result.column("distance")[15:].mean() == pytest.approx(2000 * 0.2 * 0.49 / (3 * 1.4), rel=0.02)


@pytest.mark.slow
def test_compiled_and_custom_problems_get_the_same_noise_in_events():
    """This includes the gradients of DADAO's start."""
    keys = {"topology": RING, "algorithm": {"kind": "dadao"}, "schedule": {"horizon": 5}}
    first, second = (fedsim.run(problem=problem | {"L": 3, "mu": 3}, **keys) for problem in bowls(3, STUDENT))
    assert first.column("distance") == pytest.approx(second.column("distance"), rel=1e-9)
    assert first.column("distance")[1] > 0
    assert not first.facts["guarantee"]
    assert "no guarantee: gradients are stochastic" in first.facts["notes"]


WITHOUT_NOISE = [
    "randomised_gossip",
    "accelerated_gossip",
    "continuized",
    "msda",
    "admm",
    "relaxed_admm",
    "dane",
    "fzoos",
    "fedzo",
    "fzoos_gossip",
    "fedzo_gossip",
    "fedprox_zo",
    "scaffold_zo",
    "fd_sgd",
    "cbo",
    "zo_rank_sgd",
    "decomfl",
    "own_client",
    "diff2_gd",
    "diff2_bvr_l_sgd",
    "dp_gd",
    "dp_sgd",
    "dp_srm",
    "diff2_gossip",
    "dp_gossip",
    "moe_training",
    "router_replay",
]
METHODS = {name: case[0] if isinstance(case, list) else case for name, case in CASES.items() if "," not in name}
NOISY = {"problem.gradient_noise": 0.01}


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_a_method_gets_the_noise_in_any_block_or_is_refused_before_the_run(name):
    """No method of a comparison silently has exact gradients."""
    case = copy.deepcopy(METHODS[name]) | {"checkpoint": None, "schedule": {"horizon": 3}}
    if name in WITHOUT_NOISE:
        with pytest.raises(InputError, match=f"problem.gradient_noise: {name} would get no noise"):
            prepared_run(case, overrides=NOISY)
        return
    step = {"algorithm.eta": 0.01} if name == "dlm" else {}
    exact, noisy, in_blocks = (
        fedsim.run(case, overrides=step | keys).digest for keys in ({}, NOISY, NOISY | {"engine.block": 1})
    )
    assert exact != noisy == in_blocks


@pytest.mark.slow
@needs_mpi
def test_ranks_and_resumed_runs_keep_the_digest():
    """The noise depends on the seed, the node and the draw only."""
    variants = {
        "events": {"algorithm": {"kind": "dadao"}},
        "rounds": {"algorithm": {"kind": "deepstorm", "eta": 0.02}},
        "epochs": {"topology": SERVER, "algorithm": {"kind": "scaffold", "lr": 0.02, "epochs": 2, "participants": 2}},
    }
    scenario = {"topology": RING, "problem": RIDGE | {"gradient_noise": STUDENT}, "schedule": {"horizon": 6}}
    scenario |= {"record": {"every": 1}, "algorithm": {"kind": "dadao"}}
    Path("s.yaml").write_text(yaml.safe_dump(scenario | {"variants": variants}, sort_keys=False))
    job = launch("mpi", 2, "run", "s.yaml", "--folder", "two", "--no-plot", cwd=Path())
    assert job.returncode == 0, job.stderr
    for run in fedsim.load("two").runs:
        interrupted_run(scenario | variants[run.variant], at=3, folder=run.variant)
        assert fedsim.resume(run.variant).digest == run.digest


@pytest.mark.slow
def test_the_cells_of_a_sweep_get_the_noise_of_single_runs():
    """Cells that are computed together share each sample, and a cell without noise has none."""
    scenario = {"topology": RING, "problem": RIDGE, "algorithm": {"kind": "deepstorm"}, "schedule": {"horizon": 30}}
    study = fedsim.run(scenario, sweep={"problem.gradient_noise": [0, 1], "algorithm.eta": [0.01, 0.02, 0.03]})
    assert len({run.digest for run in study.runs}) == 6
    for run in study.runs[2:5]:
        assert fedsim.run(scenario, overrides=run.facts["cell"]).digest == run.digest


@pytest.mark.long
def test_baselines_leave_out_methods_without_noise_and_may_decay():
    """A search at the horizon also tries falling steps, as it does for minibatches."""
    scenario = {"topology": RING, "problem": RIDGE | {"gradient_noise": 1}, "schedule": {"horizon": 5}}
    study = fitted_to_problem(load_study(scenario | {"baselines": "all", "select": {"metric": "distance"}}))
    assert "would get no noise" in study.baselines["left_out"]["admm"]
    assert "algorithm.eta.decay" in study.axes["decentralized_sgd"]


@dataclass(frozen=True)
class Proximal(fedsim.SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(f.local_prox(s.x, 1.0))


@dataclass
class State:
    x: fedsim.Rows


@pytest.mark.parametrize(
    ("noise", "algorithm", "message"),
    [
        (-1, {"kind": "dgd", "eta": 0.1}, "problem.gradient_noise: input should be greater than or equal to 0"),
        ({"kind": "student", "scale": 1}, {"kind": "dgd", "eta": 0.1}, "problem.gradient_noise: student needs its"),
        ({"scale": 1, "tail": 2}, {"kind": "dgd", "eta": 0.1}, "normal noise has no tail"),
        (STUDENT, {"kind": "centralised", "lr": 0.1}, "only normal noise has in closed form"),
        (1, {"kind": "nids"}, "algorithm.eta: auto .* is for gradients without noise"),
        (1, Proximal(), "would evade the noise, because it solves local problems exactly"),
    ],
)
def test_wrong_noise_is_refused(noise, algorithm, message):
    """The error says what to change."""
    with pytest.raises((InputError, Unsupported), match=message):
        fedsim.run(
            topology=RING, problem=RIDGE | {"gradient_noise": noise}, algorithm=algorithm, schedule={"horizon": 1}
        )


@pytest.mark.slow
def test_the_advice_for_a_failed_run_names_the_noise():
    """It does not blame correct constants."""
    problem = {"kind": "consensus", "dim": 20, "L": 1, "mu": 1, "gradient_noise": 50}
    result = fedsim.run(topology=RING, problem=problem, algorithm={"kind": "dadao"}, schedule={"horizon": 30})
    assert "assume exact gradients" in " ".join(result.facts["notes"])
    assert "advice" not in result.facts


@pytest.mark.slow
def test_noisy_gradients_get_no_certificate():
    """A proof for exact gradients would promise convergence to the optimum."""
    scenario = {"topology": RING, "problem": RIDGE | {"gradient_noise": 1}, "schedule": {"horizon": 5}}
    Path("s.yaml").write_text(yaml.safe_dump(scenario | {"algorithm": {"kind": "nids", "eta": 0.01}}))
    done = cli("certify", "s.yaml", cwd=Path())
    assert done.returncode
    assert "Remove problem.gradient_noise" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("problem", bowls(20, 1.0), ids=["compiled", "custom"])
@pytest.mark.parametrize(("eta", "is_unstable"), [(0.2, False), (0.3, True)])
def test_a_noise_floor_around_the_start_is_no_divergence(problem, eta, is_unstable):
    """From the minimiser, noise spreads the models. Only above the step 2/9 does their spread keep growing."""
    algorithm = {"kind": "decentralized_sgd", "eta": eta, "order": "mix_first"}
    result = final_result(fedsim.run, topology=RING, problem=problem, algorithm=algorithm, schedule={"horizon": 60})
    assert result.facts["diverged"] == is_unstable


@pytest.mark.slow
def test_the_records_of_a_minibatch_of_saga_share_their_noise(tmp_path):
    """Without features, the first step is the noise of one minibatch. With one record, that of the table cancels."""
    models = [
        fedsim.run(
            topology={"kind": "complete", "n": 2},
            problem={"kind": "ridge", "l2": 1, "data": (np.zeros((2, 400)), np.array([0.5, 1.5])), "gradient_noise": 3},
            algorithm={"kind": "dproxsgt", "eta": 1, "batch": {"size": size}, "estimator": {"kind": "saga"}},
            schedule={"horizon": 1},
            folder=tmp_path / str(size),
        ).model()
        for size in (1, 16)
    ]
    assert [np.std(np.asarray(model)) for model in models] == pytest.approx([3 / 2**0.5] * 2, rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize(("eta", "is_stable"), [(0.1, True), (2.1, False)])
def test_a_run_on_its_noise_floor_is_not_called_divergent(eta, is_stable, tmp_path):
    """Its note names the noise, and an unstable step is still found."""
    result = final_result(
        fedsim.run,
        topology={"kind": "complete", "n": 4},
        problem={"kind": "quadratic", "centres": np.full((4, 10), 0.1).tolist(), "gradient_noise": 5},
        algorithm={"kind": "dproxsgt", "eta": eta},
        schedule={"horizon": 100},
        folder=tmp_path,
    )
    notes = " ".join(result.facts["notes"])
    assert ("noise floor" in notes, "diverges" in notes) == (is_stable, not is_stable)
