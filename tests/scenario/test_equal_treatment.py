"""A custom method is treated as a built-in one is, and all methods of a study share one recipe."""

import inspect
import re
import sys
from dataclasses import MISSING, dataclass
from pathlib import Path

import pytest
import torch

import fedsim
from fedsim.algorithms.fzoos import FZooS
from fedsim.algorithms.spaces import keys_of, space_of, step_key
from fedsim.api.search import Scales
from fedsim.components import registry
from fedsim.results.migrations import current_study
from fedsim.results.saved_scenarios import load_again
from fedsim.runtime.build import prepare
from fedsim.runtime.unused_keys import unused_keys
from fedsim.scenario.combinations import needs_server
from fedsim.scenario.load import load_study
from fedsim.scenario.recipe import recipe_for
from fedsim.study.plan import plan_lines
from fedsim.training.methods import unmet_need

RING, SERVER = {"kind": "ring", "n": 4}, {"kind": "server", "n": 4}
RIDGE = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "dim": 3, "samples": 16}}
SCENARIO = {"topology": RING, "problem": RIDGE, "schedule": {"horizon": 20}}
COSINE = {"kind": "cosine", "from": 0.01}
BATCH = {"size": 4, "kind": "epoch"}
MOMENTUM = {"kind": "sgd", "momentum": 0.9}
DSGD = {"kind": "decentralized_sgd", "eta": COSINE, "optimiser": MOMENTUM, "clip": 2.0, "batch": BATCH}
# CI copies one method for each declaration.
COPIED_IN_CI = ("fedavg", "allreduce_sgd", "lead", "clipped_gossip", "admm", "dp_gd", "fedzo", "gossip_sgd", "cbo")
pytestmark = pytest.mark.slow


def found(name, base=Path()):
    return registry.find("algorithm", name, base)


def write_copy(kind, folder):
    """Write the source of a built-in class under other names into a file, and return its name in a scenario."""
    cls = found(kind)
    module = sys.modules[cls.__module__]
    source = re.sub(rf"\b{cls.__name__}\b", "Copied", inspect.getsource(cls))
    source = source.replace(f'kind: ClassVar[str] = "{kind}"', 'kind: ClassVar[str] = "copied"')
    names = [name for name in vars(module) if not name.startswith("__") and re.search(rf"\b{name}\b", source)]
    head = f"from __future__ import annotations\nfrom {module.__name__} import {', '.join(names)}\n"
    (folder / f"copy_of_{kind}.py").write_text(f"{head}\n\n{source}")
    return f"copy_of_{kind}.py:Copied"


def treatment(name, kind, base):
    """Return how fedsim treats the method of this name, which is the built-in `kind` or its copy."""
    cls = found(name, base)
    required = {key: field for key, field in keys_of(cls).items() if field.default is field.default_factory is MISSING}
    section = {key: 2 if "Count" in str(field.type) else 0.5 for key, field in required.items() if key != "optimiser"}
    section = {"kind": name, **section}
    if step := step_key(cls):
        section |= {"optimiser": {"kind": "sgd", "step": 0.01}} if "." in step else {step: 0.01}
    section |= {key: value for key, value in (("batch", BATCH), ("momentum", 0.5)) if key in keys_of(cls)}
    section |= {key: 1.0 for key in keys_of(cls) if key.startswith("clip_")}

    def outcome(**sections):
        try:
            p = prepare(load_study(SCENARIO | {"algorithm": section} | sections, base=base).runs[0], {})
            text = repr([p.scenario.horizon, *unused_keys(p), *p.algorithm.notes(p.setting)])
        except fedsim.FedsimError as error:
            text = str(error)
        return re.sub(rf"\b({re.escape(name)}|Copied|copied|{kind}|{found(kind).__name__})\b", "METHOD", text)

    return {
        "space": [space_of(cls, Scales(directed=directed)) for directed in (False, True)],
        "gives": [recipe_for(found(rival), section, base) for rival in ("decentralized_sgd", "qg_dsgdm", "fedavg")],
        "takes": recipe_for(cls, DSGD, base),
        "loop": unmet_need(cls),
        "server": needs_server(cls, {}),
        "on a graph": outcome(),
        "epochs": outcome(topology=RING if cls.traits else SERVER, schedule={"horizon": "400 epochs"}),
        "chebyshev": outcome(mixing={"chebyshev": 2}),
        "noise": outcome(problem=RIDGE | {"gradient_noise": 0.1}),
    }


@pytest.mark.parametrize(
    "kind",
    [
        kind if kind in COPIED_IN_CI else pytest.param(kind, marks=pytest.mark.long)
        for kind in registry.kinds("algorithm")
    ],
)
def test_a_copy_of_a_class_is_treated_as_the_built_in_method(kind, tmp_path):
    """It has the same search space, recipe, epochs, notes and errors."""
    assert treatment(write_copy(kind, tmp_path), kind, tmp_path) == treatment(kind, kind, tmp_path)


@dataclass
class State:
    x: fedsim.Rows
    moments: fedsim.Rows | None


@dataclass(frozen=True)
class HeavyBall(fedsim.SyncAlgorithm):
    eta: fedsim.StepSize
    momentum: float = 0.9
    clip: float | None = None
    batch: fedsim.Sampling | None = None
    local_steps: int = 1

    async def start(self, x0, f, rng):
        return State(x0, torch.zeros_like(x0))

    async def round(self, s, k, f, rng):
        v = self.momentum * s.moments + f.gradient(s.x, self.batch, rng)
        return State(await fedsim.Mix(s.x - self.eta * v), v)


@dataclass(frozen=True)
class WithRule(fedsim.WithOptimiser, fedsim.SyncAlgorithm):
    eta: fedsim.StepSize

    async def start(self, x0, f, rng):
        return State(x0, self.optimiser.start(x0))

    async def round(self, s, k, f, rng):
        x, moments = self.optimiser(s.x, f.gradient(s.x), s.moments, k, self.eta)
        return State(await fedsim.Mix(x), moments)


def sections_by_variant(study):
    return {run.parent_variant: run.algorithm for run in study.runs}


@pytest.mark.parametrize(
    "method",
    [
        {"kind": HeavyBall, "clip": 2.0},
        {"kind": HeavyBall, "momentum": 0.9, "clip": 2.0},
        HeavyBall(0.1, clip=2.0),
    ],
)
def test_rivals_get_the_momentum_and_the_clipping_of_a_custom_class(method):
    """The momentum may be a default, a key, or the field of an object."""
    baselines = ["decentralized_sgd", "qg_dsgdm", "extra"]
    study = load_study(SCENARIO | {"algorithm": method, "baselines": baselines, "select": {"metric": "loss"}})
    sections = sections_by_variant(study)
    assert (sections["decentralized_sgd"]["optimiser"]["momentum"], sections["decentralized_sgd"]["clip"]) == (0.9, 2)
    assert sections["qg_dsgdm"]["momentum"] == 0.9
    assert {run.variant: run.lacking for run in study.runs}["extra"] == ["clipping", "momentum"]


def test_private_methods_neither_give_nor_take_clipping_or_momentum():
    """These keys belong to their mechanisms. They still share the section `optimiser`."""
    private = {"kind": "dp_srm", "eta": 0.1, "clip_grad": 1.0, "momentum": 0.3}
    assert recipe_for(found("decentralized_sgd"), private, Path()).keys == {"eta": 0.1}
    plain = {"kind": "dfedavg", "eta": 0.1, "momentum": 0.5}
    for kind in ("dp_gd", "diff2_gd", "dp_srm"):
        assert recipe_for(found(kind), plain, Path()).keys == {"eta": 0.1}
    assert recipe_for(found("dp_gd"), DSGD, Path()).keys == {"eta": COSINE, "optimiser": MOMENTUM}


@pytest.mark.parametrize("optimiser", [MOMENTUM, {"kind": "adam"}])
def test_a_custom_method_takes_the_steps_of_the_shared_optimiser(optimiser):
    """With `WithOptimiser`, a copy of decentralised SGD has its numbers, and gets its rule as a new kind."""
    method = {"kind": "decentralized_sgd", "eta": 0.01, "optimiser": optimiser, "order": "step_first"}
    study = fedsim.run(SCENARIO, algorithm=method, variants={"built-in": {}, "copy": {"algorithm.kind": WithRule}})
    built_in, copy = study.runs
    assert copy.last("loss") == pytest.approx(built_in.last("loss"), rel=1e-13)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"algorithm.kind": "fedprox"}, {"participants": 2, "epochs": 2, "clip_grad": 3, "optimiser.step": 0.02}),
        ({"algorithm.kind": "fedprox", "algorithm.local_steps": 3}, {"epochs": None, "local_steps": 3}),
        ({"algorithm.kind": "fedprox", "algorithm.optimiser.momentum": 0.5}, {"optimiser.step": 0.02}),
        ({"algorithm.kind": "decentralized_sgd", "algorithm.optimiser": MOMENTUM}, {"eta": 0.02, "clip": 3}),
        ({"algorithm.kind": "fltrust", "algorithm.optimiser": MOMENTUM | {"step": 1}}, {"eta": None}),
    ],
)
def test_a_new_kind_keeps_the_recipe_unless_it_sets_a_part(changes, expected):
    """This includes a constant step, the clipping and the common keys."""
    method = {"kind": "fedavg", "lr": 0.02, "participants": 2, "epochs": 2, "clip_grad": 3.0, "batch": BATCH}
    (run,) = load_study(SCENARIO | {"algorithm": method, "variants": {"new": changes}}).runs
    assert {key: fedsim.scenario.learning_rate.value_in(run.algorithm, key) for key in expected} == expected


def test_a_new_kind_tunes_the_step_that_it_has_inherited():
    """A step or peak of its own stays fixed, and so does that of a variant which only repeats the kind."""
    variants = {
        "inherits": {"algorithm.kind": "extra"},
        "own": {"algorithm.kind": "extra", "algorithm.lr": 0.1},
        "same": {"algorithm.kind": "decentralized_sgd"},
    }
    for step, key in (0.01, "algorithm.eta"), (COSINE, "algorithm.lr"):
        sections = {"algorithm": {"kind": "decentralized_sgd", "eta": step}, "variants": variants}
        axes = load_study(SCENARIO | sections | {"baselines": ["nids"], "select": {"metric": "loss"}}).axes
        assert [name for name in axes if key in axes[name]] == ["inherits", "nids"]


def test_the_plan_has_each_recipe_and_the_answer_the_missing_parts():
    """The common keys count as parts, too."""
    method = {"kind": HeavyBall, "eta": COSINE, "batch": BATCH, "local_steps": 2}
    sections = SCENARIO | {"algorithm": method, "baselines": ["dfedavg", "extra"]}
    lines = [text for _, text in plan_lines(load_study(sections | {"select": {"metric": "loss"}}))]
    assert "HeavyBall: cosine schedule, momentum 0.9, batch 4, local_steps 2" in lines
    assert "dfedavg: cosine schedule or constant step, momentum 0.9, batch 4, local_steps 2" in lines
    assert "extra: cosine schedule or constant step, batch 4" in lines
    answer = fedsim.answer(fedsim.run(sections, select={"metric": "loss", "trials": 1}))
    assert "Some methods cannot take the whole recipe: extra ran without momentum and local_steps." in answer.notes


def test_a_tuned_rival_drops_a_schedule_that_slows_it_down():
    """With few trials, or on request, it spends all of them on the schedule."""
    method = {"kind": "dgd", "lr": {"kind": "inverse", "from": 0.1, "power": 1}}
    sections = SCENARIO | {"algorithm": method, "baselines": ["extra", "lead"], "schedule": {"horizon": 60}}

    def with_choice(trials, **others):
        axes = load_study(sections | {"select": {"metric": "distance", "trials": trials}} | others).axes
        return [name for name in axes if len(axes[name].get("algorithm.lr.decay", ())) > 1]

    assert (with_choice(15), with_choice(16), with_choice(32)) == ([], ["extra"], ["extra", "lead"])
    assert not with_choice(32, sweep={"algorithm.lr.decay": ["inherited"]})
    study = fedsim.run(sections, baselines=["extra"], select={"metric": "distance", "trials": 16})
    assert study.runs[-1].settings["algorithm"]["eta"]["kind"] == "constant"


def test_a_preset_leaves_the_axes_of_a_subclass_alone():
    """Only the axes that it has inherited move to the preset's values."""

    class Wide(FZooS):
        @classmethod
        def search_space(cls, scales):
            return super().search_space(scales) | {"radius": fedsim.Around(0.5)}

    space = Wide._space_for_few_queries(space_of(Wide, Scales()), has_own_optimiser=False)
    assert (space["radius"], space["active"], next(iter(space))) == (fedsim.Around(0.5), [0, 2], "optimiser.step.from")


def test_a_stored_study_keeps_its_recipe(tmp_path):
    """In format 3, rivals got no custom momentum or clipping and kept the schedule, and a new kind kept its peak."""
    method = {"kind": HeavyBall, "eta": COSINE, "momentum": 0.9, "clip": 2.0}
    content = SCENARIO | {"name": "old", "algorithm": method, "variants": {"new": {"algorithm.kind": "dproxsgt"}}}
    content |= {"baselines": ["decentralized_sgd"], "select": {"metric": "loss"}}
    source = {"source": content, "overrides": {}, "short": False, "base": str(tmp_path)}
    study = load_again(current_study({"format": 3, "source": source}, tmp_path, list)["source"])
    assert {name: [*axes] for name, axes in study.axes.items()} == {
        "new": ["algorithm.order"],
        "decentralized_sgd": ["algorithm.lr", "algorithm.order"],
    }
    methods = [run.make_algorithm() for run in study.runs]
    assert {(each.clip, each.optimiser.momentum) for each in methods} == {(None, 0)}


@pytest.mark.parametrize("step", ["{}", '{"lr": Around(0.1)}', "super().search_space(scales)"])
def test_a_declared_space_tunes_the_step_like_those_of_the_rivals(step, tmp_path):
    """The step gets its axis and its decay, whether the space leaves it out, calls it `lr`, or extends FedAvg's."""
    (tmp_path / "mine.py").write_text(
        f"""
from dataclasses import dataclass
from fedsim import Around
from fedsim.algorithms.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    beta: float = 0.1

    @classmethod
    def search_space(cls, scales):
        return {step} | {{"beta": Around(0.1)}}
"""
    )
    algorithm = {"kind": "mine.py:Mine", "local_steps": 2, "batch": BATCH}
    tuned = {"topology": SERVER, "algorithm": algorithm, "baselines": ["fedavg"], "select": {"metric": "loss"}}
    axes = load_study(SCENARIO | tuned, base=tmp_path).axes
    assert {*axes["Mine"]} == {*axes["fedavg"], "algorithm.beta"}
    assert axes["Mine"]["algorithm.optimiser.step.decay"] == axes["fedavg"]["algorithm.optimiser.step.decay"]
