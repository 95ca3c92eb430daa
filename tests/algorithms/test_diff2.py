"""DIFF2 with a server: its limits without noise, its restarts, and its automatic parameters.

`test_on_graphs.py` has its form for graphs, and `engine/features/test_private.py` its noise and its sensitivity.
"""

import numpy as np
import pytest
import torch
from support.private_cases import (
    BVR,
    CLIPPED,
    GD,
    LOGISTIC,
    NETWORK,
    Silent,
    answer,
    gd,
    played,
    prepared,
    run,
    scenario,
)

import fedsim


@pytest.mark.slow
@pytest.mark.parametrize("section", [{**NETWORK, "l2": 1e-3}, LOGISTIC, {**LOGISTIC, "weights": "samples"}], ids=str)
def test_without_noise_diff2_is_gradient_descent(section):
    """z = 0, C infinite, one stage of 25 rounds: v is the gradient and x is GD's to 1e-11, relative."""
    start = {"start": {"kind": "problem"}} if section["kind"] == "module" else {}
    p = prepared({**GD, "restart_period": 25}, section, rounds=25, **start)
    made = played(p, 25)
    plain = gd(p.problem, 25, 0.25)
    assert float((answer(made) - plain).norm() / plain.norm()) < 1e-11
    before = torch.from_numpy(made.final()["x_before"])
    exact = p.problem.gradient(before.expand(5, -1).contiguous(), np.arange(5)).mean(dim=0)
    v = torch.from_numpy(made.final()["v"])[0] + p.problem.regular_gradient(before[0])
    assert float((v - exact).norm() / exact.norm()) < 1e-11


def test_one_stage_per_round_is_private_gradient_descent_bit_for_bit():
    """DIFF2-GD with T = 1 and DP-GD give the same bits from the same noise."""
    promise = {"epsilon": 2.0}
    one = played(prepared({**CLIPPED, "restart_period": 1}, privacy=promise), 12, seed=3)
    other = played(prepared({"kind": "dp_gd", "eta": 0.25, "clip_grad": 0.5}, privacy=promise), 12, seed=3)
    assert torch.equal(answer(one), answer(other))


def test_one_local_step_is_diff2_gd():
    """BVR-L-SGD with K = 1 gives DIFF2-GD's bits, noise included."""
    promise = {"epsilon": 2.0, "relation": "zero_out"}
    one = played(prepared({**BVR, "local_steps": 1}, privacy=promise), 12, seed=3)
    other = played(prepared(CLIPPED, privacy=promise), 12, seed=3)
    assert torch.equal(answer(one), answer(other))


def test_local_steps_of_one_worker_are_gradient_steps():
    """z = 0, q = 1, one worker, K = 5: a round is five steps of GD, to 1e-11."""
    p = prepared({**GD, "kind": "diff2_bvr_l_sgd", "local_steps": 5, "batch_rate": 1.0}, n=1, rounds=8)
    plain = gd(p.problem, 8, 0.25, steps=5)
    assert float((answer(played(p, 8)) - plain).norm() / plain.norm()) < 1e-11


@pytest.mark.slow
def test_refreshes_come_by_round_index():
    """R = 23, T = 5: refreshes at 0, 5, 10, 15, 20; every difference is taken to the point just before."""
    p = prepared(CLIPPED, privacy={"epsilon": 5.0}, rounds=23)
    heard = []
    made = played(p, 23, taps=[lambda release, seen: heard.append((release.round, release.charge.name))])
    assert [k for k, name in heard if name == "refresh"] == [0, 5, 10, 15, 20]
    assert len(heard) == 23
    assert [entry.release for entry in made.feature("guard").ledger.entries] == [name for _, name in heard]
    assert made.feature("guard").ledger.epsilon() == pytest.approx(5.0, rel=1e-8)


def test_a_point_that_did_not_move_releases_nothing():
    """Rho = 0: the difference is 0, costs nothing, and is no NaN."""

    class Still(Silent):
        """No gradient: without noise the point stays."""

    p = prepared({**GD, "clip_grad": 1.0, "clip_diff": 1.0}, n=3, rounds=9, live=Still(3, 9, 4))
    made = played(p, 9)
    assert not answer(made).any()
    promised = prepared({**CLIPPED}, n=1, rounds=4, live=Still(1, 1, 4), privacy={"epsilon": 1.0})
    assert answer(played(promised, 4)).isfinite().all()


@pytest.mark.parametrize("method", [{"kind": "dp_srm"}, {"kind": "diff2_bvr_l_sgd", "restart_period": 2}])
def test_without_radii_a_point_that_did_not_move_stays(method):
    """An infinite radius per distance, times no distance, is no NaN."""
    made = played(prepared({**method, "eta": 0.1}, n=3, rounds=4, live=Silent(3, 9, 4)), 4)
    assert not answer(made).any()


def test_a_period_beyond_the_horizon_has_one_refresh():
    """T > R: one refresh, R - 1 differences, all of the budget."""
    p = prepared({**CLIPPED, "restart_period": 50}, privacy={"epsilon": 1.0}, rounds=7)
    assert [(kind.name, kind.count) for kind in p.algorithm.plan(p.setting)] == [("refresh", 1), ("difference", 6)]
    assert played(p, 7).feature("guard").ledger.epsilon() == pytest.approx(1.0, rel=1e-8)


def test_observations_on_one_phase_of_a_restart_period_are_warned_of():
    """Every fifth round of restarts every fifth sees fresh gradients alone."""
    for every, warned in ((10, True), (5, True), (7, False)):
        given = scenario({**CLIPPED, "restart_period": 5}, privacy={"epsilon": 2.0}, record={"every": every})
        (facts,) = fedsim.check(given)
        assert any("same phase of a restart period of 5" in note for note in facts["warnings"]) is warned


def test_starts_that_differ_are_averaged_by_the_server(tmp_path):
    """With `start: given` and a row for every worker, there is no common start, so the server starts at their mean."""
    rows = np.arange(150.0).reshape(5, 30) / 100
    for value, expected in ((rows, rows.mean(axis=0)), (np.tile(rows[2], (5, 1)), rows[2])):
        np.save(tmp_path / "x.npy", value)
        start = {"kind": "given", "value": str(tmp_path / "x.npy")}
        p = prepared(CLIPPED, privacy={"epsilon": 1.0}, start=start)
        assert p.setting.common_start == (value is not rows)
        first = p.runner()
        first.start()
        assert first.outputs().numpy() == pytest.approx(np.tile(expected, (5, 1)))


@pytest.mark.slow
def test_auto_follows_the_recommendation(tmp_path):
    """`auto` fills in step, period and split from the promise. Only a shorter, unstable or useless one gets a note."""
    from fedsim.study.check import check

    content = scenario(
        {**CLIPPED, "eta": "auto", "restart_period": "auto", "refresh_share": "auto"},
        {"kind": "shared_curvature"}, {"epsilon": 3.0}, n=10, rounds=400,
    )  # fmt: skip
    (facts,) = check(content)
    constants = {constant["name"]: constant["value"] for constant in facts["constants"]}
    assert constants["T"] == min(200, int(constants["stable period"] / 2)) > 40
    assert constants.keys() >= {"eta", "kappa T", "stable period", "z refresh"}
    assert not any("restart_period" in note for note in facts["warnings"])
    content["algorithm"]["restart_period"] = 7
    (other,) = check(content)
    advised = f"restart_period is 7, but the recommended restart_period is {constants['T']:g}"
    assert any(advised in note for note in other["warnings"])
    content["algorithm"]["restart_period"] = 20
    (single,) = check(content | {"schedule": {"horizon": 20}})
    assert not any("restart_period" in note for note in single["warnings"])
    content["algorithm"]["restart_period"] = "auto"
    (short,) = check(content | {"schedule": {"horizon": 2}})
    (note,) = (note for note in short["warnings"] if "restart_period is 1, so no differences are used" in note)
    assert note.endswith("half of 2 rounds")
    asked = {**CLIPPED, "eta": 1.0, "clip_diff": 1.0, "restart_period": "auto"}
    (small,) = check(scenario(asked, NETWORK, {"epsilon": 3.0}, rounds=200))
    assert any("DIFF2 does not help here" in note for note in small["warnings"])


@pytest.mark.slow
def test_the_random_answer_is_one_of_the_points(tmp_path):
    """`returned: random` answers with the candidate of a uniformly drawn round, the same on every block."""
    p = prepared({**GD, "returned": "random"}, rounds=12)
    plain = played(prepared(GD, rounds=12), 0)
    path = []
    for k in range(1, 13):
        plain.advance(k)
        path.append(answer(plain).clone())
    made = played(p, 12)
    assert any(torch.equal(answer(made), x) for x in path)
    assert any(torch.equal(answer(played(p, 12, 2)), x) for x in path)


@pytest.mark.slow
def test_the_paper_calibration_reports_its_true_epsilon(tmp_path):
    """The closed form asks for more noise than its epsilon: the reported one is what it really spends."""
    result = run(tmp_path, "out", privacy={"epsilon": 3.0, "calibration": "paper"}, rounds=100)
    assert 2.2 < result.facts["privacy"]["epsilon"] < 2.45
    assert result.facts["privacy"]["calibration"] == "paper"
    assert result.facts["privacy"]["budget"] == 3.0
