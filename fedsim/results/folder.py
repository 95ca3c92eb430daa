"""The folder with the results of a run. Every file is written under a temporary name and then renamed."""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
import sys
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.components.trust import is_distrusting
from fedsim.errors import InputError, shell_word
from fedsim.files import REPLIES, patiently, sha256_of, temporary, whole
from fedsim.results import growing_arrays
from fedsim.results.recorder import read_metrics, rows_hash_of
from fedsim.system.memory import without_garbage_collection

if TYPE_CHECKING:
    import numpy as np
    import pyarrow as pa

    from fedsim.scenario.scenario import Scenario

RUN = "run.json"
SCENARIO = "scenario.yaml"
CHECKPOINT = "checkpoint"
MANIFEST = "manifest.json"
# Version 0.1.0 numbered checkpoints by the rows of metrics before them, later ones number them consecutively.
STATE = re.compile(r"state-(\d{8,})\.npz")
NON_FINITE_TEXTS = ("inf", "-inf", "nan")
# The mean model, the models of all nodes, the best mean model, the shared untrained tensors, and points in user units.
MODELS = ("model.npz", "nodes.npy", "best.npy", "frozen.npz", "points.npz")
CLIENTS = "clients.npz"  # final metrics of each client on its own held-out records
FRAMES = "frames.npz"  # errors of nodes and traffic of edges
KEYS_OF_NAMES = ("name", "variant", "folder", "claim", "names", "classes", "header")
WRITTEN = (  # what runs and studies write into their folder
    *(RUN, SCENARIO, CHECKPOINT, *MODELS, "study.json", "ledger.jsonl", "metrics.arrows", "metrics.parquet"),
    *("queries.parquet", "activity.npz", REPLIES, CLIENTS, FRAMES, "trace", "plots"),
)


class RunFolder:
    """Writes `scenario.yaml`, `run.json` and `checkpoint/`. If the run is killed, all files are still complete."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # `load_checkpoint` stores here the facts of the checkpoint that it has loaded, which is known to be intact.
        # `save_checkpoint` then keeps that one as its backup, since a newer one on disk may be damaged.
        self._resumed_from: dict[str, Any] | None = None
        path.mkdir(parents=True, exist_ok=True)

    def write_scenario(self, text: str) -> None:
        """Write the resolved scenario."""
        write_whole(self.path / SCENARIO, text)

    def write_pending(self, scenario: Scenario, **facts: Any) -> None:
        """Write `scenario.yaml` and `run.json` of a run that has not started, so that it can be read and resumed.

        Such a pending run has the status "waiting". The scenario is written first, but keeps a temporary name until
        `run.json` exists. If the process is killed just before the renaming, the temporary file is therefore complete,
        and `finish_pending` renames it.
        """
        # `whole` opens a file under a temporary name, and gives it the final name when the block ends.
        with whole(self.path / SCENARIO) as file:
            # 1. Write the scenario to the temporary file, and force it to disk.
            file.write(scenario.to_yaml().encode())
            file.flush()
            os.fsync(file.fileno())
            # 2. Write `run.json`. Leaving the block is step 3, which renames the temporary file to `scenario.yaml`.
            self.write_run({"status": "waiting", **scenario.identity(), **scenario.resume_fingerprints(), **facts})

    def finish_pending(self) -> None:
        """Complete the files of `write_pending` if its process was killed before it finished."""
        scenario_file = self.path / SCENARIO
        temporary_file = temporary(scenario_file)
        # `run.json` is written after the temporary file, so its existence shows that the latter is complete.
        if temporary_file.exists() and (self.path / RUN).exists() and not scenario_file.exists():
            os.replace(temporary_file, scenario_file)

    def write_run(self, facts: dict[str, Any]) -> None:
        """Write `run.json`: status, versions, machine, seed, digest, constants, totals."""
        write_facts(self.path / RUN, facts)

    def read_run(self) -> dict[str, Any]:
        """Return the contents of `run.json`.

        Raises:
            InputError: the folder does not contain a run.
        """
        file = self.path / RUN
        if not file.exists():
            raise InputError(f"{self.path}: there is no {RUN} in this folder. Give the folder of a run")
        return read_facts(file, ("status",))

    def save_checkpoint(self, arrays: dict[str, np.ndarray], facts: dict[str, Any]) -> None:
        """Write a new checkpoint, and keep the previous one.

        The arrays are written first. The checkpoint only becomes valid when the manifest, which lists the checkpoints,
        is replaced in one atomic step.
        """
        root = self.path / CHECKPOINT
        root.mkdir(exist_ok=True)
        newest_first = self.checkpoints()
        number = _unused_number(root, newest_first)
        # At most one old checkpoint is kept: the one that the run was just resumed from, or else the newest.
        previous = self._resumed_from or next(iter(newest_first), None)
        # Arrays that only grow are appended to the files of the previous checkpoint, which its entry "grown" lists.
        appendable_files = previous.get("grown", {}) if previous else {}
        file_names_and_hashes = _write_arrays(root, number, arrays, appendable_files)
        entries = _manifest_entries({**facts, **file_names_and_hashes}, previous)
        self.write_manifest(entries)
        self._resumed_from = None
        # Only now that the new manifest is written can the files that it does not name be removed.
        _remove_unreferenced_files(root, entries)

    def write_manifest(self, checkpoints: Sequence[Mapping[str, Any]]) -> None:
        """Write the facts of the valid checkpoints, which are given with the newest first."""
        # The manifest is the entry of the newest checkpoint, with a list of the older ones under "before".
        manifest = {**checkpoints[0], "before": checkpoints[1:]}
        text = json.dumps(_non_finite_as_text(manifest), allow_nan=False)
        write_whole(self.path / CHECKPOINT / MANIFEST, text + "\n")

    def remove_checkpoints(self) -> None:
        """Remove all checkpoints, the manifest first."""
        root = self.path / CHECKPOINT
        # The manifest may not exist. If it does, it is listed twice.
        for file in (root / MANIFEST, *root.glob("*")):
            _remove_if_present(file)
        if root.exists():
            root.rmdir()

    def load_checkpoint(self, inputs: Mapping[str, str]) -> tuple[dict[str, np.ndarray], dict[str, Any]] | None:
        """Return the arrays and facts of the last intact checkpoint, or None. Print a warning if the newest is damaged.

        A checkpoint only counts as intact if the metrics that were recorded before it are intact, too.

        Args:
            inputs: hashes of the inputs of the run, which must equal those in the checkpoint.

        Raises:
            InputError: there are checkpoints, but all of them are damaged or belong to other inputs.
        """
        damages = []  # a message for each checkpoint that was skipped
        metrics = read_metrics(self.path)
        for facts in self.checkpoints():
            state_file = self.path / CHECKPOINT / facts["file"]
            _refuse_other_inputs(state_file, facts, inputs)
            try:
                if not _are_earlier_metrics_intact(metrics, facts):
                    damages.append(f"{self.path}: its metrics are damaged (within the first {facts['rows']} rows)")
                    continue
                arrays = _read_arrays(state_file, facts)
            except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile, zlib.error) as error:
                reason = error.strerror if isinstance(error, OSError) and error.strerror else error
                damages.append(f"{state_file} is damaged ({reason})")
                continue
            if damages:
                print(f"fedsim: {damages[0]}: resuming from the previous checkpoint", file=sys.stderr)
            self._resumed_from = facts
            return arrays, facts
        if damages:
            raise InputError(f"{'; '.join(damages)}. Remove {self.path / CHECKPOINT} to start the run again")
        return None

    def checkpoints(self) -> list[dict[str, Any]]:
        """Return the facts of each checkpoint, the newest first.

        Raises:
            InputError: the manifest is damaged.
        """
        manifest = self.path / CHECKPOINT / MANIFEST
        if not manifest.exists():
            return []
        try:
            # The manifest is the entry of the newest checkpoint, with a list of the older ones under "before".
            newest = json.loads(manifest.read_text(encoding="utf-8"))
            older = newest.pop("before", [])
            entries = [newest, *older]
            if all(map(_is_valid_entry, entries)):
                return entries
        except (ValueError, KeyError, TypeError, AttributeError):
            pass  # A file that cannot be parsed gets the same error as an invalid entry.
        raise InputError(f"{manifest} is damaged. Remove {manifest.parent} to start the run again")


def _remove_if_present(file: Path) -> None:
    """Remove a file if it exists. Retry if another program has it open."""
    patiently(lambda: file.unlink(missing_ok=True))


def _manifest_entries(newest: dict[str, Any], previous: Mapping[str, Any] | None) -> list[dict[str, Any]]:
    """Return the descriptions of the checkpoints that a manifest lists, the newest first."""
    if previous is None:
        return [newest]
    # "parameters" are the algorithm's settings. They are equal in both checkpoints, and can be large if they have a
    # value for each client. So only the newest entry keeps them.
    return [newest, {name: fact for name, fact in previous.items() if name != "parameters"}]


def _unused_number(root: Path, checkpoints: Sequence[Mapping[str, Any]]) -> int:
    """Return a number above those of all checkpoints, whose files must stay valid until the next one is complete."""
    used_names = [checkpoint["file"] for checkpoint in checkpoints]
    used_names += [file.name for file in root.glob("state-*")]
    used_numbers = [int(match[1]) for name in used_names if (match := STATE.match(name))]
    return 1 + max(used_numbers, default=0)


def _write_arrays(
    root: Path, number: int, arrays: dict[str, np.ndarray], appendable_files: growing_arrays.Facts
) -> dict[str, Any]:
    """Write the arrays of checkpoint `number`, and return the names and hashes of their files for the manifest.

    Arrays that only grow are appended to their own files, which `appendable_files` describes. All others go into one
    new state file.
    """
    import numpy as np

    growing = {name: array for name, array in arrays.items() if name in growing_arrays.NAMES}
    others = {name: array for name, array in arrays.items() if name not in growing}
    files_of_growing = growing_arrays.save(root, number, growing, appendable_files)
    state_file = root / f"state-{number:08d}.npz"
    with whole(state_file) as file:
        np.savez(file, **others)  # type: ignore[arg-type]
        file.flush()
        os.fsync(file.fileno())
        sha256 = sha256_of(Path(file.name))
    return {"file": state_file.name, "sha256": sha256, "grown": files_of_growing}


def _are_earlier_metrics_intact(metrics: pa.Table, facts: Mapping[str, Any]) -> bool:
    """Return whether the rows of metrics before a checkpoint still have the hash that its `facts` have noted."""
    n_earlier_rows = facts["rows"]
    noted_hash = facts["metrics"]
    return rows_hash_of(metrics.slice(0, n_earlier_rows).to_pylist()) == noted_hash


def _read_arrays(state_file: Path, facts: Mapping[str, Any]) -> dict[str, np.ndarray]:
    """Return all arrays of a checkpoint. Raise a ValueError if a file lacks the hash that `facts` has."""
    import numpy as np

    if sha256_of(state_file) != facts["sha256"]:
        raise ValueError("it is not what was written")
    with np.load(state_file, allow_pickle=False) as file:
        arrays = {name: file[name] for name in file.files}
    return arrays | growing_arrays.load(state_file.parent, facts.get("grown", {}))


def _remove_unreferenced_files(root: Path, checkpoints: Sequence[Mapping[str, Any]]) -> None:
    """Remove the array files in `root` that none of these checkpoints refers to.

    A checkpoint has one state file. Its entry "grown" lists further files, for arrays that only grow. `patiently`
    retries if another program has a file open.
    """
    needed = [checkpoint["file"] for checkpoint in checkpoints]
    for file in root.glob("state-*"):
        if file.name not in needed:
            patiently(file.unlink)
    growing_arrays.remove_others(root, [checkpoint.get("grown", {}) for checkpoint in checkpoints])


def _refuse_other_inputs(state_file: Path, facts: Mapping[str, Any], inputs: Mapping[str, str]) -> None:
    """Raise an InputError if the `facts` of a checkpoint have other hashes than the `inputs` of the run."""
    changed = [name for name, value in inputs.items() if facts.get(name) != value]
    if changed:
        raise InputError(
            f"{state_file}: it belongs to a run with other {' and '.join(changed)}, so the result "
            f"would differ from an uninterrupted run. Remove {state_file.parent} to start the run again"
        )


def _is_valid_entry(facts: Mapping[str, Any]) -> bool:
    """Return whether an entry of the manifest is plausible. A missing key or a wrong type may also raise an error."""
    has_hashes = {"sha256", "metrics"} <= facts.keys()  # those of the state file and of the rows of metrics
    return has_hashes and facts["wall_seconds"] >= 0 and bool(STATE.fullmatch(facts["file"])) and facts["rows"] >= 0


def continuation(root: Path) -> str:
    """Return the command that resumes an unfinished run or study, or an empty text if the folder contains neither."""
    command = f"`fedsim resume {shell_word(root)}`"
    if (root / "study.json").exists():
        return f"{command} continues its unfinished runs"
    if (root / CHECKPOINT / MANIFEST).exists():
        return f"{command} continues from its last checkpoint"
    if (root / REPLIES).exists():
        return f"{command} continues it with the replies that the clients have already sent"
    if not (root / RUN).exists():
        return ""
    return f"{command} starts it again, since no checkpoint was saved"


def to_json(facts: Any, indent: str = "") -> str:
    """Return standard JSON. The numbers inf, -inf and nan become texts, as do paths.

    Every key has its own line. A list of plain values is on one line, since it may have 100,000 entries.
    """
    inner_indent = f"{indent}  "
    if isinstance(facts, dict) and facts:
        lines = [
            f"{inner_indent}{json.dumps(str(key))}: {to_json(value, inner_indent)}" for key, value in facts.items()
        ]
        return "{\n" + ",\n".join(lines) + f"\n{indent}}}"
    if isinstance(facts, list | tuple) and _contains_dictionary(facts):
        lines = [inner_indent + to_json(value, inner_indent) for value in facts]
        return "[\n" + ",\n".join(lines) + f"\n{indent}]"
    try:
        return json.dumps(facts, allow_nan=False, default=str, check_circular=False)
    except ValueError:  # It contains inf, -inf or nan.
        return json.dumps(_non_finite_as_text(facts), allow_nan=False, default=str)


def _contains_dictionary(values: Sequence[Any]) -> bool:
    # Testing only the distinct types is fast for long lists.
    return any(issubclass(kind, dict) for kind in set(map(type, values)))


def from_json(text: str) -> Any:
    """Read the output of `to_json`. Texts such as `inf` become numbers again, except in names."""

    def restore_numbers(entries: dict[str, Any]) -> dict[str, Any]:
        return {key: _non_finite_from_text(key, value) for key, value in entries.items()}

    return json.loads(text, object_hook=restore_numbers)


def _non_finite_as_text(value: Any) -> Any:
    """Return a copy in which inf, -inf and nan are texts, since standard JSON lacks these numbers."""
    if isinstance(value, dict):
        return {key: _non_finite_as_text(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_non_finite_as_text(inner) for inner in value]
    if isinstance(value, float) and not math.isfinite(value):
        return str(float(value))
    return value


def _non_finite_from_text(key: str, value: Any) -> Any:
    """Turn the texts "inf", "-inf" and "nan" in a JSON value back into numbers.

    They stay texts under keys that hold names, since a variant, a client or a class may be called "nan".
    """
    if isinstance(value, list):
        return [_non_finite_from_text(key, inner) for inner in value]
    if isinstance(value, str) and value in NON_FINITE_TEXTS and key not in KEYS_OF_NAMES:
        return float(value)
    return value


def write_facts(file: Path, facts: Mapping[str, Any]) -> None:
    """Write `run.json` or `study.json`, with the folder's inode to recognise a copy, and a hash to recognise damage."""
    # A folder is trusted to run code if its inode equals the recorded one.
    if is_distrusting():
        # fedsim is working on an untrusted copy. Neither it nor the folders made from its scenarios may become trusted.
        inode = None
    else:
        inode = file.parent.stat().st_ino
    without_old_hash = {name: fact for name, fact in facts.items() if name != "sha256"}
    write_whole(file, _with_own_hash(to_json(without_old_hash | {"inode": inode})))


def _with_own_hash(text: str) -> str:
    """Add a last entry "sha256" to the text of a JSON object from `to_json`. It is the hash of the other entries."""
    sha256 = _hash_of_entries(text)
    return text.removesuffix("\n}") + _ending_with(sha256)


def _without_own_hash(text: str, sha256: str) -> str:
    """Remove the last entry, which `_with_own_hash` has added to the text of a JSON object."""
    return text.removesuffix(_ending_with(sha256)) + "\n}"


def _ending_with(sha256: str) -> str:
    """Return the last entry and the closing brace of a file with this hash."""
    return f',\n  "sha256": "{sha256}"\n}}\n'


def _hash_of_entries(text: str) -> str:
    """Return `_hash(json.dumps(json.loads(text)))` for a text of `to_json`, without the time for parsing it."""
    return _hash(_on_one_line(text))


def _on_one_line(text: str) -> str:
    """Return a text of `to_json` on one line, as `json.dumps` would write it: `{"a": 1, "b": 2}`."""
    # JSON escapes the line breaks in strings, so all line breaks and indents belong to the layout.
    unindented_lines = (line.lstrip(" ") for line in text.split("\n"))
    # `json.dumps` puts a blank after the comma between two entries.
    return "".join(line + " " if line.endswith(",") else line for line in unindented_lines)


def read_facts(file: Path, needed: Sequence[str]) -> dict[str, Any]:
    """Read a file of `write_facts`.

    Raises:
        InputError: the file is damaged, or lacks one of the `needed` keys.
    """
    try:
        return _parse_facts(file.read_text(encoding="utf-8"), needed)
    except (ValueError, AttributeError, TypeError) as error:
        raise InputError(f"{file} is damaged ({error}). Restore it, or run the scenario again") from None


def _parse_facts(text: str, needed: Sequence[str]) -> dict[str, Any]:
    """Return the facts in a JSON text. Raise a ValueError if a `needed` key is missing or the hash is wrong."""
    with without_garbage_collection():
        facts = json.loads(text)
    stored_hash = facts.pop("sha256", None)  # It is missing in files that were written manually.
    for name in needed:
        if name not in facts:
            raise ValueError(f"it has no {name}")
    if stored_hash is not None and not _has_hash(text, facts, stored_hash):
        raise ValueError("it is not what was written")
    # Few files contain texts such as "inf" that stand for numbers. A search is faster than a check of each value.
    may_have_non_finite = any(f'"{word}"' in text for word in NON_FINITE_TEXTS)
    if not may_have_non_finite:
        return facts
    # Parse the facts again with `from_json`, which turns these texts into numbers.
    return from_json(json.dumps(facts))


def _has_hash(text: str, facts: dict[str, Any], sha256: str) -> bool:
    """Return whether `sha256`, the last entry of a JSON file, is the hash of `json.dumps(facts)`.

    `text` is the content of the file, and `facts` are its other entries.
    """
    # This shortcut computes the same hash from the text. It only works if the file still has fedsim's layout.
    if _hash_of_entries(_without_own_hash(text, sha256)) == sha256:
        return True
    # Another program may have changed only the layout.
    return _hash(json.dumps(facts)) == sha256


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def write_whole(path: Path, text: str) -> None:
    """Write a text file atomically: a reader sees either the old or the new content."""
    with whole(path) as file:
        file.write(text.encode())
        file.flush()
        os.fsync(file.fileno())
