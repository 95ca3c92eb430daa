"""Compares the records that the ranks of a job read on demand, which no checksum covers."""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch

from fedsim.data.batches import Unloaded
from fedsim.scenario.fingerprint import fingerprint
from fedsim.system.generators import seeded
from fedsim.system.shared_state import SharedState

if TYPE_CHECKING:
    from fedsim.data.records import Data
    from fedsim.parallel.transport import Transport

Verdict = Literal["equal", "different", "unknown"]
Checksums = dict[tuple[Any, ...], int]  # by the keys that lead to a part of the records, such as their labels

POSITIONS = 64  # of each set. Those of a smaller one repeat, so that its random parts show as well.
DEEPEST_PART = 4


def compare_read_records(data: Data, transport: Transport) -> Verdict:
    """Compare the same positions on all ranks, which call this together. The Datasets keep their state.

    A part of the records only counts if a second reading repeats it on every rank, since an augmentation may have its
    own generator. Equal labels do not prove equal records, so any other part makes the verdict "unknown" at best.
    """
    sets = [one.features for one in (data, *data.common_sets.values()) if isinstance(one.features, Unloaded)]
    if not sets:
        return "equal"
    state = SharedState(own={}, functions=(), datasets=[dataset for records in sets for dataset in records.datasets])
    verdict = _verdict(sets, transport)
    if verdict == "different":  # A rare augmentation may have hit the same record in both readings.
        verdict = _verdict(sets, transport)
    state.restore()
    return verdict


def _verdict(sets: Sequence[Unloaded], transport: Transport) -> Verdict:
    try:
        own = _checksums(sets), _checksums(sets)
    except Exception:  # A host may lack the files of records that it never needs. The run reports any other fault.
        own = {}, {}
    readings = transport.gather_objects(own)
    parts = {part for pair in readings for reading in pair for part in reading}
    repeating = [part for part in parts if all(part in one and one[part] == two.get(part) for one, two in readings)]
    if any(len({first[part] for first, _ in readings}) > 1 for part in repeating):
        return "different"
    return "equal" if parts and len(repeating) == len(parts) else "unknown"


def _checksums(sets: Sequence[Unloaded]) -> Checksums:
    checksums: Checksums = {}
    with seeded(0):
        for number, records in enumerate(sets):
            # Regular positions could miss all records of one class.
            positions = np.random.default_rng(0).choice(len(records), min(len(records), POSITIONS), replace=False)
            for position in np.resize(positions, (POSITIONS, 1)):
                for part, value in _parts(records.fetch(position), (number,)):
                    checksums[part] = zlib.crc32(fingerprint(value).encode(), checksums.get(part, 0))
    return checksums


def _parts(value: Any, keys: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield the parts of a batch with one record, each with the keys that lead to it."""
    items = None
    if isinstance(value, str | PurePath):  # Each host may have its own place for the files.
        value = os.path.basename(value) if os.path.isabs(value) else str(value)
    elif hasattr(value, "__array_interface__"):  # An image also knows its file.
        value = np.asarray(value)
    elif isinstance(value, Mapping):
        items = value.items()
    # The batch and its record may be lists. A deeper one is a single part, such as the tokens of a text.
    elif isinstance(value, tuple) or (isinstance(value, list) and len(keys) <= 2):
        items = enumerate(value)
    elif hasattr(value, "__dict__") and not isinstance(value, torch.Tensor):
        items = vars(value).items()

    if items is None or len(keys) > DEEPEST_PART:
        yield keys, value
        return
    for key, inner in items:
        yield from _parts(inner, (*keys, str(key)))
