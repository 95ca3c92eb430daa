"""Files with communication rates: a table `u,v,rate`, or the list `rates` in the YAML file of a topology."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedsim.errors import InputError
from fedsim.formats.text import decoded, no_formula, plain_text
from fedsim.topology import search_path
from fedsim.topology.readers import files
from fedsim.topology.readers.edge_lists import edge_list
from fedsim.topology.spectral import check_rates
from fedsim.topology.topology import Topology, as_number

Vector = NDArray[np.float64]


def read_rates(file: str, topology: Topology, base: Path | None = None) -> Vector:
    """Read the rates `[m]` from a table `node,node,rate` with node names, or from the list `rates` in a YAML file.

    Raises:
        InputError: an edge is missing, duplicate or unknown, or a rate is negative or not a number.
    """
    path = search_path.find(file, base or Path.cwd())
    if path is None:
        raise InputError(f"rates: no file {file!r}")
    if path.suffix in (".yaml", ".yml"):
        return _listed_rates(path, topology)
    rows = [(f"{path.name}:{line}", u, v, _checked_rate(path, line, text)) for line, u, v, text in _rows_of_rates(path)]
    return _rates_by_names(rows, topology, path.name)


def rates_of_list(edges: Sequence[tuple[str | int, str | int, float]], topology: Topology) -> Vector:
    """Return the rates `[m]` from entries `(node, node, rate)`. The errors are those of `read_rates`."""
    return _rates_by_names([("rates.edges", str(u), str(v), rate) for u, v, rate in edges], topology, "rates.edges")


def _rates_by_names(rows: Sequence[tuple[str, str, str, float]], topology: Topology, source: str) -> Vector:
    """Return the rates `[m]` from rows with their place for messages, two node names and a rate."""
    # `write_rates` escapes names that a spreadsheet would take for a formula. Both spellings are accepted here.
    node_numbers = {no_formula(name): i for i, name in enumerate(topology.names)}
    node_numbers |= {plain_text(name).strip(): i for i, name in enumerate(topology.names)}  # as tables are read
    # The nodes 1 and 1.0 are equal in Python, so either may stand for the other.
    node_numbers |= {f"{name}.0": i for i, name in enumerate(topology.names) if name.isdecimal()}
    node_numbers |= {name.removesuffix(".0"): i for i, name in enumerate(topology.names)}
    node_numbers |= {name: i for i, name in enumerate(topology.names)}
    node_numbers |= {str(topology.label(i)): i for i in range(topology.n)}
    edge_numbers = {(int(u), int(v)): edge_number for edge_number, (u, v) in enumerate(topology.edges)}
    rates = np.full(topology.m, np.nan)
    for where, first, second, rate in rows:
        # An unknown name becomes -1, which matches no edge.
        u, v = sorted((node_numbers.get(first, -1), node_numbers.get(second, -1)))
        edge_number = edge_numbers.get((u, v))
        if edge_number is None:
            raise InputError(f"{where}: {topology.name!r} has no edge ({first}, {second})")
        if not np.isnan(rates[edge_number]):
            raise InputError(f"{where}: edge ({first}, {second}) is given twice")
        rates[edge_number] = rate

    missing = np.flatnonzero(np.isnan(rates))
    if len(missing):
        u, v = (topology.label(int(i)) for i in topology.edges[missing[0]])
        raise InputError(f"{source}: the rate of edge ({u}, {v}) is missing, and {len(missing) - 1} others")
    check_rates(topology, rates)
    return rates


def _rows_of_rates(path: Path) -> Iterator[tuple[int, str, str, str | None]]:
    """Yield the line number, the two node names and the unparsed rate of each row of a table."""
    listed = edge_list(path.name, decoded(path.read_bytes(), path.name))
    columns = {name.lower(): values for name, values in listed.attributes.items()}
    texts = columns.get("rate", columns.get("weight"))
    if texts is None or listed.lines is None:
        raise InputError(
            f"{path.name}: there are no rates. Write lines of the form node,node,rate, with an optional header u,v,rate"
        )
    for line, (u, v), text in zip(listed.lines, listed.edges.tolist(), texts, strict=True):
        yield line, str(listed.ids[u]), str(listed.ids[v]), text


def write_rates(path: Path, topology: Topology, rates: Vector) -> None:
    """Write a table `u,v,rate`. `rates: {file: ...}` reads exactly the same rates from it.

    Raises:
        InputError: the file cannot be written.
    """
    lines = []
    for edge, rate in zip(topology.edges, rates.tolist(), strict=True):
        u, v = (files.quoted(no_formula(topology.label(int(node)))) for node in edge)
        lines.append(f"{u},{v},{rate!r}")
    try:
        path.write_text("\n".join(["u,v,rate", *lines]) + "\n", encoding="utf-8")
    except OSError as error:
        raise InputError(f"rates: cannot write {str(path)!r}: {error.strerror}") from None


def _listed_rates(path: Path, topology: Topology) -> Vector:
    """Return the list `rates` of a YAML file, in the order of the topology's edges."""
    content = files.load_yaml(path)
    listed_rates = content.get("rates")
    count_mismatch = f"{path.name}: 'rates' must list one number per entry of 'edges'"
    if not isinstance(listed_rates, list):
        raise InputError(count_mismatch)
    labels, pairs = files.listed_edges(path, content)
    if len(listed_rates) != len(pairs):
        raise InputError(count_mismatch)
    number_of = {topology.label(node): node for node in range(topology.n)}
    other_edges = InputError(f"{path.name}: its edges are not those of {topology.name!r}")
    if len(labels) != topology.n or set(labels) != number_of.keys():
        raise other_edges
    # Sort the file's edges like those of a topology: the lower node comes first, and the rows are in ascending order.
    node_numbers = np.array([number_of[label] for label in labels])
    ends = np.sort(node_numbers[np.array(pairs, np.int64).reshape(-1, 2)], axis=1)
    edge_order = np.lexsort((ends[:, 1], ends[:, 0]))
    if not np.array_equal(ends[edge_order], topology.edges):
        raise other_edges
    rates_in_file_order = np.array([_checked_rate(path, line=None, text=str(rate)) for rate in listed_rates])
    rates = rates_in_file_order[edge_order]
    check_rates(topology, rates)
    return rates


def _checked_rate(path: Path, line: int | None, text: str | None) -> float:
    where = path.name if line is None else f"{path.name}:{line}"
    rate = as_number(text)
    if not (np.isfinite(rate) and rate >= 0):
        raise InputError(f"{where}: a rate must be a number >= 0, got {text!r}")
    return rate
