"""Compressed methods: with their defaults nodes stay together, whatever compressor they are given."""

import re

import numpy as np
import pytest
from support.common_problem import N, answers, player
from support.runs import final_result
from support.written_results import conclusion

import fedsim
from fedsim.algorithms.cdproxsgt import BEER, CDProxSGT, ChocoSGD
from fedsim.algorithms.lead import LEAD
from fedsim.api.step_sizes import Step
from fedsim.compression import QSGD, LowPrecision, Natural, RandomK, Sign, TopK, Uniform
from fedsim.problems.analytic.quadratic import Quadratic
from fedsim.runtime.setting import RunSetting
from fedsim.topology.build import build
from fedsim.topology.mixing import build_mixing

UNBIASED = (
    QSGD(levels=4),
    QSGD(levels=8),
    Uniform(levels=2),
    Natural(),
    RandomK(ratio=0.5, unbiased=True),
    RandomK(ratio=0.1, unbiased=True),
)
BIASED = (Sign(), TopK(ratio=0.05), RandomK(ratio=0.1), QSGD(levels=4, scaled=True))


def quadratic(dim: int) -> Quadratic:
    """Return quadratics with curvatures from 0.1 to 1 whose nodes disagree."""
    rng = np.random.default_rng(0)
    return Quadratic(rng.uniform(0.1, 1, (N, dim)), rng.normal(size=(N, dim)))


def spread(algorithm, problem, rounds):
    """Return the nodes' mean squared distance to their mean, a number of the model, after some rounds."""
    made = player(algorithm, problem=problem)
    made.advance(rounds)
    x = answers(made)
    return ((x - x.mean(axis=0)) ** 2).mean()


def methods_with_compressors():
    """Yield all pairs that fit. In the quick tests, the methods with error feedback take the compressors in turn."""
    for who in UNBIASED:
        yield pytest.param(LEAD, who, id=f"lead-{who}")
    for turn, method in enumerate((ChocoSGD, BEER, CDProxSGT)):
        for place, who in enumerate(UNBIASED + BIASED):
            marks = [] if place % 3 == turn else pytest.mark.slow
            yield pytest.param(method, who, id=f"{method.kind}-{who}", marks=marks)


@pytest.mark.parametrize(("method", "compressor"), list(methods_with_compressors()))
def test_no_compressor_tears_nodes_apart(method, compressor):
    """By default the nodes' models stay closer to each other than their minimisers, which are 1 apart."""
    assert spread(method(0.05, compress=compressor), quadratic(250), 100) < 1


@pytest.mark.slow
@pytest.mark.parametrize("dim", [250, 640])
def test_lead_is_exact_with_its_defaults(dim):
    """Nodes agree to many digits, and gamma is 1 as in the paper: norms of blocks keep the noise small."""
    assert spread(LEAD(0.5), quadratic(dim), 150) < 1e-10


def test_lead_warns_of_biased_compressors():
    """It uses the steps of the paper, and a note names compressors and methods that fit."""
    graph = build("ring:12")
    setting = RunSetting(quadratic(20), graph, None, None, build_mixing({}, graph))
    for who in BIASED:
        fitted = LEAD(0.1, compress=who).resolve(setting)
        assert (fitted.gamma, fitted.alpha) == (1.0, 0.5)
        assert LEAD(0.1, compress=who, gamma=0.2).resolve(setting).gamma == 0.2
        assert "needs an unbiased compressor" in " ".join(fitted.notes(setting))
    player(LEAD(0.1, compress=LowPrecision())).advance(1)


@pytest.mark.slow
def test_compressors_that_do_not_fit_are_notes_of_the_result(tmp_path):
    """`check` says it before the run, and the result afterwards: bold steps, and compressors that were scaled."""
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {"kind": "quadratic", "dim": 100},
        "schedule": {"horizon": 2},
    }
    expected = {
        ("lead", "gamma", 1.0): r"algorithm\.gamma: 1 is too large for qsgd with omega = 4, .* take 0\.0",
        ("lead", "alpha", 0.9): r"algorithm\.alpha: 0\.9 is too large for qsgd",
        ("beer", "gamma", 0.5): r"beer: gamma = 0\.5 with a compressor that keeps delta = 0 may diverge",
        ("choco_sgd", "gamma", "auto"): r"choco_sgd: with omega = 5 of qsgd, .* divides its values by 1 \+ omega",
    }
    for place, ((kind, key, value), message) in enumerate(expected.items()):
        method = {"kind": kind, "eta": 0.05, "compress": {"kind": "qsgd", "levels": 2}, key: value}
        checked = fedsim.check({**scenario, "algorithm": method})
        run = fedsim.run({**scenario, "algorithm": method}, folder=tmp_path / str(place))
        for notes in (checked[0]["warnings"], run.facts["notes"]):
            assert [note for note in notes if re.search(message, note)], notes


def test_a_message_with_a_given_gamma_keeps_its_compressor():
    """The other message of `cdproxsgt` shares the compressor, and is scaled because its gamma is `auto`."""
    graph = build("ring:12")
    setting = RunSetting(quadratic(20), graph, None, None, build_mixing({}, graph))
    coarse = RandomK(ratio=0.1, unbiased=True)
    for given, key, other in (("gamma_x", "compress", "compress_y"), ("gamma_y", "compress_y", "compress")):
        fitted = CDProxSGT(0.1, compress=coarse, **{given: 0.2}).resolve(setting)
        assert (getattr(fitted, given), getattr(fitted, key), getattr(fitted, other)) == (
            0.2,
            coarse,
            coarse.contraction(),
        )


def test_lead_gossips_by_the_smallest_step_of_a_schedule():
    """The curvature holds nodes together in proportion to the step: what 0.5 allows would be too much for 0.001."""
    graph = build("ring:12")
    setting = RunSetting(quadratic(640), graph, None, None, build_mixing({}, graph))
    small, large, falling = (
        LEAD(eta, compress=QSGD(levels=4)).scheduled(10, setting).gamma
        for eta in (0.001, 0.5, Step(first=0.5, at=(5,), factor=0.002))
    )
    assert small == falling < large


@pytest.mark.slow
def test_nothing_is_concluded_from_runs_whose_nodes_drift_apart(tmp_path):
    """A note says so although only the mean model was observed, and comparisons count the run as diverged."""
    lead = {"kind": "lead", "eta": 0.1, "compress": {"kind": "qsgd", "levels": 4}}
    scenario = {
        "topology": {"kind": "ring", "n": 8},
        "problem": {"kind": "quadratic", "dim": 640, "shape": "diagonal"},
        "algorithm": {"kind": "nids", "eta": 0.1},
        "schedule": {"horizon": 60},
        "record": {"every": 20, "metrics": ["loss"]},
        "variants": {
            "plain": {},
            "bold": {"algorithm": {**lead, "gamma": 1.0, "alpha": 0.5}},
            "auto": {"algorithm": lead},
        },
    }
    study = final_result(fedsim.run, scenario, folder=tmp_path / "study")
    plain, bold, auto = study.runs
    assert [run.outcome for run in study.runs] == ["finished", "diverged", "finished"]
    assert bold.status == "finished"
    notes = " ".join(bold.facts["notes"])
    assert re.search(r"models have drifted apart: .* from 0 to \S+e\+", notes)
    assert "qsgd with omega = 6.32. Set algorithm.gamma=auto algorithm.alpha=auto" in notes
    assert not [note for run in (plain, auto) for note in run.facts["notes"] if "apart" in note]
    for question in ({"to": "loss=1e9"}, {"at": "round=20"}, {"at": "round=60"}):
        frame = fedsim.compare(study, **question)
        assert frame["diverged"].tolist() == [0, 1, 0]
        assert frame["bytes" if "to" in question else "loss"].isna().tolist() == [False, True, False]
        assert any("bold: the nodes' models drifted apart in 1 of 1 runs" in note for note in frame.attrs["notes"])
    reached = max(float(run.metrics["loss"].iloc[-1]) for run in (plain, auto))
    assert "bold diverged" in conclusion(study, "loss", "bytes", reached)


@pytest.mark.slow
def test_a_run_that_overflows_names_its_compressor(tmp_path):
    """The step may be too large, or the compressor too coarse."""
    method = {"kind": "choco_sgd", "eta": 0.1, "gamma": 1.0, "compress": {"kind": "qsgd", "levels": 1}}
    scenario = {
        "topology": {"kind": "ring", "n": 5},
        "problem": {"kind": "quadratic", "dim": 300, "shape": "diagonal"},
        "algorithm": method,
        "schedule": {"horizon": 400},
        "record": {"every": 400},
    }
    with pytest.raises(
        fedsim.Diverged, match=r"diverges.*compressor may be too coarse: qsgd with omega = 17\.3"
    ) as error:
        fedsim.run(scenario, folder=tmp_path / "run")
    advised = fedsim.run(scenario, overrides=error.value.advice, folder=tmp_path / "advised")
    assert not advised.facts["diverged"]
