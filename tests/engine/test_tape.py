"""Rounds that a tape computes have the results of ordinary rounds."""

import contextlib
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from golden.cases import CASES, LOGISTIC, RING, SERVER
from support.runs import prepared_run

import fedsim
from fedsim import Mix, Rows, StepSize, SyncAlgorithm
from fedsim.compression import Identity
from fedsim.engine.rounds import tape
from fedsim.engine.rounds.stand_ins import NeedsValues, Tape
from fedsim.engine.rounds.tape import TapedRounds, is_built_in
from fedsim.errors import Diverged, InputError
from fedsim.results.frames import read_frames
from fedsim.runtime.play import play
from fedsim.study.pending import read_run_of_study

BASE = {"topology": RING, "problem": LOGISTIC, "schedule": {"horizon": 40}}
CLUSTER = {"compute": {"gradient_seconds": 0.01, "straggler": {"lognormal": 0.5}}, "links": {"upload": 1}}
TAPED = {
    *("opapc", "adom_plus", "dproxsgt", "gradient_tracking", "prox_gt_sa", "deepstorm", "decentralized_sgd", "extra"),
    *("exact_diffusion", "nids", "dgd", "atc", "diging", "led", "proxskip", "k_gt", "dlm", "lt_admm", "decentlam"),
    *("qg_dsgdm", "sgp", "push_diging", "ab", "dfedavg", "extragradient"),
}


def first(spellings):
    return spellings[0] if isinstance(spellings, list) else spellings


def outcome(prepared, folder):
    with contextlib.suppress(Diverged):
        play(prepared, folder)
    run = fedsim.load(folder)
    facts = [run.facts.get(name) for name in ("digest", "error", "totals", "stopped_by", "notes")]
    frames = read_frames(folder)
    return facts, run.metrics.drop(columns="wall_seconds").map(repr).to_dict(), frames and frames.bytes.tolist()


@pytest.fixture
def taped_rounds(tmp_path, monkeypatch):
    """Return a function that asserts equal results with and without tapes, and returns the rounds from tapes."""

    def compare(scenario):
        made = []
        prepared = prepared_run(scenario)
        monkeypatch.setattr(
            "fedsim.engine.rounds.run.TapedRounds", lambda run: made.append(TapedRounds(run)) or made[-1]
        )
        taped = outcome(prepared, tmp_path / "taped")
        if n_taken := sum(one.n_taken for one in made):
            monkeypatch.setattr(tape, "SMALL", 0)
            assert taped == outcome(prepared_run(scenario), tmp_path / "plain")
        return n_taken

    return compare


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, case in CASES.items() if SERVER not in first(case).values()])
def test_no_method_has_other_results_on_a_tape(taped_rounds, name):
    """Bits, counts and frames are equal. A method that uses tapes takes all rounds after the first four from them."""
    case = first(CASES[name])
    algorithm = {key: value for key, value in case["algorithm"].items() if key != "estimator"}
    scenario = {**BASE, "topology": case["topology"], "algorithm": algorithm, "schedule": {"horizon": 24}}
    try:
        runner = prepared_run(scenario).runner()
    except InputError:  # The method needs another kind of problem.
        runner = None
    has_tape = getattr(runner, "_tape", None) is not None
    assert (taped_rounds(scenario) if has_tape else 0) == (20 if name in TAPED else 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "sections"),
    [
        ({"kind": "decentralized_sgd", "batch": {"size": 3}}, {"stop": {"communications": 101}}),
        ({"kind": "gradient_tracking", "batch": {"size": 3, "kind": "epoch"}}, {"start": {"kind": "normal"}}),
        ({"kind": "gradient_tracking", "order": "diging"}, {"cluster": CLUSTER, "stop": {"cluster_seconds": 0.4}}),
        ({"kind": "extra"}, {"stop": {"distance": 0.02}}),
        ({"kind": "exact_diffusion"}, {"checkpoint": {"every": 5}}),
        ({"kind": "dgd"}, {"topology": {"kind": "exponential", "n": 8}, "mixing": {"kind": "one_peer"}}),
        ({"kind": "decentralized_sgd", "eta": {"kind": "cosine", "from": 0.2}}, {}),
    ],
)
def test_the_rules_of_the_loop_hold_for_taped_rounds(taped_rounds, algorithm, sections):
    """Budgets, conditions, clusters, checkpoints, schedules and changing matrices act as on ordinary rounds."""
    assert taped_rounds({**BASE, "algorithm": {"eta": 0.07} | algorithm, **sections}) > 2


@pytest.mark.slow
def test_a_divergence_on_a_tape_is_reported_in_its_own_round(taped_rounds, tmp_path):
    """The message and the counts are those of the first round that is not finite."""
    assert taped_rounds({**BASE, "algorithm": {"kind": "dgd", "eta": 1e25}, "record": {"every": 39}}) > 2
    assert "no longer finite" in fedsim.load(tmp_path / "taped").facts["error"]


@pytest.mark.slow
@pytest.mark.parametrize("error", [NeedsValues, TypeError])
def test_a_run_continues_with_equal_bits_after_a_round_that_cannot_be_recorded(taped_rounds, monkeypatch, error):
    """The half-recorded round leaves no trace in the states, the minibatches or the counts."""
    answer = tape._Recorder.answer

    def answer_early_rounds(recorder, requests):
        if recorder._oracle.rng.step == 17:
            raise error
        return answer(recorder, requests)

    monkeypatch.setattr(tape._Recorder, "answer", answer_early_rounds)
    algorithm = {"kind": "gradient_tracking", "eta": 0.07, "batch": {"size": 3}}
    assert taped_rounds({**BASE, "algorithm": algorithm}) == 17 - 4


@pytest.mark.slow
def test_another_state_ends_the_tapes():
    """If the engine replaces the state, the rounds that were computed ahead are discarded."""
    runner = prepared_run({**BASE, "algorithm": {"kind": "dgd", "eta": 0.07}}).runner()
    runner.start()
    runner.advance(8)
    runner.load(runner.save())
    runner.advance(20)
    assert runner._tape.n_taken == 4


@pytest.mark.slow
def test_a_first_round_with_other_bits_ends_the_tapes(taped_rounds, monkeypatch):
    """If torch should round differently from the interpreter, the run computes its rounds itself."""
    multiply = tape.StandIn.__rmul__
    monkeypatch.setattr(tape.StandIn, "__rmul__", lambda rows, number: multiply(rows, number * (1 + 1e-9)))
    assert taped_rounds({**BASE, "algorithm": {"kind": "dgd", "eta": 0.07}}) == 0


@pytest.mark.slow
def test_a_study_of_real_seconds_uses_no_tape(tmp_path, monkeypatch):
    """All methods are then timed in the same way."""
    monkeypatch.setattr("fedsim.engine.rounds.run.TapedRounds", None)
    select = {"to": "distance=1e-3", "cost": "seconds"}
    fedsim.run(
        {**BASE, "algorithm": {"kind": "extra"}, "sweep": {"algorithm.eta": [0.1]}, "select": select, "seeds": 1},
        folder=tmp_path / "study",
    )
    [run] = fedsim.load(tmp_path / "study").runs
    assert run.status == "finished"
    assert read_run_of_study(run.folder).is_timed


@dataclass
class State:
    x: Rows


@dataclass(frozen=True)
class Custom(SyncAlgorithm):
    eta: StepSize

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(await Mix(s.x - self.eta * f.gradient(s.x)))


@dataclass(frozen=True)
class Scaled(Identity):
    factor: float


def test_the_code_of_users_is_never_taped(taped_rounds):
    """Neither a custom method nor a custom part of a built-in one gets a stand-in."""
    assert taped_rounds({**BASE, "algorithm": Custom(0.1)}) == 0
    built_in = prepared_run({**BASE, "algorithm": {"kind": "choco_sgd", "eta": 0.1, "compress": {"kind": "identity"}}})
    assert is_built_in(built_in.algorithm)
    assert not is_built_in(built_in.algorithm.derived(compress=Scaled(0.5)))


@pytest.mark.parametrize(
    "formula",
    [
        lambda v: 3.0 / v,
        lambda v: torch.add(v, v, alpha=0.3),
        lambda v: v * torch.ones(1, 4),
        lambda v: torch.mul(v, 2.0, out=v.split(4, dim=1)[0]),
        lambda v: v.__iadd__(v),
        lambda v: v == 0,
        lambda v: v.sum(),
        lambda v: getattr(v, "is_cpu", None),
        np.asarray,
        bool,
    ],
)
def test_a_stand_in_refuses_what_it_cannot_do_exactly(formula):
    """Fused operations, other types, changes that a view would see, and questions for values are not recorded."""
    with pytest.raises(NeedsValues):
        formula(Tape(2).rows_of(torch.ones(2, 4, dtype=torch.float64)))
