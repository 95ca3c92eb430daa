"""The seed of a private run's reproducible noise.

Noise that is common to two runs cancels in their difference. So the seed depends on all settings and on the content of
the data, but not on the place of a file.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.components import user_code
from fedsim.data.holding import holding_of
from fedsim.data.node_files import without_patterns
from fedsim.runtime.inputs import as_bytes, contents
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
    for _, content in contents(p, for_noise=True):
        hashed.update(as_bytes(content))
    if holding := holding_of(p.problem):
        hashed.update(as_bytes([*holding.hashes.values()]))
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
        settings = without_patterns(section, scenario.base) if key == "problem" else section
        sections[key] = _without_paths(settings, hashes)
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
