"""The names of methods in figures, tables for papers and reports.

Tables, sentences and notes find the names in the facts of a result. So a result is relabelled as a whole, in memory.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from fedsim.components import registry
from fedsim.errors import InputError, did_you_mean, few, quoted
from fedsim.results.comparison.grouping import path_titles
from fedsim.results.result import Result, StudyResult, Subset

if TYPE_CHECKING:
    import pandas as pd
    import pyarrow as pa

    from fedsim.results.facts import RunFacts, StudyFacts

Labels = Mapping[str, str] | Sequence[str]

# Any other method is published under the name of its class.
PUBLISHED_NAMES = {
    "gossip_sgd": "Gossip SGD", "asy_sonata": "ASY-SONATA", "swift": "SWIFT", "adom_plus": "ADOM+",
    "randomised_gossip": "Randomised gossip", "accelerated_gossip": "Accelerated gossip",
    "gradient_tracking": "Gradient tracking", "diging": "DIGing", "prox_gt_sa": "ProxGT-SA", "deepstorm": "DEEPSTORM",
    "decentralized_sgd": "D-SGD", "dgd": "DGD", "atc": "ATC", "allreduce_sgd": "All-reduce SGD", "extra": "EXTRA",
    "exact_diffusion": "Exact diffusion", "k_gt": "K-GT", "lt_admm": "LT-ADMM", "qg_dsgdm": "QG-DSGDm",
    "push_diging": "Push-DIGing", "choco_sgd": "CHOCO-SGD", "dual_diffusion": "Dual diffusion",
    "relaxed_admm": "Relaxed ADMM",
    "fedavgm": "FedAvgM", "fedadam": "FedAdam", "scaffold": "SCAFFOLD", "fedavg_ft": "FedAvg-FT", "pfedme": "pFedMe",
    "local_only": "Local training", "centralised": "Centralised training", "own_client": "FedAvg with a custom client",
    "sign_sgd": "signSGD", "hierarchical_fedavg": "Hierarchical FedAvg", "median_sgd": "Median SGD",
    "fzoos_gossip": "FZooS with gossip", "fedzo_gossip": "FedZO with gossip", "fedprox_zo": "FedProx-ZO",
    "scaffold_zo": "SCAFFOLD-ZO", "fd_sgd": "Finite-difference SGD", "zo_rank_sgd": "ZO-RankSGD",
    "diff2_gd": "DIFF2-GD", "diff2_bvr_l_sgd": "DIFF2-BVR-L-SGD", "diff2_gossip": "DIFF2 with gossip",
    "dp_gd": "DP-GD", "dp_sgd": "DP-SGD", "dp_srm": "DP-SRM", "dp_fedavg": "DP-FedAvg", "dp_gossip": "DP gossip",
    "moe_training": "Mixture of experts", "router_replay": "Router replay",
}  # fmt: skip


def published_name(kind: str) -> str:
    """Return the name of a built-in method in the literature. Any other name stays."""
    kind, space, form = kind.partition(" ")  # as in `nids with chebyshev`
    class_name = registry.KINDS["algorithm"].get(kind, "").rpartition(":")[2]
    return PUBLISHED_NAMES.get(kind, class_name or kind) + space + form


def labelled(
    results: Sequence[Result | StudyResult], labels: Labels | None = None, publish: bool = True
) -> list[Result | StudyResult]:
    """Return the results with the user's labels. With `publish`, the methods that fedsim has named get published names.

    Raises:
        InputError: a label is for no method of these results, or two methods of one result would have the same.
    """
    titles = path_titles(result.folder for result in results)
    defaults = [_default_labels(result) for result in results]
    aliases: dict[str, list[tuple[int, str]]] = {}
    for place, (result, default) in enumerate(zip(results, defaults, strict=True)):
        cells = {run.variant: run.variant for run in result.runs if "reported_as" not in run.facts}
        for name, label in (cells | default).items():
            for alias in (name, label, f"{titles[result.folder]}: {name}"):
                aliases.setdefault(alias, []).append((place, name))
    chosen = [default if publish else {name: name for name in default} for default in defaults]
    for alias, label in _checked(labels, aliases).items():
        for place, name in aliases[alias]:
            chosen[place][name] = label

    views = []
    for result, label_by_name in zip(results, chosen, strict=True):
        if repeated := [name for name, label in label_by_name.items() if [*label_by_name.values()].count(label) > 1]:
            raise InputError(f"labels: {few(repeated)} would have the same label. Give them different ones")
        is_changed = any(name != label for name, label in label_by_name.items())
        views.append(_view(result, label_by_name) if is_changed else result)
    return views


def published(result: Result | StudyResult) -> Result | StudyResult:
    """Return a result whose baselines have their published names."""
    return labelled([result])[0] if "baselines" in result.facts else result


def unlabelled(name: str, run: Result) -> str:
    """Return a displayed name of this run's variant as the scenario spells it."""
    while isinstance(run, _Run):
        name = name.replace(_method_of(run), _method_of(run.original), 1)
        run = run.original
    return name


def _method_of(run: Result) -> str:
    """Return the name of a run's variant without its panel and its swept values."""
    return run.facts.get("reported_as", {}).get("method") or run.facts.get("of") or run.variant


def _default_labels(result: Result | StudyResult) -> dict[str, str]:
    baselines = result.facts.get("baselines")
    runs = result.runs or (result.tuning.runs if baselines and result.tuning else [])
    labels = {method: method for method in map(_method_of, runs)}
    if baselines:
        named_by_user = set(baselines["own"]).difference(baselines.get("named_by_kind", ()))
        for run in runs:
            method = _method_of(run)
            if (run.facts.get("of") or run.variant) not in named_by_user and published_name(method) not in labels:
                labels[method] = published_name(method)
    return labels


def _checked(labels: Labels | None, names: Mapping[str, Any]) -> dict[str, str]:
    """Return labels by name. In a text `NAME=LABEL`, both parts may contain further equals signs."""
    pairs: list[Any] = [*labels.items()] if isinstance(labels, Mapping) else []
    if labels is not None and not isinstance(labels, Mapping):
        for text in map(str, labels if isinstance(labels, list | tuple) else [labels]):
            name = max((name for name in names if text.startswith(f"{name}=")), key=len, default=text.partition("=")[0])
            pairs.append((name, text[len(name) + 1 :]))
    for name, label in pairs:
        if name not in names:
            methods = dict.fromkeys(method for places in names.values() for _, method in places)
            hint = did_you_mean(str(name), names)
            raise InputError(f"labels: there is no variant {name!r}{hint}. Use one of {few(methods, 12)}")
        if not isinstance(label, str) or not label.strip():
            raise InputError(f"labels: got {quoted(label)} for {name}. Give a text, as in {name}=Ours")
    return dict(pairs)


def _renamed(name: Any, labels: Mapping[str, str]) -> Any:
    """Return a name such as `extra, n = 8` with the label of its method."""
    methods = [method for method in labels if name == method or str(name).startswith(f"{method}, ")]
    if not methods:
        return name
    method = max(methods, key=len)
    return labels[method] + name.removeprefix(method)


def _view(result: Any, labels: Mapping[str, str]) -> Any:
    if isinstance(result, Subset):
        runs = tuple(_view(run, labels) for run in result.chosen)
        return Subset(result.folder, runs, _view(result.whole, labels), result.tuning and _view(result.tuning, labels))
    if isinstance(result, Result):
        return _Run(result.folder, result, labels)
    return _Study(result.folder, result, labels)


@dataclass(frozen=True)
class _Run(Result):
    """A run under another name. It shares the files that the original has read, and the columns that were added."""

    original: Result
    labels: Mapping[str, str] = field(compare=False)

    @cached_property
    def facts(self) -> RunFacts:
        facts = self.original.facts | {"variant": _renamed(self.original.variant, self.labels)}
        if "of" in facts:
            facts["of"] = _renamed(facts["of"], self.labels)
        if panel := facts.get("reported_as"):
            facts["reported_as"] = panel | {"method": _renamed(panel["method"], self.labels)}
        return facts

    @cached_property
    def metrics(self) -> pd.DataFrame:
        return self.original.metrics

    @cached_property
    def _table(self) -> pa.Table:
        return self.original._table

    @property
    def _columns(self) -> Any:
        return self.original._columns

    @cached_property
    def settings(self) -> dict[str, Any]:
        return self.original.settings


@dataclass(frozen=True)
class _Study(StudyResult):
    """A study whose variants have other names."""

    original: StudyResult
    labels: Mapping[str, str] = field(compare=False)

    @cached_property
    def runs(self) -> list[Result]:
        return [_view(run, self.labels) for run in self.original.runs]

    @cached_property
    def tuning(self) -> StudyResult | None:  # type: ignore[override]
        tuning = self.original.tuning
        return tuning and _view(tuning, self.labels)

    @cached_property
    def facts(self) -> StudyFacts:
        facts = deepcopy(self.original.facts)
        for choice in facts.get("select", {}).get("choices", ()):
            for tuning in (choice, *choice.get("per_seed", ())):
                tuning["variant"] = _renamed(tuning["variant"], self.labels)
        for by_variant in (facts.get("tuned", {}), facts.get("sweep", {}).get("axes", {})):
            entries = {_renamed(name, self.labels): entry for name, entry in by_variant.items()}
            by_variant.clear()
            by_variant |= entries
        for key in ("own", "named_by_kind", "stored"):
            names = facts.get("baselines", {}).get(key, [])
            names[:] = [_renamed(name, self.labels) for name in names]
        return facts
