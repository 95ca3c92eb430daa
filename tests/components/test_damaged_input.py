"""Valid graph, table, cluster and scenario files with random damage give a result or an `InputError`."""

import bz2
import gzip
import io
import json
import os
import warnings
from contextlib import suppress
from functools import cache

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.cases import with_each_proof_once

import fedsim
from fedsim.errors import InputError

EXAMPLES = int(os.environ.get("DAMAGED_FILES", "40"))  # for each file
PIECES = [b"", b"\x00", b"\xff", b"\n", b",", b'"', b"-", b":", b"{", b"[", b"]", b"<", b"&a", b"*a", b"nan", b"1e999"]
SCENARIO = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
    "schedule": {"horizon": 1},
}
YAML = """name: mine
topology: {kind: ring, n: 4}
problem: {kind: ridge, l2: 0.1, data: {kind: synthetic_regression, samples: 4, dim: 2}}
algorithm:
  kind: decentralized_sgd
  eta: {kind: inverse, from: 0.1, offset: 2}
  batch: {size: 2}
schedule: {horizon: 2}
record: {metrics: [loss]}
variants:
  a: {}
  b: {algorithm.eta: 0.5}
"""
CLUSTER = "compute: {gradient_seconds: 0.1, speed: [1, 2, 1, 1]}\nlinks:\n  upload: 10\n  latency: 0.1\n"


def saved(write):
    file = io.BytesIO()
    write(file)
    return file.getvalue()


@cache
def valid_files():
    """Return the content of each file by its name, whose first word says what it contains."""
    ring, a = nx.cycle_graph(4), np.arange(24.0).reshape(8, 3) % 5
    table = pd.DataFrame({"a": a[:, 0], "b": list("uvuvuvuv"), "y": a[:, 2]})
    edges, csv = b"u,v,weight\n0,1,1\n1,2,2\n2,3,1\n3,0,1\n", table.to_csv(index=False).encode()
    return {
        "graph.csv": edges,
        "graph.csv.gz": gzip.compress(edges, mtime=0),
        "graph.graphml": saved(lambda file: nx.write_graphml(ring, file)),
        "graph.gml": saved(lambda file: nx.write_gml(ring, file)),
        "graph.net": saved(lambda file: nx.write_pajek(ring, file)),
        "graph.json": json.dumps(
            {"nodes": [{"id": i} for i in ring], "links": [{"source": u, "target": v} for u, v in ring.edges]}
        ).encode(),
        "graph.yaml": b"n: 4\nedges: [[0, 1], [1, 2], [2, 3], [3, 0]]\n",
        "graph.mtx": b"%%MatrixMarket matrix coordinate pattern symmetric\n4 4 4\n2 1\n3 2\n4 3\n4 1\n",
        "graph.npy": saved(lambda file: np.save(file, nx.to_numpy_array(ring))),
        "graph.npz": saved(lambda file: np.savez_compressed(file, a=nx.to_numpy_array(ring))),
        "table.csv": csv,
        "table.csv.bz2": bz2.compress(csv),
        "table.jsonl": table.to_json(orient="records", lines=True).encode(),
        "table.json": table.to_json(orient="records").encode(),
        "table.parquet": saved(table.to_parquet),
        "table.arff": b"@relation t\n@attribute a numeric\n@attribute y numeric\n@data\n" + b"1,2\n2,1\n" * 4,
        "table.npz": saved(lambda file: np.savez_compressed(file, X=a[:, :2], y=a[:, 2])),
        "table.svm": b"1.5 1:0.5 2:1\n0.5 2:2\n" * 4,
        "cluster.yaml": CLUSTER.encode(),
        "scenario.yaml": YAML.encode(),
    }


def check(file):
    """Check a scenario that uses the file."""
    role = file.name.partition(".")[0]
    kind = {".npz": {"kind": "npz"}, ".svm": {"kind": "libsvm"}}.get(file.suffix, {"kind": "csv", "label": "y"})
    sections = {
        "graph": {"topology": {"file": str(file)}},
        "table": {"problem": {"kind": "ridge", "l2": 1, "data": {**kind, "file": str(file), "task": "regression"}}},
        "cluster": {"cluster": {"file": str(file)}},
    }
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        fedsim.check(SCENARIO | sections[role] if role in sections else file)


@pytest.mark.slow
@pytest.mark.parametrize("name", valid_files())
def test_a_damaged_file_is_read_or_rejected(name, tmp_path):
    """Up to three pieces of a file are replaced, repeated or cut off."""
    file, content = tmp_path / name, valid_files()[name]
    new = st.sampled_from([*PIECES, "repeat", "cut"]) | st.binary(min_size=1, max_size=2)
    damage = st.tuples(st.integers(0, len(content)), st.integers(0, 4), new)

    @given(st.lists(damage, min_size=1, max_size=3))
    @settings(max_examples=EXAMPLES, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
    def holds(damages):
        data = content
        for place, length, piece in damages:
            rest = b"" if piece == "cut" else data[place + length :]
            middle = piece if isinstance(piece, bytes) else 2 * data[place : place + length]
            data = data[:place] + middle + rest
        file.write_bytes(data)
        with suppress(InputError):
            check(file)

    file.write_bytes(content)
    with with_each_proof_once():
        check(file)
        holds()
