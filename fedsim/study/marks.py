"""The mark that a call of a job leaves in its folder, and the parts in which a later call differs from it."""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim import __version__
from fedsim.components import user_code
from fedsim.parallel.collectives import connected
from fedsim.privacy.ledger import FILE as LEDGER
from fedsim.results.folder import MARKS, RUN, RunFolder, from_json, to_json, write_whole
from fedsim.results.ownership import saved_scenario
from fedsim.results.result import STUDY, Result, load
from fedsim.results.versions import version_of
from fedsim.runtime.inputs import of_all_ranks
from fedsim.scenario.content import WEIGHTS
from fedsim.scenario.custom_code import plain_keys_in, with_stored_names, without_hashes

if TYPE_CHECKING:
    from fedsim.scenario.load import Study
    from fedsim.scenario.scenario import Scenario
    from fedsim.system.job import Starts

KEPT_SECTIONS = "engine", "checkpoint"  # They do not affect the results, so a restarted run keeps its first ones.


@dataclass(frozen=True)
class Mark:
    """The trace of one call. Its dictionaries have a hash for each part, under the name that messages use.

    Attributes:
        starts: the job's latest start that has made the call.
        created: nanoseconds since 1970 at the first one.
        arguments: hash of the call's arguments, without the content of its files and objects.
        source: for a sweep, the hash of its scenario as written.
        version: that of fedsim. The marks of 0.12.0 lack this field and the next ones.
        settings: the sections, the name and the seeds.
        inputs: the files of data and code, and the records and the graph that the script has passed.
        script: the Python objects, or None if they are unknown, as for another version. They may differ by chance.
        latest_script: the other objects with which a restart has last continued the folder, if any.
        tolerated: the parts that may differ: initial weights, or the objects of a sweep, which then repeats its runs.
    """

    starts: Starts
    created: int
    arguments: str
    source: str
    version: str = ""
    settings: Mapping[str, str] = field(default_factory=dict)
    inputs: Mapping[str, str] = field(default_factory=dict)
    script: Mapping[str, str] | None = None
    tolerated: Mapping[str, str] = field(default_factory=dict)
    latest_script: Mapping[str, str] | None = None

    @classmethod
    def of(cls, study: Study, starts: Starts, arguments: str) -> Mark:
        """Return the mark of a new call. All ranks call this together, since each may have other records."""
        source = _hash_of_source(study.source) if study.is_sweep else ""
        settings: list[tuple[str, Any]] = [("name", study.name)]
        files, evidence, script, tolerated = [], [], [], []
        for run in (*study.tuning, *study.runs):
            settings += [("seeds or variants", [run.seed, run.data_seed, run.variant]), ("problem", run.weights)]
            sections = {name: section for name, section in run.sections.items() if name not in KEPT_SECTIONS}
            files += [*run.resume_fingerprints()["files"].items(), *run.modules.items(), ("app", run.app_code())]
            if study.is_sweep:
                settings += sections.items()
                tolerated += run.hashes_of_objects().items()
                tolerated += [("functions", run.nonce)] if run.nonce else []
                continue
            settings += [(name, without_hashes(_as_text(section))) for name, section in sections.items()]
            settings += plain_keys_in(run.given).items()
            for name, part in run.contents():
                (tolerated if name == WEIGHTS else script).append((name, part.hash))
                evidence += [(name, part.hash)] if part.is_evidence else []
        inputs = _hash_by_name(files) | of_all_ranks(_hash_by_name(evidence), connected())
        objects = of_all_ranks(_hash_by_name(script), connected())
        hashes = _hash_by_name(settings), inputs, objects, _hash_by_name(tolerated)
        return cls(starts, time.time_ns(), arguments, source, __version__, *hashes)

    def file_in(self, root: Path) -> Path:
        return root / MARKS.replace("*", str(self.created))

    def write(self, root: Path) -> None:
        root.mkdir(parents=True, exist_ok=True)
        write_whole(self.file_in(root), json.dumps(asdict(self)))


@dataclass(eq=False)
class Marked:
    """A folder with a mark, in the state in which an earlier start has left it. Each fact is read once."""

    root: Path
    mark: Mark
    is_taken: bool = False

    @cached_property
    def has_begun(self) -> bool:
        RunFolder(self.root).finish_pending()  # The process may have been killed while it wrote the first files.
        return (self.root / RUN).exists() or (self.root / STUDY).exists()

    @cached_property
    def has_ended(self) -> bool:
        runs = load(self.root).runs
        return bool(runs) and all(run.ending.is_final for run in runs)

    @cached_property
    def is_private(self) -> bool:
        return self.has_begun and any(self.root.rglob(LEDGER))

    @property
    def has_own_source(self) -> bool:
        """Whether no other call has replaced the scenario of a sweep."""
        return self.mark.source == _hash_of_source(load(self.root).facts.get("source"))

    def is_free(self) -> bool:
        """Return whether the mark is still as it was read, since another process of the job may have renewed it."""
        self.is_taken = self.mark not in [now.mark for now in read_marks([self.mark.file_in(self.root)])]
        return not self.is_taken


def read_marks(files: Iterable[Path]) -> list[Marked]:
    """Return the marks in these files, by age."""
    marks = []
    for file in sorted(files):
        with suppress(OSError, ValueError, TypeError):  # The file may be that of another user.
            stored = json.loads(file.read_text(encoding="utf-8"))
            known = {member.name: stored[member.name] for member in fields(Mark) if member.name in stored}
            if known.get("version") != __version__:
                known["script"] = None
            marks.append(Marked(file.parent, Mark(**known)))
    return sorted(marks, key=lambda marked: marked.mark.created)


def differing(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Return the names whose values differ."""
    return [name for name in {**before, **now} if before.get(name) != now.get(name)]


def changes_of_runs(root: Path, study: Study) -> list[str]:
    """Return the parts in which the stored runs differ from those of a study without a sweep, apart from objects."""
    results = load(root)
    variants = [run.facts.get("variant") for run in results.runs]
    if "sweep" in results.facts or variants != [run.variant for run in study.runs]:
        return ["seeds or variants"]
    return next(filter(None, map(_changes_of_run, results.runs, study.runs)), [])


def _changes_of_run(stored: Result, run: Scenario) -> list[str]:
    facts = stored.facts
    run = replace(run, sections=with_stored_names(run.sections, stored.settings))
    now = from_json(to_json(run.resume_fingerprints()))
    # Only a run that has started knows these files. Those of other nodes may be on other hosts.
    node_files = {name: hashed for name, hashed in facts.get("node_files", {}).items() if (run.base / name).exists()}
    parts = user_code.changed(facts.get("loaded", {}) | node_files, run.base)
    parts += [name for name, hashed in facts.get("files", {}).items() if now["files"].get(name) != hashed]
    if stored.settings.get("keep") != run.keep:
        parts.append("keep")
    if facts.get("objects") and version_of(facts) != __version__:  # It may lack the code that the objects name.
        now["files"] = facts["files"]
        now["modules"] = {
            name: hashed for name, hashed in now.get("modules", {}).items() if name in facts.get("modules", ())
        } or None
    if parts or all(facts.get(name) == now.get(name) for name in (*now, "cluster", "modules")):
        return parts
    # An earlier version has recorded fewer defaults, which this one adds when it reads the stored scenario.
    saved = None if version_of(facts) == __version__ or facts.get("objects") else saved_scenario(stored)
    if saved and saved.resume_fingerprints() == run.resume_fingerprints():
        return []
    sections = differing(saved.content() if saved else stored.settings, run.content())
    return [name for name in sections if name not in ("name", "claim", *KEPT_SECTIONS)] or ["code"]


def hash_without_objects(value: Any) -> str:
    """Return a hash of plain data, in which each Python object only counts with the name of its class."""
    return hashlib.sha256(repr(_without_objects(value)).encode()).hexdigest()


def _hash_of_source(source: Mapping[str, Any] | None) -> str:
    """Return a hash of the scenario of a sweep as it was written, or an empty text if there is none."""
    return hash_without_objects([source["source"], source["overrides"], source["short"]]) if source else ""


def _hash_by_name(items: Iterable[tuple[str, Any]]) -> dict[str, str]:
    """Return one hash for all values of each name."""
    hashes = defaultdict(hashlib.sha256)
    for name, value in items:
        hashes[name].update(_as_text(value).encode())
    return {name: hashed.hexdigest() for name, hashed in hashes.items()}


def _as_text(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=str)


def _without_objects(value: Any) -> Any:
    if isinstance(value, Mapping):
        return [[str(key), _without_objects(value[key])] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return [_without_objects(inner) for inner in value]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, np.generic):
        return str(value)
    return value if isinstance(value, str | int | float | None) else type(value).__name__
