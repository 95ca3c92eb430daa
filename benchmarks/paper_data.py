"""The generated data of `paper_sizes.py`: `python paper_data.py FILE SHAPE SCALE`."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

# Records, features, and non-zero features of a record (0: dense).
TABLES = {
    "rcv1": (20_242, 47_236, 74),
    "real-sim": (72_309, 20_958, 51),
    "news20": (19_996, 1_355_191, 455),
    "covtype": (581_012, 54, 0),
    "gisette": (6_000, 5_000, 0),
    "private": (5_690, 30, 0),
}
CLIENTS = {"clients": 3_400, "many-clients": 340_000, "nodes": 100}


def write_table(file: Path, shape: str, scale: float) -> None:
    """Write records of norm 1, and labels -1 and 1. `scale` applies to the records, and to sparse features."""
    from scipy import sparse
    from sklearn.datasets import dump_svmlight_file

    records, width, entries = TABLES[shape]
    records = round(records * scale)
    width = round(width * scale) if entries else width
    generator = np.random.default_rng(0)
    decay = 1 / np.arange(1, width + 1) ** 0.8
    if entries:
        places = np.arange(records).repeat(entries), generator.choice(width, records * entries, p=decay / decay.sum())
        features = sparse.csr_matrix((generator.random(records * entries), places), (records, width))
        features = sparse.diags(1 / np.sqrt(features.multiply(features).sum(1).A1)) @ features
        features.data = features.data.round(6)
    else:
        features = generator.normal(size=(records, width)) * decay**0.5
        features /= np.linalg.norm(features, axis=1, keepdims=True)
    labels = np.sign(features @ generator.normal(size=width) + 0.1 * generator.normal(size=records))
    if entries:
        dump_svmlight_file(features, labels, str(file), zero_based=False)
    else:
        np.savez(file, X=features, y=labels)


def write_clients(file: Path, shape: str, scale: float) -> None:
    """Write records with 100 features and 10 classes, for clients with log-normal numbers of records (mean 10)."""
    clients = round(CLIENTS[shape] * scale)
    generator = np.random.default_rng(0)
    sizes = np.maximum(2, generator.lognormal(1.8, 1, clients)).astype(int)
    features = generator.standard_normal((sizes.sum(), 100), dtype=np.float32)
    np.savez(file, X=features, y=features[:, :10].argmax(1), client=np.arange(clients).repeat(sizes))


if __name__ == "__main__":
    write = write_table if sys.argv[2] in TABLES else write_clients
    write(Path(sys.argv[1]), sys.argv[2], float(sys.argv[3]))
