"""The seed of a private run's reproducible noise.

Noise that is common to two runs cancels in their difference. So the seed depends on all settings and on the content of
the data, but not on the place of a file.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.components import user_code
from fedsim.data.record_lists import RecordLists
from fedsim.data.records import Data
from fedsim.data.sparse_features import is_sparse
from fedsim.runtime.description import description
from fedsim.scenario.scenario import files_of_section, hashes_of_user_modules

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.scenario import Scenario


def sampling_seed(scenario: Scenario) -> int:
    """Return the seed of a private method that runs without noise.

    It ignores the content of objects, which may change before the run is resumed. No ledger records this seed.
    """
    return _first_64_bits(_hash_of_settings(scenario))


def noise_seed(p: Prepared) -> int:
    """Return the seed of a new run. All processes must call this together."""
    hashed = _hash_of_settings(p.scenario)
    for part in _content_of_objects(p):
        if isinstance(part, np.ndarray):
            hashed.update(np.ascontiguousarray(part).data)
        else:
            hashed.update(json.dumps(part, sort_keys=True, default=lambda value: type(value).__name__).encode())
    seed = _first_64_bits(hashed)
    # Each process has its own copy of a script's objects, whose last digits may differ.
    return p.layout.transport.broadcast_object(seed) if p.scenario.objects else seed


def _hash_of_settings(scenario: Scenario) -> Any:
    return hashlib.sha256(f"noise {_with_hashes_for_files(scenario).digest()}".encode())


def _first_64_bits(hashed: Any) -> int:
    return int(hashed.hexdigest()[:16], 16)


def _with_hashes_for_files(scenario: Scenario) -> Scenario:
    """Return a scenario whose sections have the hashes of their files and code in place of their paths."""
    paths = scenario.files()
    sections = {}
    for key, section in scenario.sections.items():
        names = files_of_section(key, section, scenario.components.get(key), scenario.base)
        hashes = {name: user_code.hash_of(paths[name]) for name in names if name in paths}
        sections[key] = _without_paths(section, hashes)
        # This also covers files that a section only implies: graphs by name, and imported modules.
        if content := sorted([*hashes.values(), *hashes_of_user_modules(section, scenario.base).values()]):
            sections[key]["content of files"] = content
    return replace(scenario, sections=sections, sources={}, original_digest=None)


def _without_paths(value: Any, hashes: Mapping[str, str]) -> Any:
    """Replace the names of files and folders by the `hashes` of the files, at any depth and in `file.py:Class`."""
    if isinstance(value, Mapping):
        return {key: _without_paths(inner, hashes) for key, inner in value.items()}
    if isinstance(value, list):
        return [_without_paths(inner, hashes) for inner in value]
    if not isinstance(value, str):
        return value
    file, _, name_in_file = value.rpartition(":")
    if file in hashes:
        return f"{hashes[file]}:{name_in_file}"
    in_folder = [hashed for name, hashed in hashes.items() if Path(value) in Path(name).parents]
    return hashes.get(value) or in_folder or value


def _content_of_objects(p: Prepared) -> Iterator[Any]:
    """Yield the settings and the data of a script's objects, of which the digest only has the names.

    Records that are read on demand only contribute their labels.
    """
    provided = p.scenario.provided
    if provided.algorithm is not None:
        yield description(provided.algorithm)
    if provided.topology is not None:
        graph = p.topology
        yield description([graph.n, graph.edges, graph.arcs, graph.costs, graph.link_speeds, graph.link_latencies])
    if provided.problem is None:
        return
    from fedsim.problems.network import Network

    section = p.scenario.given["problem"]
    if isinstance(section, Mapping):  # Only its data are objects: arrays, or a frame.
        yield {**section, "data": section["data"].fingerprint}
        return
    if isinstance(provided.problem, Network):
        yield description([type(provided.problem), provided.problem._settings()])
    else:
        yield description(provided.problem)
    problem = p.problem
    yield [problem.kind, problem.dim, description(getattr(problem, "l2", None))]
    yield from (problem.shares, problem.records)
    data = getattr(problem, "data", None)
    if isinstance(data, Data):
        features: Any = data.features
        arrays = [features.data, features.indices, features.indptr] if is_sparse(features) else [features]
        yield from (
            array for array in (*arrays, data.labels) if isinstance(array, np.ndarray) and array.dtype != object
        )
        parts = getattr(problem, "parts", ())  # In a custom problem, this may be anything.
        yield parts.records if isinstance(parts, RecordLists) else description(parts)
