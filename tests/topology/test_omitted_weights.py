"""An edge without a weight has the default of its format."""

import pytest

from fedsim.topology.build import build

GEXF = '<gexf><graph><nodes><node id="1"/><node id="2"/><node id="3"/></nodes><edges>{}</edges></graph></gexf>'
FILES = {
    "some.gexf": (GEXF.format('<edge source="1" target="2" weight="5"/><edge source="2" target="3"/>'), [5, 1]),
    "none.gexf": (GEXF.format('<edge source="1" target="2"/><edge source="2" target="3"/>'), [1, 1]),
    "pajek.net": ("*Vertices 3\n*Edges\n1 2 5\n2 3\n", [5, 1]),
    "ucinet.dl": ("dl n=3 format=edgelist1\ndata:\n1 2 5\n2 3\n", [5, 1]),
    "short.gdf": ("nodedef>name\n1\n2\n3\nedgedef>node1,node2,weight DOUBLE\n1,2\n2,3,5\n", [1, 5]),
    "default.gdf": ("nodedef>name\n1\n2\n3\nedgedef>node1,node2,weight DOUBLE DEFAULT 2.5\n1,2,5\n2,3,\n", [5, 2.5]),
}


@pytest.mark.parametrize("file", FILES)
def test_an_omitted_weight_has_its_default(file, tmp_path):
    text, costs = FILES[file]
    (tmp_path / file).write_text(text)
    assert build({"file": file, "costs": "weight"}, tmp_path).costs.tolist() == costs
