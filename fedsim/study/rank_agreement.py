"""Lets the processes of a job agree: on the scenario before they exchange any other message, and on the folders."""

from __future__ import annotations

import json
import platform
import reprlib
from collections.abc import Callable, Iterator, Sequence
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim import __version__
from fedsim.errors import RunError
from fedsim.parallel.collectives import compute_on_root, connected, set_timeout
from fedsim.results.inputs import differing, in_words, kind_of
from fedsim.scenario.fingerprint import content

if TYPE_CHECKING:
    from fedsim.parallel.transport import Transport
    from fedsim.scenario.scenario import Scenario

PACKAGES = ("numpy", "torch", "numba")
_LIKELY_CAUSE = (
    "Each process runs the script itself. Give random generators a seed, and sort sets of nodes or edges, whose order"
    " differs between processes"
)


def on_root[T](compute: Callable[[], T]) -> T:
    """Call `compute` on rank 0 only, and return its result, which must be plain data, on every rank.

    All ranks must call this. It is for work on folders, which may be on a disk that only rank 0 can see.
    """
    # `compute_on_root` only sends dictionaries, so the value is wrapped in one.
    return compute_on_root(lambda: {"value": compute()}, connected())["value"]


def refuse_disagreement(runs: Sequence[Scenario], transport: Transport) -> None:
    """Compare the versions, the scenarios, their graphs, and the data and code files that they name, of all processes.

    Raises:
        RunError: they differ. The message names the first rank that differs from rank 0, its host, and the difference.
    """
    if transport.size == 1:
        return
    # This is the first step that reads data files, so the scenario's timeout applies from here on.
    if runs:
        set_timeout(max(run.engine["timeout"] for run in runs), is_strict=all(run.sets_timeout for run in runs))
    descriptions = _gather_as_json(_description_of_rank(runs), transport)
    of_root = descriptions[0]
    for rank, of_rank in enumerate(descriptions):
        is_same_host = of_rank["host"] == of_root["host"]
        place = f"rank {rank}" if is_same_host else f"rank {rank} ({of_rank['host']})"
        for part in differing(of_root["files"], of_rank["files"]) or of_root["files"].keys() ^ of_rank["files"].keys():
            _refuse_other_file(part, of_root, of_rank, place)
        for part, _, _ in _differences(of_root["graphs"], of_rank["graphs"]):
            raise RunError(f"ranks disagree: the topology has {part} on {place} than on rank 0. {_LIKELY_CAUSE}")
        _check_same_settings(of_root["same"], of_rank["same"], place)


def _gather_as_json(own: dict[str, Any], transport: Transport) -> list[dict[str, Any]]:
    """Send this rank's description to all ranks as JSON, and return the descriptions of all ranks in their order."""
    message = json.dumps(own, default=str)
    messages = transport.all_gather(np.frombuffer(message.encode(), np.uint8))
    return [json.loads(encoded.tobytes()) for encoded in messages]


def _description_of_rank(runs: Sequence[Scenario]) -> dict[str, Any]:
    """Return this process's host, the hashes of its files and graphs, and the settings that must be the `same`."""
    settings = {
        "versions": {"fedsim": __version__, **{name: version(name) for name in PACKAGES}},
        "runs": {run.folder: _compared_settings(run) for run in runs},
    }
    return {
        "host": platform.node(),
        "files": {
            part: hashed for run in runs for part, hashed in run.inputs().items() if kind_of(part) in ("file", "app")
        },
        "node_files": sorted({name for run in runs for name in run.files().keys() - run.named_files}),
        "graphs": _hashes_of_graphs(runs),
        "same": settings,
    }


def _hashes_of_graphs(runs: Sequence[Scenario]) -> dict[str, str]:
    """Return hashes of the graphs that are Python objects, each under the words for a difference in it."""
    graphs = [run.provided.topology for run in runs if run.provided.topology is not None]
    parts = {
        "other nodes, or another order of them,": [(graph.n, graph.labels) for graph in graphs],
        "other edges": [(graph.edges, graph.arcs) for graph in graphs],
        "another order of its nodes": [graph.order for graph in graphs],
        "other costs or links": [
            (graph.costs, graph.link_speeds, graph.link_latencies, graph.sites) for graph in graphs
        ],
    }
    return {words: content(part).hash for words, part in parts.items()}


def _compared_settings(run: Scenario) -> dict[str, Any]:
    """Return the settings of a run on which all ranks must agree."""
    settings = run.content()
    settings["name"] = ""  # The study's name does not affect the results, so it may differ.
    settings["objects"] = list(run.objects)  # A run compares the content of its problem and method at its start.
    return settings


def _refuse_other_file(part: str, of_root: dict[str, Any], of_rank: dict[str, Any], place: str) -> None:
    how = "has another content" if part in of_root["files"].keys() & of_rank["files"].keys() else "is missing"
    advice = "Every host needs the same file"
    if in_words([part]) in (*of_root["node_files"], *of_rank["node_files"]):
        advice = "A sweep or tuning needs the files of all nodes on every host. Copy them, or compare `variants`"
    raise RunError(
        f"ranks disagree: {in_words([part])} {how} on {place if part in of_root['files'] else 'rank 0'}. {advice}"
    )


def _check_same_settings(of_root: dict[str, Any], of_other: dict[str, Any], place: str) -> None:
    """Raise an error for the first setting that differs between rank 0 and the rank that `place` names."""
    difference = next(_differences(of_root, of_other), None)
    if difference is None:
        return
    key, root_value, other_value = difference
    # Such a list has a value for each node or edge, as weights and rates do, and may be very long.
    if isinstance(root_value, list):
        values = f"{reprlib.repr(root_value)} on rank 0 and {reprlib.repr(other_value)} on {place}"
        raise RunError(f"ranks disagree: {key} is {values}. {_LIKELY_CAUSE}")
    raise RunError(f"ranks disagree: {key} is {root_value!r} on rank 0 and {other_value!r} on {place}")


def _differences(a: Any, b: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield (dotted key, value in a, value in b) for every difference."""
    if isinstance(a, dict) and isinstance(b, dict):
        for key in dict.fromkeys([*a, *b]):
            yield from _differences(a.get(key), b.get(key), f"{path}.{key}" if path else key)
    elif a != b:
        yield path, a, b
