"""`fedsim.gossip_rates` gives the rates of a networkx graph by its own edges."""

import networkx as nx
import numpy as np
import pytest

import fedsim
from fedsim.errors import InputError

GRAPH = nx.Graph([("e", "a"), ((0, 1), "a"), ("a", 7), (7, "e"), (7, 2.0), (2.0, "b"), ("b", "c"), ("c", 2.0)])
TASK = {"topology": GRAPH, "problem": {"kind": "quadratic"}, "algorithm": {"kind": "dadao"}, "schedule": {"horizon": 5}}


@pytest.mark.parametrize("keys", [pytest.param({}, marks=pytest.mark.slow), {"kind": "degree", "scale": "none"}])
def test_constants_are_those_of_the_rates_by_edge(keys):
    """networkx computes the same chi1 and chi2 from the dictionary. Only the SDP has a gap."""
    result = fedsim.gossip_rates(GRAPH, **keys)
    assert list(result.rates) == list(GRAPH.edges)
    weighted = nx.Graph([(u, v, {"weight": rate}) for (u, v), rate in result.rates.items()])
    resistances = [nx.resistance_distance(weighted, u, v, weight="weight", invert_weight=False) for u, v in GRAPH.edges]
    assert result.chi1 == pytest.approx(1 / np.sort(nx.laplacian_spectrum(weighted))[1])
    assert result.chi2 == pytest.approx(max(resistances) / 2)
    if keys:
        assert (result.gap, sum(result.rates.values())) == (None, pytest.approx(1))
    else:
        assert result.gap < 1e-3
        assert 2 * result.chi1 * result.chi2 == pytest.approx(1)


@pytest.mark.long
def test_a_run_uses_the_result(tmp_path):
    """The digest equals that of the section. Changed values are used as they are, and another graph is an error."""
    result = fedsim.gossip_rates(GRAPH)
    from_section = fedsim.run(TASK, rates={"kind": "sdp"}, folder=tmp_path / "section")
    assert fedsim.run(TASK, rates=result, folder=tmp_path / "result").digest == from_section.digest
    result.rates["e", "a"] = 50.0
    assert fedsim.check(TASK, rates=result)[0]["rates"]["communications"] == pytest.approx(sum(result.rates.values()))
    with pytest.raises(InputError, match=r"rates\.edges: .* has no edge \(e, a\)"):
        fedsim.check(TASK, rates=result, topology=nx.path_graph(7))


@pytest.mark.parametrize(
    ("graph", "keys", "message"),
    [(GRAPH, {"knd": "sdp"}, "rates.knd"), (nx.cycle_graph(3, nx.DiGraph), {}, "directed"), ([], {}, "networkx graph")],
)
def test_invalid_input(graph, keys, message):
    """Unknown keys, directed graphs and other objects are errors."""
    with pytest.raises(InputError, match=message):
        fedsim.gossip_rates(graph, **keys)
