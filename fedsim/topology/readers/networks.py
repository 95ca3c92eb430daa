"""Reader for physical networks: a table of pairs, a graph file, or matrices of speeds and ping times with names."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedsim.api.frozen import field_values
from fedsim.errors import InputError, few
from fedsim.formats.compressed import decompressed
from fedsim.formats.text import ERRORS, decoded, rows, whole_names
from fedsim.topology.physical_network import Network
from fedsim.topology.readers import files, formats, matrices
from fedsim.topology.readers.listed import LATENCIES, SPEEDS, ListedGraph, column_name, node_names, similar_names
from fedsim.topology.search_path import find
from fedsim.topology.sections import NetworkFiles
from fedsim.topology.topology import as_number, largest_part

Pair = tuple[str, str]  # sender and receiver
EARTH_RADIUS = 6371.0  # km
NOT_MEASURED = (*matrices.NO_LINK, *(error.lower() for error in ERRORS))


class Quantity(NamedTuple):
    """A property of links.

    Attributes:
        name: its name in messages.
        factor_by_key: the factor to bit/s or seconds, by the name of a column or key.
    """

    name: str
    factor_by_key: dict[str, float]

    def checked(self, cell: Any, where: str) -> float:
        """Return the number in a cell. Raise an InputError if no link can have this value."""
        number = as_number(cell)
        is_allowed = number > 0 or (number == 0 and self is LATENCY)
        if math.isfinite(number) and is_allowed:
            return number
        raise InputError(f"{where} is {cell!r}. Write a positive number without a unit, or leave the cell empty")


SPEED = Quantity("speed", SPEEDS)
LATENCY = Quantity("latency", LATENCIES)


def read(section: NetworkFiles, base: Path, section_key: str) -> Network:
    """Read the network that a section describes. `section_key` is the section's name in messages.

    The speed or latency of a link comes from the first of these sources that has it, for either direction:

    1. a column of `section.file`;
    2. a matrix, which a setting such as `mbit` names;
    3. the default, which such a setting gives as a number.

    Sites are numbered like the nodes of a topology that is read from the same file.

    Raises:
        InputError: a file is wrong, a link has no speed or no latency, or the sites are not connected.
    """
    sources = _Sources(section, base, section_key)
    names = sources.sites
    number_of = {name: number for number, name in enumerate(names)}

    # Every link exists in both directions.
    distinct_pairs = {pair for a, b in sources.listed_pairs if a != b for pair in ((a, b), (b, a))}
    if not distinct_pairs:
        raise InputError(f"{section_key}: got no links. Give a table of pairs as file, or a matrix as mbit or rtt_ms")
    pairs = sorted(distinct_pairs, key=lambda pair: (number_of[pair[0]], number_of[pair[1]]))
    links = np.array([(number_of[sender], number_of[receiver]) for sender, receiver in pairs], np.int64)
    is_connected = largest_part(len(names), links, directed=False)
    if not is_connected.all():
        outside, inside = names[is_connected.argmin()], names[is_connected.argmax()]
        raise InputError(
            f"{section_key}: there is no route from {outside} to {inside}. Add a link, or correct the names"
        )

    bytes_per_second = np.array(sources.values(SPEED, pairs)) / 8
    latency = np.array(sources.values(LATENCY, pairs))
    notes = [f"{section_key}: {note}" for note in (*sources.notes, *similar_names(names))]
    return Network(tuple(names), links, bytes_per_second, latency, tuple(notes))


class _Sources:
    """The files and defaults of a network section.

    Attributes:
        sites: the names of the sites in the graph file, or else those in the matrices as they first occur.
        listed_pairs: the edges of the graph file in its order, or else the pairs that a matrix has measured.
        notes: remarks on input that has no effect.
    """

    def __init__(self, section: NetworkFiles, base: Path, section_key: str) -> None:
        self._key = section_key
        self._ms_per_km = section.ms_per_km
        self._graph: ListedGraph | None = None
        if section.file is not None:
            self._graph = _read_file(files.listed, section.file, base, f"{section_key}.file")

        # A setting such as `mbit` is the file name of a matrix, or a default for all links.
        self._matrices: dict[str, matrices.TextMatrix] = {}
        self._defaults: dict[str, float] = {}
        for setting in ("mbit", *LATENCIES):
            value = field_values(section)[setting]
            if isinstance(value, str):
                self._matrices[setting] = _read_file(_named_matrix, value, base, f"{section_key}.{setting}")
            elif value is not None:
                self._defaults[setting] = value

        self.notes: list[str] = []
        if self._graph is None:
            self.sites = list(dict.fromkeys(name for matrix in self._matrices.values() for name in matrix.names or ()))
            self.listed_pairs = [pair for matrix in self._matrices.values() for pair in _measurements(matrix)]
            return
        self.sites = [str(name) for name in node_names(self._graph)]
        self.listed_pairs = [(self.sites[first], self.sites[second]) for first, second in self._graph.edges]
        self.notes += self._graph.notes_on_ends
        known = (*SPEEDS, *LATENCIES)
        used = {column_name(self._graph, name) for name in known}
        if unused := [name for name in self._graph.attributes if name and name not in used]:
            self.notes.append(f"fedsim does not use {few(unused)} of {self._graph.file}. It reads {', '.join(known)}")

    def values(self, quantity: Quantity, pairs: list[Pair]) -> list[float]:
        """Return the speed or latency of each link, in bit/s or seconds. Add notes on settings without an effect."""
        factors = quantity.factor_by_key
        matrix_keys = [key for key in self._matrices if key in factors]
        default_keys = [key for key in self._defaults if key in factors]
        if quantity is LATENCY and self._ms_per_km:
            default_keys.append("ms_per_km")
        columns = [self._of_column(key, quantity) for key in factors]
        tables = columns + [self._of_matrix(key, quantity) for key in matrix_keys]

        measured = [_first_value(tables, pair) for pair in pairs]
        values = [
            self._default(default_keys, quantity, pair) if value is None else value
            for pair, value in zip(pairs, measured, strict=True)
        ]

        unused_keys = []
        if all(_first_value(columns, pair) is not None for pair in pairs):
            unused_keys += matrix_keys
        if None not in measured:
            unused_keys += default_keys
        self.notes += [f"{key} has no effect, because every link has its own {quantity.name}" for key in unused_keys]
        return values

    def _of_column(self, key: str, quantity: Quantity) -> dict[Pair, float]:
        """Return one value for each pair from the graph file's column `key`, if it has this column.

        A pair may be listed several times:

        - Edges that the file declares undirected are parallel links. Their speeds add up, and latencies give a median.
        - Other edges are measurements of one link, and give their median.
        """
        graph = self._graph
        if graph is None or (column := column_name(graph, key)) is None:
            return {}
        measurements = defaultdict[Pair, list[float]](list)
        parallel_links = defaultdict[Pair, list[float]](list)
        for edge, (pair, cell) in enumerate(zip(self.listed_pairs, graph.attributes[column], strict=True)):
            sender, receiver = pair
            if sender == receiver or str(cell).lower() in NOT_MEASURED:
                continue
            line = "" if graph.lines is None else f":{graph.lines[edge]}"
            value = quantity.checked(
                cell, f"{self._key}.file: {graph.file}{line}: {column} from {sender} to {receiver}"
            )
            is_undirected = graph.directed is False or (graph.two_way is not None and graph.two_way[edge])
            if is_undirected:
                parallel_links[min(pair), max(pair)].append(value)
            else:
                measurements[pair].append(value)
        combine_parallel = np.sum if quantity is SPEED else np.median
        combined = {pair: combine_parallel(values) for pair, values in parallel_links.items()}
        combined |= {pair: np.median(values) for pair, values in measurements.items()}
        return {pair: float(value) * quantity.factor_by_key[key] for pair, value in combined.items()}

    def _of_matrix(self, key: str, quantity: Quantity) -> dict[Pair, float]:
        """Return the values of the matrix that the setting `key` names. Add a note if it has further sites."""
        matrix = self._matrices[key]
        if unknown := [name for name in matrix.names or () if name not in self.sites]:
            self.notes.append(f"the matrix of {key} has sites that the file does not have: {few(unknown)}")
        values = {}
        for (sender, receiver), cell in _measurements(matrix).items():
            where = f"{self._key}.{key}: the value from {sender} to {receiver}"
            values[sender, receiver] = quantity.checked(cell, where) * quantity.factor_by_key[key]
        return values

    def _default(self, default_keys: list[str], quantity: Quantity, pair: Pair) -> float:
        """Return the value of a link that has none in a file. The section allows at most one of `default_keys`."""
        if not default_keys:
            keys = list(quantity.factor_by_key)
            raise InputError(
                f"{self._key}.{keys[0]}: the link from {pair[0]} to {pair[1]} has no {quantity.name}. Add it to the"
                f" file ({' or '.join(keys)}), or give a number for such links"
            )
        (key,) = default_keys
        if key != "ms_per_km":
            return self._defaults[key] * quantity.factor_by_key[key]
        assert self._ms_per_km is not None
        return _great_circle_km(*map(self._radians, pair)) * self._ms_per_km / 1e3

    def _radians(self, site: str) -> np.ndarray:
        """Return the longitude and the latitude of a site."""
        degrees = None if self._graph is None else self._graph.coordinates.get(self.sites.index(site))
        if degrees is None or abs(degrees[1]) > 90:
            raise InputError(
                f"{self._key}.ms_per_km: site {site} has no valid coordinates. Give its node the attributes"
                " Longitude and Latitude in degrees, or its links a latency_ms"
            )
        return np.radians(degrees)


def _first_value(tables: list[dict[Pair, float]], link: Pair) -> float | None:
    """Return a link's value from the first table that has one, or None. The opposite direction is the second choice."""
    sender, receiver = link
    for table in tables:
        for direction in (link, (receiver, sender)):
            if direction in table:
                return table[direction]
    return None


def _great_circle_km(a: np.ndarray, b: np.ndarray) -> float:
    """Return the distance between two points (longitude, latitude) in radians, by the haversine formula."""
    (longitude_a, latitude_a), (longitude_b, latitude_b) = a, b
    east_west = np.cos(latitude_a) * np.cos(latitude_b) * np.sin((longitude_b - longitude_a) / 2) ** 2
    haversine = np.sin((latitude_b - latitude_a) / 2) ** 2 + east_west
    return float(2 * EARTH_RADIUS * np.arcsin(np.sqrt(min(haversine, 1.0))))


def _read_file[T](reader: Callable[[Path], T], name: str, base: Path, key: str) -> T:
    """Find and read the file that the setting `key` names. Errors start with this key, and not with `topology`."""
    try:
        path = find(name, base)
        if path is None:
            raise InputError(f"the file {name!r} does not exist. Give a path from the scenario's folder")
        return reader(path)
    except InputError as error:
        reason = re.sub(r"^topology (?=')", "", str(error))
        raise InputError(f"{key}: {reason}") from None


def _named_matrix(path: Path) -> matrices.TextMatrix:
    """Read a spreadsheet or a text table with the senders in the first column and the receivers in the first row."""
    file, data = decompressed(path.name, path.read_bytes(), path.name)
    if file.lower().endswith(".xlsx"):
        table = formats.spreadsheet(file, data)
    else:
        table = rows(file, decoded(data, file), keep_empty=True)
    cells = [row for _, row in table if any(row)]
    if cells:
        # pandas and NumPy may write the site 7 as 7.0, also on one side only.
        spelling = whole_names(name for name in (*cells[0][1:], *(row[0] for row in cells[1:])) if name)
        cells = [[spelling.get(cell, cell) for cell in row] for row in cells]

    matrix = matrices.find(file, cells, header=True, accepts_2x2=True)
    if matrix is not None and matrix.names is not None:
        # Here, a word such as "x" marks a pair without a measurement, but `find` has taken it for 1. Now that the
        # names of the sites are known, remove all other such words and search again.
        words = matrices.WORDS.keys() - {name.lower() for name in matrix.names}
        cells = [["" if cell.lower() in words else cell for cell in row] for row in cells]
        matrix = matrices.find(file, cells, header=True, accepts_2x2=True)
    if matrix is None or matrix.names is None:
        raise InputError(
            f"{file} is no square matrix of numbers with names. Name the sites in its first row and column, or give a"
            " table of pairs as file"
        )
    return matrix


def _measurements(matrix: matrices.TextMatrix) -> dict[Pair, float]:
    """Return the number of each pair of different sites that has one."""
    names = list(matrix.names or ())
    places = np.argwhere(np.isfinite(matrix.values))
    return {(names[row], names[column]): float(matrix.values[row, column]) for row, column in places if row != column}
