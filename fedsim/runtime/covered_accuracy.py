"""The noisy accuracy that a protecting run releases at its end.

Its records are held out by position, so a record affects either the model or this number, and their costs do not add
up. That fails for a test file, which may repeat training records, and for a user, who has records in both sets.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from fedsim.api.problem import smooth_part
from fedsim.components.registry import comes_with_fedsim
from fedsim.data.holding import holding_of
from fedsim.problems.build import OnArrays
from fedsim.problems.held_out import HeldOut
from fedsim.runtime.protection import uncovered_steps

if TYPE_CHECKING:
    from fedsim.engine.runner import Runner
    from fedsim.results.facts import RunFacts
    from fedsim.runtime.observing.metrics import Observer
    from fedsim.runtime.prepared import Prepared


def covered_accuracy(p: Prepared, runner: Runner, observer: Observer) -> RunFacts:
    """Return the entry of `run.json` for the final model, if the run can have one. All ranks call this."""
    problem = _classifier_with_split(p)
    if problem is None or uncovered_steps(p):
        return {}
    model = observer.server_or_mean_model(runner.models())[0]
    data = problem.data

    def counts(node: int | None) -> tuple[int, int]:
        n_labelled = len(data.records_for("test", node)[1])
        return problem._right_answers(model, node) if n_labelled else 0, n_labelled

    # With a holding, each node has held out a share of its file.
    of_nodes = data.holding.of_all(map(counts, data.holding.nodes.tolist())) if data.holding else [counts(None)]
    n_right, n_labelled = map(sum, zip(*of_nodes, strict=True))
    n_records = data.tests if data.held_out is None else len(data.held_out)
    hashed = hashlib.sha256(model.numpy(force=True).tobytes()).hexdigest()
    score = runner.feature("guard").release_accuracy(n_right, n_labelled, n_records, hashed)  # type: ignore[attr-defined]
    return {"covered_accuracy": score} if score else {}


def hash_of_split(p: Prepared) -> str:
    """Return a text that only equals that of another run if both hold out the same records, or else an empty one."""
    given = p.scenario.problem_object
    options = given.options(p.scenario.base) if isinstance(given, OnArrays) else p.scenario.components.get("problem")
    source = getattr(options, "data", None)
    if source is None or _classifier_with_split(p) is None:
        return ""
    holding = holding_of(p.problem)
    files = (holding.files, holding.hashes) if holding else sorted(p.scenario.file_hashes().items())
    objects = [one.fingerprint for key, one in p.scenario.in_given.items() if key.startswith("problem")]
    keys = [getattr(source, key, None) for key in ("kind", "file", "header", "held_out", "held_out_seed")]
    return hashlib.sha256(repr([files, objects, keys]).encode()).hexdigest()


def _classifier_with_split(p: Prepared) -> HeldOut | None:
    """Return the problem of a run that protects single records with one class each, and has `data.held_out`."""
    problem = smooth_part(p.problem)
    protects_records = p.scenario.protects and p.scenario.privacy["unit"] == "record"
    if not (protects_records and isinstance(problem, HeldOut) and comes_with_fedsim(problem)):
        return None
    data = problem.data
    has_one_label = problem.tells_classes and data.labels.ndim == 1 and not data.vocabulary
    return problem if has_one_label and "data.held_out" in data.removed else None
