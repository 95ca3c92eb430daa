"""Tables of devices, with the speed and the link of each device."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.cluster.files import table
from fedsim.errors import InputError, did_you_mean
from fedsim.formats.text import whole_names
from fedsim.topology.topology import as_number

if TYPE_CHECKING:
    from fedsim.engine.streams import Streams
    from fedsim.topology.topology import Topology

COLUMNS = ("sample_ms", "upload_kbps", "download_kbps", "latency_ms")


def devices(file: Path, topology: Topology, streams: Streams) -> dict[str, NDArray[np.float64] | None]:
    """Return the columns of a table of devices, with one number per node, or None for a missing column.

    With a column `node` (numbers, or the names of nodes or clients), every node has its own line. Without it, fedsim
    samples a line for each node.

    Raises:
        InputError: the file cannot be read, or a node is missing.
    """
    rows = table(file, "cluster.devices", ("sample_ms", "upload_kbps"))
    columns: list[str] = []
    if rows:
        _line_number, first_row = rows[0]
        columns = list(first_row)
    _check_columns(file, columns)
    if "node" in columns:
        row_of_node = _rows_of_nodes(file, rows, topology)
    else:
        # Every node draws one random line, once for the whole run.
        drawn = streams.integers("device", np.arange(topology.n), step=0, count=1, high=len(rows))
        row_of_node = drawn[:, 0].tolist()
    return {name: _column(file, name, rows, row_of_node) if name in columns else None for name in COLUMNS}


def _check_columns(file: Path, columns: list[str]) -> None:
    """Raise an error if a table of devices has an unknown column, or lacks a necessary one."""
    unknown = [name for name in columns if name not in ("node", *COLUMNS)]
    if not unknown and {"sample_ms", "upload_kbps"} <= set(columns):
        return
    hint = f"unknown column {unknown[0]!r}{did_you_mean(str(unknown[0]), COLUMNS)}; " if unknown else ""
    raise InputError(
        f"cluster.devices: {file}: {hint}the table needs the columns sample_ms and upload_kbps. "
        "Optional are node, download_kbps and latency_ms"
    )


def _rows_of_nodes(file: Path, rows: list[tuple[int, dict[str, str]]], topology: Topology) -> list[int]:
    """Return the index of each node's row in a table with the column `node`. Each node needs exactly one."""
    row_of: dict[str, int] = {}
    labels = whole_names(row["node"] for _, row in rows)  # maps "1.0" to "1" if all names are whole numbers
    for index, (line, row) in enumerate(rows):
        name = labels[row["node"]]
        if name in row_of:
            raise InputError(f"cluster.devices: {file}:{line}: node {name!r} is listed twice. Keep one line")
        row_of[name] = index
    names = topology.names_in(row_of)
    missing = [name for name in names if name not in row_of]
    if missing:
        raise InputError(f"cluster.devices: {file}: no line for node {missing[0]!r} ({len(missing)} are missing)")
    return [row_of[name] for name in names]


def _column(file: Path, name: str, rows: list[tuple[int, dict[str, str]]], chosen: list[int]) -> NDArray[np.float64]:
    """Return the numbers of a column in the chosen rows. They must be positive, but a latency may be 0."""
    chosen_rows = [rows[place] for place in chosen]
    values = np.array([as_number(row[name]) for _line_number, row in chosen_rows])
    is_in_range = values >= 0 if name == "latency_ms" else values > 0
    bad = np.flatnonzero(~(np.isfinite(values) & is_in_range))
    if len(bad):
        line_number, row = chosen_rows[bad[0]]
        raise InputError(f"cluster.devices: {file}:{line_number}: {name} is {row[name]!r}. Use a positive number")
    return values
