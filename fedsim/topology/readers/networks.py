"""Reader for physical networks: a table of pairs, a graph file, or matrices of speeds and ping times with names."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedsim.api.frozen import field_values
from fedsim.errors import InputError, few
from fedsim.formats.compressed import decompressed
from fedsim.formats.text import ERRORS, decoded, rows, whole_names
from fedsim.topology.network import Network
from fedsim.topology.readers import files, formats, matrices
from fedsim.topology.readers.listed import LATENCIES, SPEEDS, ListedGraph, column_name, node_names, similar_names
from fedsim.topology.search_path import find
from fedsim.topology.sections import NetworkFiles
from fedsim.topology.topology import as_number, largest_part

Pair = tuple[str, str]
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
    names = sources.sites()
    number_of = {name: number for number, name in enumerate(names)}
    pairs = sorted(sources.pairs(), key=lambda pair: (number_of[pair[0]], number_of[pair[1]]))
    if not pairs:
        raise InputError(f"{section_key}: got no links. Give a table of pairs as file, or a matrix as mbit or rtt_ms")
    links = np.array([(number_of[sender], number_of[receiver]) for sender, receiver in pairs], np.int64)
    _refuse_disconnected_sites(names, links, section_key)
    # The sources give bits per second, and a network has bytes per second.
    speed = np.array(sources.values(SPEED, pairs)) / 8
    latency = np.array(sources.values(LATENCY, pairs))
    notes = [f"{section_key}: {note}" for note in (*sources.notes, *similar_names(names))]
    return Network(tuple(names), links, speed, latency, tuple(notes))


def _refuse_disconnected_sites(names: list[str], links: np.ndarray, section_key: str) -> None:
    """Raise an error unless the links `[m, 2]`, which are indices into `names`, connect all sites."""
    is_in_largest_part = largest_part(len(names), links, directed=False)
    if not is_in_largest_part.all():
        outside = names[is_in_largest_part.argmin()]
        inside = names[is_in_largest_part.argmax()]
        raise InputError(
            f"{section_key}: there is no route from {outside} to {inside}. Add a link, or correct the names"
        )


def _first_value_of_link(tables: list[dict[Pair, float]], link: Pair) -> float | None:
    """Return a link's value from the first table that has one, or None. The opposite direction is the second choice."""
    sender, receiver = link
    for table in tables:
        for direction in (link, (receiver, sender)):
            if direction in table:
                return table[direction]
    return None


class _Sources:
    """The sources of a network's speeds and latencies: the columns of a graph file, matrices, and defaults.

    A setting of the section, such as `mbit`, gives either the file of a matrix or a default number.

    Attributes:
        notes: remarks on input that has no effect.
    """

    def __init__(self, section: NetworkFiles, base: Path, section_key: str) -> None:
        """Read the files that a network section names. `section_key` is the section's name in messages."""
        self._section = section
        self._section_key = section_key
        self.notes: list[str] = []
        self._graph: ListedGraph | None = None
        self._file_links: list[Pair] = []
        self._matrices: dict[str, matrices.TextMatrix] = {}
        self._default_by_setting: dict[str, float] = {}
        if section.file is not None:
            self._read_graph(section.file, base)
        self._read_speed_and_latency_settings(base)

    def _read_graph(self, file: str, base: Path) -> None:
        """Read the file that lists the links, and store the names of the two sites of each."""
        with _errors_naming(f"{self._section_key}.file"):
            self._graph = files.listed(_find_or_refuse(file, base))
        names = self.sites()
        self._file_links = [(names[first], names[second]) for first, second in self._graph.edges]
        self._note_unknown_columns(self._graph)

    def _read_speed_and_latency_settings(self, base: Path) -> None:
        """Store the settings such as `mbit`. Each is the file name of a matrix, a default for all links, or absent."""
        for setting in ("mbit", *LATENCIES):
            value = field_values(self._section)[setting]
            if isinstance(value, str):
                with _errors_naming(f"{self._section_key}.{setting}"):
                    self._matrices[setting] = _read_named_matrix(_find_or_refuse(value, base))
            elif value is not None:
                self._default_by_setting[setting] = value

    def sites(self) -> list[str]:
        """Return the names of the sites: those of the graph file, or else those of the matrices as they first occur."""
        if self._graph is not None:
            return [str(name) for name in node_names(self._graph)]
        names_with_repeats = [name for matrix in self._matrices.values() for name in matrix.names or ()]
        return list(dict.fromkeys(names_with_repeats))

    def pairs(self) -> set[Pair]:
        """Return the links in both directions: those of the file, or else the pairs that a matrix has measured."""
        has_graph_file = self._graph is not None
        if has_graph_file:
            listed = self._file_links
        else:
            listed = [pair for matrix in self._matrices.values() for pair, _ in _measured_pairs(matrix)]
        links = {(sender, receiver) for sender, receiver in listed if sender != receiver}
        return links | {(receiver, sender) for sender, receiver in links}

    def values(self, quantity: Quantity, pairs: list[Pair]) -> list[float]:
        """Return the speed or latency of each link, in bit/s or seconds. Add a note for each setting without an effect.

        Columns of the file have priority over matrices, and these over the section's default.
        """
        tables = [*self._values_from_columns(quantity), *self._values_from_matrices(quantity)]
        values = []
        needs_default = False
        for pair in pairs:
            value = _first_value_of_link(tables, pair)
            if value is None:
                value = self._default(quantity, pair)
                needs_default = True
            values.append(value)
        self._note_unused_settings(quantity, pairs, needs_default)
        return values

    def _note_unused_settings(self, quantity: Quantity, pairs: list[Pair], needs_default: bool) -> None:
        """Add a note for each setting of the speed or latency that has no effect on the links `pairs`.

        `needs_default` says whether some link has no value in any file, and so uses the default.
        """
        unused_keys = self._overridden_matrices(quantity, pairs)
        if not needs_default:
            unused_keys += self._default_keys(quantity)[:1]  # Only the first default would ever apply.
        self.notes += [f"{key} has no effect, because every link has its own {quantity.name}" for key in unused_keys]

    def _overridden_matrices(self, quantity: Quantity, pairs: list[Pair]) -> list[str]:
        """Return the names of the settings, such as `latency_ms`, whose matrix of this quantity is never used.

        The graph file has priority. So no matrix is used if the file's columns have a value for every link in `pairs`.
        """
        links_with_value = {link for value_by_link in self._values_from_columns(quantity) for link in value_by_link}
        links_with_value |= {(receiver, sender) for sender, receiver in links_with_value}
        if not links_with_value.issuperset(pairs):
            return []
        names_of_quantity = quantity.factor_by_key.keys()  # For latencies, these are `latency_ms` and `rtt_ms`.
        return [setting for setting in self._matrices if setting in names_of_quantity]

    def _default_keys(self, quantity: Quantity) -> list[str]:
        """Return the names of the settings, such as `latency_ms`, with which the user has given a default value.

        A default speed or latency applies to the links that have no value in a file.
        """
        keys = [key for key in self._default_by_setting if key in quantity.factor_by_key]
        if quantity is LATENCY and self._section.ms_per_km:
            keys.append("ms_per_km")
        return keys

    def _values_from_columns(self, quantity: Quantity) -> Iterator[dict[Pair, float]]:
        """Yield the values by link, in bit/s or seconds, of each column of the graph file that has this quantity."""
        if self._graph is None:
            return
        for key, unit_factor in quantity.factor_by_key.items():
            column = column_name(self._graph, key)
            if column is not None:
                value_by_link = self._values_of_column(self._graph, column, quantity)
                yield {link: value * unit_factor for link, value in value_by_link.items()}

    def _values_of_column(self, graph: ListedGraph, column: str, quantity: Quantity) -> dict[Pair, float]:
        """Return one value of a column for each pair of sites, even if the file lists a pair several times.

        - Edges that the file declares undirected are parallel links. Their speeds add up, and latencies give a median.
        - Other edges are measurements of one link, and give their median.
        """
        measurements = defaultdict[Pair, list[float]](list)
        parallel_links = defaultdict[Pair, list[float]](list)
        for edge_index, (pair, cell) in enumerate(zip(self._file_links, graph.attributes[column], strict=True)):
            sender, receiver = pair
            if sender == receiver or str(cell).lower() in NOT_MEASURED:
                continue
            line = "" if graph.lines is None else f":{graph.lines[edge_index]}"
            where = f"{self._section_key}.file: {graph.file}{line}: {column} from {sender} to {receiver}"
            value = quantity.checked(cell, where)
            if _is_undirected(graph, edge_index):
                sorted_pair = (min(pair), max(pair))
                parallel_links[sorted_pair].append(value)
            else:
                measurements[pair].append(value)
        combine_parallel = np.sum if quantity is SPEED else np.median
        return _aggregated(parallel_links, combine_parallel) | _aggregated(measurements, np.median)

    def _values_from_matrices(self, quantity: Quantity) -> Iterator[dict[Pair, float]]:
        """Yield the values by link, in bit/s or seconds, of each matrix that the user has given for this quantity.

        This also adds a note if a matrix has sites that the graph file does not have.
        """
        for setting, matrix in self._matrices.items():
            if setting in quantity.factor_by_key:
                self._note_unknown_sites(setting, matrix)
                yield self._values_of_matrix(setting, matrix, quantity)

    def _note_unknown_sites(self, setting: str, matrix: matrices.TextMatrix) -> None:
        unknown = [name for name in matrix.names or () if name not in self.sites()]
        if unknown:
            self.notes.append(f"the matrix of {setting} has sites that the file does not have: {few(unknown)}")

    def _values_of_matrix(self, setting: str, matrix: matrices.TextMatrix, quantity: Quantity) -> dict[Pair, float]:
        """Return the values by link of the matrix that a setting such as `mbit` names, in bit/s or seconds."""
        unit_factor = quantity.factor_by_key[setting]
        values = {}
        for pair, cell in _measured_pairs(matrix):
            where = f"{self._section_key}.{setting}: the value from {pair[0]} to {pair[1]}"
            values[pair] = quantity.checked(cell, where) * unit_factor
        return values

    def _default(self, quantity: Quantity, pair: Pair) -> float:
        """Return the speed or latency of a link that has no value in a file, in bit/s or seconds."""
        for key, number in self._default_by_setting.items():
            if key in quantity.factor_by_key:
                return number * quantity.factor_by_key[key]
        if quantity is LATENCY and self._section.ms_per_km:
            milliseconds = self._kilometres(pair) * self._section.ms_per_km
            return milliseconds / 1e3
        possible_keys = list(quantity.factor_by_key)
        raise InputError(
            f"{self._section_key}.{possible_keys[0]}: the link from {pair[0]} to {pair[1]} has no {quantity.name}. Add"
            f" it to the file ({' or '.join(possible_keys)}), or give a number for such links"
        )

    def _kilometres(self, pair: Pair) -> float:
        """Return the great-circle distance between two sites, by the haversine formula."""
        longitude_a, latitude_a = self._position_in_radians(pair[0])
        longitude_b, latitude_b = self._position_in_radians(pair[1])
        east_west = np.cos(latitude_a) * np.cos(latitude_b) * np.sin((longitude_b - longitude_a) / 2) ** 2
        haversine = np.sin((latitude_b - latitude_a) / 2) ** 2 + east_west
        return float(2 * EARTH_RADIUS * np.arcsin(np.sqrt(min(haversine, 1.0))))

    def _position_in_radians(self, site: str) -> np.ndarray:
        """Return the longitude and the latitude of a site. Raise an InputError if the file has no valid ones."""
        if self._graph is not None:
            node = self.sites().index(site)
            if node in self._graph.coordinates:
                longitude, latitude = self._graph.coordinates[node]
                if abs(latitude) <= 90:
                    return np.radians((longitude, latitude))
        raise InputError(
            f"{self._section_key}.ms_per_km: site {site} has no valid coordinates. Give its node the attributes"
            " Longitude and Latitude in degrees, or its links a latency_ms"
        )

    def _note_unknown_columns(self, graph: ListedGraph) -> None:
        known = (*SPEEDS, *LATENCIES)
        used = {column_name(graph, name) for name in known}
        unknown = [name for name in graph.attributes if name and name not in used]
        if unknown:
            self.notes.append(f"fedsim does not use {few(unknown)} of {graph.file}. It reads {', '.join(known)}")


@contextmanager
def _errors_naming(key: str) -> Iterator[None]:
    """Let errors in reading a graph file name the setting `key`, instead of the section `topology`.

    For example, "topology 'a.gml': ..." becomes "KEY: 'a.gml': ...".
    """
    try:
        yield
    except InputError as error:
        reason = re.sub(r"^topology (?=')", "", str(error))
        raise InputError(f"{key}: {reason}") from None


def _is_undirected(graph: ListedGraph, edge_index: int) -> bool:
    """Return whether a file declares an edge undirected, for the whole graph or for this edge."""
    return graph.directed is False or (graph.two_way is not None and bool(graph.two_way[edge_index]))


def _aggregated(values_by_pair: dict[Pair, list[float]], aggregate: Callable[[list[float]], Any]) -> dict[Pair, float]:
    """Reduce the values of each pair of sites to one number."""
    return {pair: float(aggregate(values)) for pair, values in values_by_pair.items()}


def _find_or_refuse(name: str, base: Path) -> Path:
    place = find(name, base)
    if place is None:
        raise InputError(f"the file {name!r} does not exist. Give a path from the scenario's folder")
    return place


def _read_named_matrix(path: Path) -> matrices.TextMatrix:
    """Read a table with the senders in the first column and the receivers in the first row."""
    file, cells = _read_cells(path)
    if cells:
        # pandas and NumPy may write the site 7 as 7.0, also on one side only.
        spelling = whole_names(name for name in (*cells[0][1:], *(row[0] for row in cells[1:])) if name)
        cells = [[spelling.get(cell, cell) for cell in row] for row in cells]
    # With `accepts_2x2`, even a tiny table is never taken for a list of edges.
    matrix = matrices.find(file, cells, header=True, accepts_2x2=True)
    if matrix is not None and matrix.names is not None:
        # Here, a word such as "x" marks a pair without a measurement, but `find` has taken it for 1. Now that the
        # names of the sites are known, remove such words and search again.
        cells = _without_words(cells, site_names=matrix.names)
        matrix = matrices.find(file, cells, header=True, accepts_2x2=True)
    if matrix is None or matrix.names is None:
        raise InputError(
            f"{file} is no square matrix of numbers with names. Name the sites in its first row and column, or give a"
            " table of pairs as file"
        )
    return matrix


def _read_cells(path: Path) -> tuple[str, matrices.Cells]:
    """Return the name of a spreadsheet or text table after decompression, and its rows that are not empty."""
    name_in_errors = path.name
    file, data = decompressed(path.name, path.read_bytes(), name_in_errors)
    if file.lower().endswith(".xlsx"):
        table = formats.spreadsheet(file, data)
    else:
        table = rows(file, decoded(data, file), keep_empty=True)
    return file, [row for _, row in table if any(row)]


def _without_words(cells: matrices.Cells, site_names: tuple[str, ...]) -> matrices.Cells:
    """Return the table with empty cells in place of words such as "x" and "no", unless a site has such a name."""
    words_to_remove = matrices.WORDS.keys() - {name.lower() for name in site_names}
    return [["" if cell.lower() in words_to_remove else cell for cell in row] for row in cells]


def _measured_pairs(matrix: matrices.TextMatrix) -> Iterator[tuple[Pair, float]]:
    """Yield the pairs of different sites that have a number."""
    names = list(matrix.names or ())
    for row, column in np.argwhere(np.isfinite(matrix.values)):
        if row != column:
            yield (names[row], names[column]), float(matrix.values[row, column])
