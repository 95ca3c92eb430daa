"""Every method that takes a schedule survives one, or says before its run that it may not."""

from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import torch
from golden.cases import CASES

import fedsim
from fedsim.algorithms.spaces import step_key, takes_schedule
from fedsim.api.step_sizes import Constant, Cosine, Listed, Step
from fedsim.components import registry
from fedsim.results.migrations import complete_checkpoint, to_4
from fedsim.scenario.learning_rate import value_in
from fedsim.training.stored_states import current_state

N, DIM = 8, 3
rng = np.random.default_rng(0)
A, B = rng.uniform(0.3, 1, (N, DIM)), 3 * rng.normal(size=(N, DIM))
W = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
V = (np.eye(N) + W) / 2
START = rng.normal(size=(N, DIM))
EXACT = {
    "extra": {},
    "exact_diffusion": {},
    "nids": {},
    "led": {"local_steps": 2},
    "proxskip": {"probability": 1.0},
}


def schedules(rounds):
    k = np.arange(rounds)
    return {
        "constant": np.ones(rounds),
        "cosine": (1 + np.cos(np.pi * k / rounds)) / 2,
        "two drops": 0.1 ** ((k >= rounds / 2) + 1.0 * (k >= rounds * 0.75)),
        "early drops": 0.1 ** ((k >= 10) + 1.0 * (k >= rounds / 4)),
        "1/k": 1 / (1 + k / 10),
        "warm-up": np.minimum(1, 0.001 + k / 100),
        "restarts": (1 + np.cos(np.pi * (k % 60) / 60)) / 2,
        "triangle": 0.1 + 0.9 * abs(k % 40 - 20) / 20,
    }


def run(kind, steps, composite=None):
    return fedsim.run(
        topology={"kind": "ring", "n": N},
        problem={"kind": "quadratic", "curvatures": A.tolist(), "centres": B.tolist(), "composite": composite},
        algorithm={"kind": kind, "lr": [*map(float, steps)], **EXACT.get(kind, {})},
        start={"kind": "given", "value": START.tolist()},
        schedule={"horizon": len(steps)},
        record={"every": 20, "metrics": ["distance", "consensus"]},
    )


def models_of_loop(kind, steps):
    """Return the last models of a loop that keeps y, the mean gradient minus the node's own one."""
    x, y, peak = START, np.zeros((N, DIM)), 0.0
    for k, eta in enumerate(steps):
        if eta > peak:
            y, peak = y * peak / eta, eta
        z = x - eta * (A * (x - B) + y)
        if kind == "extra":
            x, gap = z - x + W @ x, (x - W @ x) / 2
        elif kind == "led":
            z = z - eta * (A * (z - B) + y)
            x, gap = W @ z, (z - W @ z) / 2
        else:
            x = z if kind == "nids" and k == 0 else V @ z
            gap = z - x
        y = y + gap / peak
    return x


@pytest.mark.slow
@pytest.mark.parametrize("kind", EXACT)
def test_a_correction_grows_by_the_differences_divided_by_the_peak(kind):
    """The steps rise, fall, are 0, restart, and reach a new peak."""
    steps = [0.01, 0.2, 0.3, 0.1, 0.001, 0, 0.3, 0.2, 0.4, 0.05, 0.1]
    result = run(kind, steps)
    np.testing.assert_allclose([*map(result.model, range(N))], models_of_loop(kind, steps), rtol=0, atol=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name if name == "restarts" else pytest.param(name, marks=pytest.mark.long) for name in schedules(1)]
)
@pytest.mark.parametrize(("kind", "l1"), [*((kind, 0) for kind in EXACT), ("extra", 1), ("nids", 1)])
def test_an_exact_method_stays_exact_under_every_schedule(kind, l1, name):
    """Its nodes never move far apart. It ends as near to the minimiser as gradient descent does, or within 1e-12."""
    steps = 0.4 * schedules(600)[name]
    result = run(kind, steps, {"kind": "l1", "weight": 0.5} if l1 else None)
    of_descent = np.prod(1 - steps[:, None] * A.mean(axis=0), axis=0).max() ** 2 * result.metrics["distance"][0]
    assert result.last("distance") < max(1e-12, 10 * of_descent)
    assert result.metrics["consensus"].max() <= 2 * result.metrics["consensus"][0]


def golden_case_by_kind():
    """Return a small scenario for each method that takes a schedule."""
    cases = {}
    for case in reversed(CASES.values()):
        sections = case[0] if isinstance(case, list) else case
        cls = registry.find("algorithm", sections["algorithm"]["kind"], Path())
        if takes_schedule(cls, step_key(cls) or ""):
            cases[cls.kind] = {name: section for name, section in sections.items() if name != "checkpoint"}
    return cases


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("kind", golden_case_by_kind())
def test_no_schedule_makes_a_method_jump_without_a_word(kind, capsys):
    """The models stay within ten times the size that they have at the start or with constant steps."""
    sections = golden_case_by_kind()[kind] | {"schedule": {"horizon": 16}}
    sections["record"] = {"every": 4, "metrics": ["consensus", "loss"]}
    cls = registry.find("algorithm", kind, Path())
    peak = value_in(sections["algorithm"], step_key(cls)) or 0.02
    largest = {}
    for name, steps in schedules(80).items():
        overrides = {"algorithm.lr": (peak * steps[1::5]).tolist()}
        if issubclass(cls, fedsim.ServerAlgorithm):
            with pytest.raises(fedsim.InputError, match="schedules need rounds"):
                fedsim.run(sections, overrides=overrides)
            continue
        largest[name] = np.inf
        with suppress(fedsim.Diverged):
            largest[name] = fedsim.run(sections, overrides=overrides).metrics[["consensus", "loss"]].abs().max().sum()
        is_announced = "rises steeply" in capsys.readouterr().err
        assert is_announced == (cls._magnifies_rises and name in ("warm-up", "restarts")), name
        assert is_announced or largest[name] < 10 * largest["constant"], name


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lead", "decentlam", "qg_dsgdm"])
def test_a_formula_that_magnifies_a_restart_says_so(kind):
    """A warm-up from a common start is harmless, and gets no note."""
    sections = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 4}}
    for steps, has_note in ([0.01, 0.0009, 0.01, 0.01], True), ([0.0001, 0.01, 0.01, 0.005], False):
        notes = fedsim.run(sections, algorithm={"kind": kind, "lr": steps}).facts["notes"]
        assert any("rises steeply" in note for note in notes) == has_note


@pytest.mark.parametrize("kind", ["lead", "decentlam", "qg_dsgdm", "k_gt"])
def test_a_method_that_divides_by_its_step_refuses_a_zero(kind):
    """The error names the key."""
    with pytest.raises(fedsim.InputError, match=f"algorithm.eta: got a step size of 0, but {kind} divides by it"):
        run(kind, [0, 0.1])


@pytest.mark.parametrize(
    "step",
    [
        Cosine(first=1, warm_up=4, warm_up_from=0.1),
        Cosine(first=1, to=3),
        Constant(first=1, warm_up=30),
        Step(first=1, warm_up=5, warm_up_from=0.5, at=[2, 9]),
        Step(first=1, at=[3, 9], factor=2),
        Listed([1, 3, 2, 4, 0]),
    ],
)
def test_the_peak_is_the_largest_step_so_far(step):
    """This includes rising schedules, and milestones within the warm-up."""
    values = [step.value(k, 12) for k in range(14)]
    assert [*map(step.peaks(12), range(14))] == np.maximum.accumulate(values).tolist()


def train(kind, steps):
    model = torch.nn.Linear(2, 1)
    optimizer = fedsim.Optimizer(model, {"kind": kind, "lr": 0.1})
    for step in steps:
        optimizer.param_groups[0]["lr"] = step
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    return optimizer


@pytest.mark.slow
def test_a_training_loop_keeps_its_peak_and_warns_of_a_restart():
    """The corrections in a state of 0.17.0 belong to its last step size, which becomes its peak."""
    optimizer = train("nids", [0.1, 0.3, 0.2, 0.01])
    state = optimizer.state_dict()["fedsim"]
    assert state["arrays"]["peak"].item() == 0.3
    old = state | {"arrays": {"last step": torch.tensor([0.01])}}
    assert current_state(old, {}, optimizer._groups)["arrays"] == {"peak": torch.tensor([0.01])}

    train("decentlam", [0.001, 0.1, 0.05])
    with pytest.warns(fedsim.FedsimWarning, match="lr: the step size rises steeply, but decentlam divides"):
        train("decentlam", [0.1, 0.01, 0.001, 0.1])


def test_the_corrections_of_an_earlier_checkpoint_become_multiples_of_the_peak():
    """The share is that of the last round. A present checkpoint stays as it is."""
    arrays = {"round": np.array([5, 0]), "state.x": np.ones(1), "state.half": np.full(1, 2.0), "state.y": np.ones(1)}
    converted = to_4.checkpoint(arrays)
    for each in (converted, arrays):
        complete_checkpoint(each, {4: 0.25}.__getitem__)
    assert (converted["state.half"], converted["state.y"], converted.keys()) == (5, 4, arrays.keys())
    assert (arrays["state.half"], arrays["state.y"]) == (2, 1)
