"""Nodes keep their names in lists of neighbours, and in the table of `fedsim rates`."""

import numpy as np
import pytest

from fedsim.errors import InputError
from fedsim.topology.rates.files import read_rates, write_rates
from fedsim.topology.readers.files import read
from fedsim.topology.sections import GraphFile
from fedsim.topology.topology import Topology

RING = np.array([[0, 1], [1, 2], [2, 3], [0, 3]])


def graph(tmp_path, file, text):
    (tmp_path / file).write_text(text, encoding="utf-8")
    return read(GraphFile(file=file), tmp_path)


@pytest.mark.parametrize(
    "name", ["a\nb", 'a"\n\n#"b', "a,b", "a;b", "#a", "%a", "(a", "(0, 1)", "{a}", "-", "😀", "nan", "#N/A", "=1", "u"]
)
def test_a_table_of_rates_is_a_list_of_edges_with_the_same_names(tmp_path, name):
    """It also gives the same rates."""
    topology = Topology.from_edges("t", 4, RING, labels=(name, "b2", "c2", "d2"))
    write_rates(tmp_path / "r.csv", topology, np.arange(1.0, 5))
    assert read_rates("r.csv", topology, tmp_path).tolist() == [1, 2, 3, 4]
    assert set(read(GraphFile(file="r.csv"), tmp_path).labels) == set(topology.labels)


@pytest.mark.parametrize("name", [" a", "a\r\nb", "a\N{NO-BREAK SPACE}b", "e\N{COMBINING ACUTE ACCENT}"])
def test_rates_find_nodes_whose_names_a_table_cleans(tmp_path, name):
    """Outer blanks, kinds of blanks and line ends, and the encoding of accents do not matter."""
    topology = Topology.from_edges("t", 4, RING, labels=(name, "b2", "c2", "d2"))
    write_rates(tmp_path / "r.csv", topology, np.arange(1.0, 5))
    assert read_rates("r.csv", topology, tmp_path).tolist() == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("file", "text"),
    [("g.adjlist", "#c\ns#1 s#2 s#3 # c\ns#2 s#3\n"), ("g.multiline_adjlist", "#c\ns#1 2 # c\ns#2 {}\ns#3 {}\n")],
)
def test_lists_of_neighbours_keep_names_with_a_hash(tmp_path, file, text):
    """After a blank, the sign still starts a comment."""
    assert graph(tmp_path, file, text).labels == ("s#1", "s#2", "s#3")


@pytest.mark.parametrize(("one", "other"), [("OSLO", "Oslo"), ("New York", "NewYork"), ("New  York", "New York")])
def test_names_that_only_differ_in_case_or_blanks_are_named(tmp_path, one, other):
    """They stay two nodes."""
    topology = graph(tmp_path, "g.csv", f"{one},Rome\nRome,{other}\n")
    assert topology.n == 3
    assert f"{one!r} and {other!r} are two nodes" in topology.notes[-1]


def test_a_deep_json_graph_is_refused_with_its_place(tmp_path):
    """The error names the file, the line and the column."""
    with pytest.raises(InputError, match=r"'g\.json', line 2, column 500: the JSON is nested"):
        graph(tmp_path, "g.json", '{"nodes":\n' + "[" * 10**5 + "]" * 10**5 + "}")
