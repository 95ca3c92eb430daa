"""Large lists of whole numbers take a short cut, which changes nothing of the graph."""

import numpy as np
import pytest

from fedsim.errors import InputError
from fedsim.topology.readers import whole_numbers
from fedsim.topology.readers.edge_lists import edge_list, of_bytes
from fedsim.topology.readers.listed import as_topology
from fedsim.topology.sections import GraphFile

RANDOM = np.random.default_rng(5)
ENDS = np.array([(u, RANDOM.integers(0, u)) for u in range(1, 60)] + RANDOM.integers(0, 60, (90, 2)).tolist())


def rows(between: str = " ", ends: np.ndarray = ENDS, more: str = "") -> str:
    return "".join(f"{u}{between}{v}{more}\n" for u, v in ends.tolist())


TABLES = {
    "plain": rows(),
    "Windows": rows("\t").replace("\n", "\r\n"),
    "no last line end": rows(",").removesuffix("\n"),
    "comments": "# FromNodeId\tToNodeId\n\n# 60 nodes\n" + rows("\t"),
    "names": "target,source\n" + rows(","),
    "any names": "a b\n" + rows(),
    "weights": rows(";", more=";7"),
    "named weights": "weight,from,to\n" + "".join(f"{9 * u},{u},{v}\n" for u, v in ENDS.tolist()),
    "counted": f"60 {len(ENDS)}\n" + rows(),
    "counted above": f"61\n{len(ENDS)}\n" + rows(),
    "more nodes than edges name": f"70 {len(ENDS)}\n" + rows(ends=ENDS + 1),
    "too few nodes": "7\n" + rows(),
    "from 1": rows(ends=ENDS + 1),
    "far apart": rows(ends=ENDS * 10**9 + 3),
    "many blanks": rows("  ", more=" \t"),
    "leading zeros": rows(ends=ENDS + 10).replace("10 ", "010 "),
    "a comment between": rows() + "# that is all\n",
    "an empty line between": rows() + "\n" + rows(),
    "a minus": rows() + "-1 2\n",
    "a name": rows() + "x 2\n",
    "an edge alone": rows() + "5\n",
    "a fraction": rows() + "1.5 2\n",
    "KONECT": "% sym weighted\n" + rows("\t", more="\t1"),
}


@pytest.mark.parametrize("form", TABLES)
@pytest.mark.parametrize("header", [None, False, True])
def test_the_short_cut_gives_the_same_graph(form: str, header: bool | None, monkeypatch):
    """Names, edges, costs, lines and notes are those of the ordinary reader, and so are errors."""
    monkeypatch.setattr(whole_numbers, "SHORTEST", 0)
    outcomes = []
    for read in (lambda: edge_list("x", TABLES[form].replace("\r", ""), header),
                 lambda: of_bytes("x", TABLES[form].encode(), header)):  # fmt: skip
        try:
            listed = read()
            graph = as_topology(listed, "x", GraphFile("x", component="largest", costs="none"))
            weights = [[*map(str, values)] for values in listed.attributes.values()]
            outcomes.append((list(listed.ids), listed.edges.tolist(), weights, list(listed.attributes),
                             list(listed.lines), listed.usual_cost, graph.labels, graph.edges.tolist(),
                             graph.notes, graph.form))  # fmt: skip
        except InputError as error:
            outcomes.append(str(error))
    assert outcomes[0] == outcomes[1]


def test_most_forms_take_the_short_cut(monkeypatch):
    """Comments, headers and line ends do not send a large file through the slow reader."""
    monkeypatch.setattr(whole_numbers, "SHORTEST", 0)
    short = [form for form, text in TABLES.items() if whole_numbers.read(text.encode()) is not None]
    assert {"plain", "Windows", "comments", "names", "weights", "counted above", "many blanks", "KONECT"} <= {*short}
