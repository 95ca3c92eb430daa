"""The final metrics of each client on its own held-out records: a file with one array for each column."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.errors import InputError
from fedsim.files import whole
from fedsim.results.folder import CLIENTS

if TYPE_CHECKING:
    import pandas as pd
    from numpy.typing import NDArray


def write_clients(folder: Path, arrays: Mapping[str, NDArray[Any]]) -> None:
    """Write the final metrics of each client: one array `[n]` for each column."""
    with whole(folder / CLIENTS) as file:
        np.savez_compressed(file, **arrays)  # type: ignore[arg-type]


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
        frame = pd.DataFrame({name: saved[name] for name in saved.files})
    names = facts.get("problem", {}).get("partition", {}).get("names")
    frame.index = pd.Index(names if names and len(names) == len(frame) else range(len(frame)), name="client")
    return frame
