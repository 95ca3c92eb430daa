"""Rules of a server against their definitions, at values that are not neutral."""

import numpy as np
import pytest
import torch
from support.kinds import assert_covered

import fedsim
from fedsim.algorithms.robust import Krum, applied
from fedsim.components.factory import build
from fedsim.engine.streams import RoundDraws, Streams

ROBUST_RULES = {
    **{kind: {} for kind in ("median", "geometric_median")},
    **{kind: {"bad": 2} for kind in ("trimmed", "krum", "multi_krum", "bulyan")},
    "clipping": {"radius": 0.5},
    "bucketing": {"then": {"kind": "median"}},
    "nearest_neighbours": {"bad": 2, "then": {"kind": "median"}},
}


def test_every_robust_rule_has_a_case_in_which_it_stays_near_the_honest_clients():
    """Two of 13 clients send numbers near 1,000, which move the plain mean by 150."""
    assert_covered("robust", ROBUST_RULES, "ROBUST_RULES in tests/algorithms/test_server_rules.py")
    centre = torch.tensor([3.0, -2.0], dtype=torch.float64)
    rows = centre + torch.from_numpy(np.random.default_rng(0).uniform(-0.1, 0.1, size=(13, 2)))
    rows[[4, 9]] += 1000
    rng = RoundDraws(Streams(0), np.arange(13), 0)
    for kind, keys in ROBUST_RULES.items():
        rule = build("robust", {"kind": kind, **keys})
        assert (applied(rule, rows, centre + 0.25, rng) - centre).abs().max() < 0.15, kind


def test_krum_selects_the_client_with_the_nearest_neighbours():
    """With 7 clients and 2 Byzantine ones, a score has 3 neighbours."""
    generator = np.random.default_rng(0)
    for rows in generator.normal(size=(30, 7, 2)):
        scores = [sum(sorted(((row - other) ** 2).sum() for other in rows)[1:4]) for row in rows]
        np.testing.assert_array_equal(Krum(2)(torch.from_numpy(rows), None), rows[np.argmin(scores)])


@pytest.mark.parametrize("sampling", [{}, {"participants": 3}], ids=["all clients", "sampled clients"])
def test_fltrust_scales_its_step_by_alpha(sampling, tmp_path):
    """After one round from 0, the model is proportional to it."""
    algorithm = {"kind": "fltrust", "eta": 0.5, **sampling}
    sections = {"topology": {"kind": "server", "n": 5}, "schedule": {"horizon": 1}}
    sections["problem"] = {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "rows"}}
    whole, part = (
        fedsim.run(sections, algorithm={**algorithm, "alpha": alpha}, folder=tmp_path / str(alpha))
        for alpha in (1, 0.3)
    )
    assert whole.model().any()
    np.testing.assert_allclose(part.model(), 0.3 * whole.model(), rtol=1e-12)


def test_fltrust_checks_the_clients_of_a_custom_function(tmp_path):
    """A negative number would otherwise select a client from the end."""
    sections = {"topology": {"kind": "server", "n": 5}, "problem": {"kind": "quadratic", "dim": 2}}
    algorithm = {"kind": "fltrust", "eta": 0.1, "participants": lambda k, n, rng: [-1]}
    with pytest.raises(fedsim.FedsimError, match="client numbers from 0 to 4"):
        fedsim.run(sections, algorithm=algorithm, schedule={"horizon": 1}, folder=tmp_path)


@pytest.mark.slow
def test_diff2_may_return_the_model_of_any_round(tmp_path):
    """Without noise and clipping, its models are those of gradient descent. The seed decides which one is returned."""
    generator = np.random.default_rng(0)
    a, b = generator.normal(size=(8, 2)), generator.normal(size=8)
    np.savez(tmp_path / "records.npz", X=a, y=b)
    x, path = np.zeros(2), []
    for _ in range(3):
        x = x - 0.1 * 2 * a.T @ (a @ x - b) / 8
        path.append(x)

    sections = {"topology": {"kind": "server", "n": 2}, "schedule": {"horizon": 3}}
    sections["problem"] = {"kind": "least_squares", "data": {"kind": "npz", "file": str(tmp_path / "records.npz")}}
    sections["algorithm"] = {"kind": "diff2_gd", "eta": 0.1, "restart_period": 2, "returned": "random"}
    returned_rounds = set()
    for seed in range(8):
        model = np.asarray(fedsim.run(sections, seed=seed, folder=tmp_path / str(seed)).model())
        (place,) = [place for place, point in enumerate(path) if np.allclose(point, model, rtol=1e-10)]
        returned_rounds.add(place + 1)
    assert returned_rounds == {1, 2, 3}


def test_fednova_with_equal_steps_clips_the_same_changes_as_fedavg(tmp_path):
    """A robust rule sees the whole change of a typical client, and not its change per step."""
    sections = {"topology": {"kind": "server", "n": 4}, "schedule": {"horizon": 2}}
    sections["problem"] = {"kind": "quadratic", "dim": 3}
    local = {"local_steps": 3, "optimiser": {"kind": "sgd", "step": 0.02}}
    clipped = {**local, "robust": {"kind": "clipping", "radius": 0.01}}
    fednova, fedavg, unclipped = (
        fedsim.run(sections, algorithm={"kind": kind, **keys}, folder=tmp_path / str(number)).model()
        for number, (kind, keys) in enumerate([("fednova", clipped), ("fedavg", clipped), ("fedavg", local)])
    )
    np.testing.assert_allclose(fednova, fedavg, rtol=1e-10)
    assert not np.allclose(fedavg, unclipped, rtol=0.1)


def test_the_last_group_must_be_large_enough_for_a_robust_rule(tmp_path):
    """Seven nodes in groups of five leave two, of which the trimmed mean would keep none."""
    algorithm = {"kind": "hierarchical_fedavg", "eta": 0.1, "group": 5, "robust": {"kind": "trimmed", "bad": 1}}
    sections = {"topology": {"kind": "complete", "n": 7}, "problem": {"kind": "quadratic", "dim": 2}}
    with pytest.raises(fedsim.InputError, match="the rule needs 3 nodes in every group"):
        fedsim.run(sections, algorithm=algorithm, schedule={"horizon": 1}, folder=tmp_path)
