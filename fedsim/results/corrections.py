"""Lists corrections that changed results, the affected runs of earlier versions, and a note for each.

If your change gives existing scenarios other numbers because the old ones were wrong, add an entry to `CORRECTIONS`:

    Correction(
        "0.2.0",
        lambda scenario, facts: scenario["algorithm"]["kind"] == "lead" and "gamma" not in scenario["algorithm"],
        "gamma and alpha were 1 and 0.5 whatever the compressor, so that LEAD could diverge",
        {"gamma": 1.0, "alpha": 0.5},
    )

fedsim shows the sentence in two places: in the notes of a run that was started by an earlier version and resumed by a
corrected one, and below a comparison that contains such a run.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from fedsim.columns import direction_note
from fedsim.components.parse import read_yaml
from fedsim.results.folder import SCENARIO

if TYPE_CHECKING:
    from pathlib import Path

    from fedsim.results.result import Result

Sections = Mapping[str, Any]
SENT_MODELS = ("scaffold", "feddyn", "fedavg_ft", "ditto", "pfedme", "fedrep", "moon", "ifca", "hierarchical_fedavg")


@dataclass(frozen=True)
class Correction:
    """A correction that gives some runs of earlier versions other numbers.

    Attributes:
        version: the first release that contains it.
        concerns: returns whether a run is affected, from its scenario (the sections of `scenario.yaml`) and the facts
            in its `run.json`. It is only asked about runs of earlier versions. A missing key means False.
        sentence: what was wrong in the earlier version, in the past tense, without a full stop.
        parameters: defaults of the algorithm that the correction changed, with their old values. A run of version
            0.1.0, which did not record its parameters, continues with them. Later versions record all parameters.
    """

    version: str
    concerns: Callable[[Sections, Sections], bool]
    sentence: str
    parameters: Mapping[str, Any] = field(default_factory=dict)


def _has_lead_steps(scenario: Sections, facts: Sections) -> bool:
    """Return whether LEAD now chooses other steps; those of small models with the default compressor are the same."""
    algorithm = scenario["algorithm"]
    defaults = {"gamma", "alpha", "compress"} - algorithm.keys()
    return algorithm["kind"] == "lead" and bool(defaults) and ("compress" in algorithm or facts["problem"]["dim"] > 64)


def _has_coarse_compressor(scenario: Sections, facts: Sections) -> bool:
    """Return whether CHOCO-SGD, BEER or CDProxSGT now scale an unbiased compressor, since its variance is large."""
    algorithm = scenario["algorithm"]
    if algorithm["kind"] not in ("choco_sgd", "beer", "cdproxsgt"):
        return False
    largest = max((c["value"] for c in facts["constants"] if c["name"].startswith("omega")), default=0.0)
    return largest > (0.65 if algorithm["compress"]["kind"] == "random_k" else 1.6)


CORRECTIONS: tuple[Correction, ...] = (
    Correction(
        "0.2.0",
        _has_lead_steps,
        "lead used gamma = 1 and alpha = 0.5 with every compressor, so that the nodes' models could drift apart",
        {"gamma": 1.0, "alpha": 0.5, "compress": {"levels": 8, "block": None}},
    ),
    Correction(
        "0.2.0",
        _has_coarse_compressor,
        "unbiased compressors of large variance were not scaled, so that the nodes' models could drift apart",
        {"gamma": 0.5, "gamma_x": 0.5, "gamma_y": 0.5},
    ),
    Correction(
        "0.2.0",
        # Networks that predict several classes for each record have the size 0 here.
        lambda scenario, facts: facts["problem"]["kind"] == "module" and facts["problem"]["sizes"][1] == 0,
        "labels of -100 lowered the loss of networks on sequences and pixels, and changed their gradients",
    ),
    Correction(
        "0.3.0",
        lambda scenario, facts: bool(direction_note(scenario["keep"]["best"])),
        "keep.best kept the model with the lowest value of a score such as test_f1",
    ),
    Correction(
        "0.3.0",
        lambda scenario, facts: (
            scenario["algorithm"]["kind"] in ("fedasync", "fedbuff") and scenario["checkpoint"]["every"]
        ),
        "an asynchronous server with checkpoint.every could end before its horizon and report success",
    ),
    Correction(
        "0.3.0",
        lambda scenario, facts: scenario["adversary"] and scenario["algorithm"]["robust"]["kind"] == "geometric_median",
        "the geometric median depended on the length of Byzantine messages",
    ),
    Correction(
        "0.3.0",
        lambda scenario, facts: scenario["problem"]["kind"] == "byte_language" and facts["totals"]["queries"],
        "byte_language answered the queries of all clients with the value at the point of the first one",
    ),
    Correction(
        "0.4.0",
        lambda scenario, facts: scenario["adversary"] and scenario["algorithm"]["kind"] in SENT_MODELS,
        "the attack forged whole models instead of their changes, so that it could be far stronger than in fedavg",
    ),
    Correction(
        "0.4.0",
        lambda scenario, facts: (
            scenario["algorithm"]["kind"] in ("fltrust", "heterofl") and scenario["problem"]["weights"] != "uniform"
        ),
        "problem.weights scaled the local steps of the clients",
    ),
    Correction(
        "0.4.0",
        lambda scenario, facts: (
            facts["problem"]["unseen"] and scenario["problem"]["data"]["normalise"] not in ("none", "rows")
        ),
        "the records of unseen clients affected the scaling of the features",
    ),
    Correction(
        "0.4.0",
        lambda scenario, facts: scenario["algorithm"]["kind"] == "cbo",
        "the metrics of cbo referred to the plain mean of the particles, and not to their consensus point",
    ),
)


def corrections_of(folder: Path, facts: Sections) -> list[Correction]:
    """Return the corrections that concern the run in a folder, given the facts in its `run.json`."""
    began = _release(version_of(facts))
    newer = [correction for correction in CORRECTIONS if began < _release(correction.version)]
    if not newer or not (folder / SCENARIO).is_file():
        return []
    scenario, _ = read_yaml(folder / SCENARIO)
    return [correction for correction in newer if _concerns(correction, scenario, facts)]


def version_of(facts: Sections) -> str:
    """Return the version of fedsim that started a run; a resumed one keeps it."""
    return str(facts.get("started_with") or facts.get("versions", {}).get("fedsim", "0.1.0"))


def notes_on_corrections(runs: Iterable[Result]) -> list[str]:
    """Return a note for every correction that concerns some of these runs, with the names of their variants."""
    variants: dict[tuple[str, str], dict[str, None]] = {}
    for run in runs:
        for correction in corrections_of(run.folder, run.facts):
            variants.setdefault((version_of(run.facts), correction.sentence), {})[run.variant] = None
    return [
        f"{', '.join(names)}: computed with fedsim {version}, in which {sentence}; run the scenario again"
        for (version, sentence), names in variants.items()
    ]


def _concerns(correction: Correction, scenario: Sections, facts: Sections) -> bool:
    try:
        return bool(correction.concerns(scenario, facts))
    except (KeyError, TypeError, AttributeError):
        # The scenario lacks a section or key, or an object stood in for it.
        return False


def _release(version: str) -> tuple[int, ...]:
    """Return the numbers of a version; those of a development version are its release's."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:3])
