"""What an `EventAlgorithm` gets, and what it is told about the things that it cannot do."""

from dataclasses import dataclass

import pytest
import torch
from support.cases import without_trials
from support.runs import interrupted_run, prepared_run

import fedsim
import fedsim.testing

SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3},
    "schedule": {"horizon": 6},
}
WITH_L1 = {"problem": SCENARIO["problem"] | {"composite": {"kind": "l1", "weight": 1}}}


@dataclass(frozen=True)
class Plain(fedsim.EventAlgorithm):
    variables = ("x",)

    def start(self, x0):
        return {"x": x0}

    def gradient(self, v, g, count):
        return {"x": v["x"] - 0.05 * g}

    def message(self, v):
        return v["x"]

    def gossip(self, v, own, other):
        return {"x": (own + other) / 2}


@dataclass(frozen=True)
class Noisy(Plain):
    def start(self, x0, gradient, rng):
        return {"x": x0 - gradient * rng.uniform(1)}

    def flow(self, v, elapsed, rng):
        return {"x": v["x"] + 0.1 * elapsed.sqrt() * rng.normal(v["x"].shape[1])}

    def point(self, v, rng):
        return v["x"] * rng.uniform(1)

    def gradient(self, v, g, count, rng):
        return {"x": v["x"] - 0.05 * (g + rng.normal(g.shape[1]))}

    def message(self, v, rng):
        return v["x"] + 0.01 * rng.normal(v["x"].shape[1])

    def gossip(self, v, own, other, rng):
        return {"x": v["x"] + rng.uniform(1) * (other - own) / 2}


def changed(**members):
    return type("Mine", (Plain,), members)()


def finished(algorithm, **sections):
    runner = prepared_run(SCENARIO | {"algorithm": algorithm} | sections).runner()
    runner.start()
    runner.advance(6)
    return runner


def test_every_event_and_node_has_its_own_numbers():
    """Only the shared ones repeat, at the two ends of an exchange."""
    own, shared = [], []

    def gradient(self, v, g, count, rng):
        own.append(rng.uniform("named", 1).item())
        return v

    def message(self, v, rng):
        own.append(rng.uniform(1).item())
        return v["x"]

    def gossip(self, v, sent, other, rng):
        own.append(rng.uniform(1).item())
        shared.append(rng.shared().random())
        return v

    runners = [finished(changed(gradient=gradient, message=message, gossip=gossip), seed=seed) for seed in (0, 1)]
    exchanges = sum(runner.counts.communications for runner in runners)
    assert len(set(own)) == sum(runner.counts.gradients for runner in runners) + 4 * exchanges
    assert shared[::2] == shared[1::2]
    assert len(set(shared)) == exchanges > 10


@pytest.mark.long
def test_a_method_with_rng_is_reproducible(tmp_path):
    """It passes the checks, gets no note, and can be resumed."""
    assert not fedsim.testing.check(Noisy()).notes
    whole = fedsim.run(SCENARIO, algorithm=Noisy(), folder=tmp_path / "whole")
    interrupted_run(SCENARIO, algorithm=Noisy(), at=4, folder=tmp_path / "cut", checkpoint={"every": 3})
    assert fedsim.resume(tmp_path / "cut", algorithm=Noisy()).digest == whole.digest
    assert not whole.facts["notes"]


def test_the_note_on_a_global_generator_advises_rng():
    """Such a run cannot be repeated."""
    algorithm = changed(message=lambda self, v: v["x"] + torch.randn_like(v["x"]))
    (facts,) = fedsim.check(SCENARIO, algorithm=algorithm)
    assert any("global generator of torch was used. Use `rng`" in note for note in facts["warnings"])


CLUSTER = {"compute": {"gradient_seconds": 1}, "links": {"upload": 1}}
BEYOND_EVENTS = {
    r"Mine\.start: x has the shape \(4, 2, 3\)": (changed(start=lambda _, x0: {"x": torch.stack([x0, x0], 1)}), {}),
    r"Mine\.gradient: x has the shape \(3,\)": (changed(gradient=lambda _, v, g, count: {"x": g[0]}), {}),
    r"Mine\.message returned shape \(1, 1\)": (changed(message=lambda _, v: v["x"][:, :1]), {}),
    "topology: Plain is an EventAlgorithm": (Plain(), {"topology": {"kind": "ring", "n": 4, "directed": True}}),
    "cluster: Plain is an EventAlgorithm": (Plain(), {"cluster": CLUSTER}),
    "mixing: Plain is asynchronous": (Plain(), {"mixing": {"lazy": True}}),
    "problem.composite: Plain has no proximal step": (Plain(), WITH_L1),
}


@pytest.mark.parametrize("message", BEYOND_EVENTS, ids=range(len(BEYOND_EVENTS)))
def test_errors_name_the_class_that_can_do_it(message):
    """A `MailboxAlgorithm` has any state and messages, directed graphs, clusters, weights and a prox."""
    algorithm, sections = BEYOND_EVENTS[message]
    with pytest.raises(fedsim.FedsimError, match=f"{message}.*MailboxAlgorithm"):
        finished(algorithm, **sections)


@without_trials
def test_an_unused_term_is_an_error_and_an_unused_metric_gets_a_note():
    """The class gets no prox, although it declares one, and its `state_metrics` is never called."""
    algorithm = changed(proximal=True, state_metrics=lambda self, v, f: {})
    with pytest.raises(fedsim.InputError, match="Mine has no proximal step and would ignore the term"):
        fedsim.check(SCENARIO | WITH_L1, algorithm=algorithm)
    (facts,) = fedsim.check(SCENARIO, algorithm=algorithm)
    notes = " ".join(facts["warnings"])
    assert "state_metrics of Mine is not recorded" in notes
