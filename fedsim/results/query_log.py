"""The log of all function evaluations of a run, in `queries.parquet`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.files import whole
from fedsim.results.units import from_unit_box

if TYPE_CHECKING:
    import pandas as pd

    from fedsim.parallel.layout import Layout

FILE = "queries.parquet"


def write_queries(folder: Path, columns: dict[str, NDArray], layout: Layout) -> None:
    """Write the function evaluations of all ranks to one file. All ranks call this function, and rank 0 writes.

    The columns are `node`, `number` (which counts the evaluations of a node from 0), `round` (-1: before round 0) and
    `value`. Rows are sorted by the first two. In low dimensions, the column `x` has the evaluated point as a list, in
    the coordinates of the user's function.
    """
    columns_by_rank = layout.transport.gather_on_root(columns)
    if columns_by_rank is None:
        return
    import pyarrow as pa
    import pyarrow.parquet as pq

    merged = {name: np.concatenate([of_rank[name] for of_rank in columns_by_rank]) for name in columns}
    order = np.lexsort((merged["number"], merged["node"]))  # by node, and then by number
    table = {}
    for name, values in merged.items():
        in_order = values[order]
        has_points = in_order.ndim > 1  # Arrow takes no matrix, so `x` becomes a list of its rows.
        table[name] = pa.array(list(in_order) if has_points else in_order)
    with whole(folder / FILE) as file:
        pq.write_table(pa.table(table), file)


def read_queries(folder: Path) -> pd.DataFrame:
    """Return the log of function evaluations as a data frame with the columns node, number, round and value.

    `number` counts the evaluations of a node. In low dimensions, the column x has the point in the user's units.

    Raises:
        InputError: the run has no log, because its problem is not a black box.
    """
    import pyarrow.parquet as pq

    if not (folder / FILE).exists():
        raise InputError(f"{folder}: this run has no log of function values, because its problem is not a black box")
    log = pq.read_table(folder / FILE).to_pandas()
    if "x" in log and len(log):
        log["x"] = list(from_unit_box(folder, np.stack(log["x"].to_list())))
    return log
