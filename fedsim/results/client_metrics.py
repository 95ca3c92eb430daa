"""The final metrics of each client on its own held-out records: a file with one array for each column."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.data.record_lists import RecordLists
from fedsim.errors import InputError
from fedsim.files import whole
from fedsim.results.folder import CLIENTS

if TYPE_CHECKING:
    import pandas as pd
    from numpy.typing import NDArray


HELD_OUT_PREFIX = "held out "  # prefix of the arrays with the numbers of the clients' records, which are no columns


def write_clients(folder: Path, columns: Mapping[str, NDArray[Any]], data: Any = None) -> None:
    """Write the clients' final metrics, and which records each client has held out.

    Args:
        folder: the folder of the run.
        columns: the arrays to store by name, each with one value per client.
        data: the run's records, if it has any. Its `own_tests` and `own_validation` list each client's held-out
            records. The file gets their indices in the original data set, before any records were removed. If
            each node has its own file, these are indices in that file (`HeldLists.rows`).
    """
    arrays = dict(columns)
    for split, attribute_name in (("test", "own_tests"), ("validation", "own_validation")):
        if len(getattr(data, attribute_name, ())):
            # The lists of all clients are concatenated. Client i has the entries from `ends[i]` to `ends[i + 1]`.
            lists = getattr(data, attribute_name)
            records_of_clients = RecordLists.of(getattr(lists, "rows", lists))
            arrays[f"{HELD_OUT_PREFIX}{split}"] = _original_indices(records_of_clients.records, data.places)
            arrays[f"{HELD_OUT_PREFIX}{split} ends"] = records_of_clients.ends
    with whole(folder / CLIENTS) as file:
        np.savez_compressed(file, **arrays)  # type: ignore[arg-type]


def _original_indices(new_indices: NDArray[np.int64], new_by_old: NDArray[np.int64] | None) -> NDArray[np.int64]:
    """Return the indices that records had before some were removed from the data set.

    `new_by_old` has the new index of each original record, or -1 for a removed one. It is None if the records were not
    renumbered.
    """
    if new_by_old is None:
        return new_indices
    # Invert the map by sorting the old indices by their new ones. The numbers are for `new_by_old = [1, -1, 0]`.
    kept_old_indices = np.flatnonzero(new_by_old >= 0)  # [0, 2]
    their_new_indices = new_by_old[kept_old_indices]  # [1, 0]
    old_by_new = kept_old_indices[np.argsort(their_new_indices)]  # [2, 0]
    return old_by_new[new_indices]


def held_out_arrays(folder: Path) -> dict[str, NDArray[np.int64]]:
    """Return the stored arrays with the numbers of the clients' held-out records, which a run may lack."""
    if not (folder / CLIENTS).exists():
        return {}
    with np.load(folder / CLIENTS, allow_pickle=False) as saved:
        return {name: saved[name] for name in saved.files if name.startswith(HELD_OUT_PREFIX)}


def read_held_out(folder: Path, node: int, split: str) -> NDArray[np.int64]:
    """Return the numbers of the `test` or `validation` records of a node.

    Raises:
        InputError: the run has no such records or node.
    """
    key = f"{HELD_OUT_PREFIX}{split}"
    arrays = held_out_arrays(folder)
    if key not in arrays:
        raise InputError(
            f"{folder}: the run has stored no {split} records of its clients. Use test or validation, set held_out or "
            "validation in problem.partition, and run the scenario to its end"
        )
    # The records of all nodes are concatenated. Node i has the entries from `ends[i]` to `ends[i + 1]`.
    ends = arrays[f"{key} ends"]
    n_nodes = len(ends) - 1
    if not isinstance(node, int | np.integer) or not 0 <= node < n_nodes:
        raise InputError(f"node {node!r}: the run has nodes 0 to {n_nodes - 1}")
    return np.sort(arrays[key][ends[node] : ends[node + 1]])


def read_clients(folder: Path, facts: Mapping[str, Any]) -> pd.DataFrame:
    """Return a run's final metrics by client, with the number of its records for training and for tests.

    Args:
        folder: the folder of the run.
        facts: the contents of its `run.json`.

    Raises:
        InputError: the run has no metrics of single clients.
    """
    file = folder / CLIENTS
    import pandas as pd

    if not file.exists():
        raise InputError(
            f"{folder}: there are no metrics of single clients. They need records that each client keeps for tests:"
            " set problem.partition.held_out to 0.2, and run the scenario to its end"
        )
    with np.load(file, allow_pickle=False) as saved:
        frame = pd.DataFrame({name: saved[name] for name in saved.files if not name.startswith(HELD_OUT_PREFIX)})
    names = facts.get("problem", {}).get("partition", {}).get("names")
    has_names = bool(names) and len(names) == len(frame)
    frame.index = pd.Index(names if has_names else range(len(frame)), name="client")
    return frame
