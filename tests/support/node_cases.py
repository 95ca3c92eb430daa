"""Runs in which each node has its own data. As a program, each rank runs them in a folder with only its own files."""

import json
import os
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import torch
from sklearn.datasets import dump_svmlight_file

import fedsim
from fedsim.errors import FedsimError
from fedsim.parallel.collectives import connected
from fedsim.results.inputs import of_kind

N = 5
RING = {"kind": "ring", "n": N, "order": "given"}
SERVER = {"kind": "server", "n": N}
SGT = {"kind": "dproxsgt", "eta": 0.05, "batch": {"size": 4}}
DIFF2 = {"kind": "diff2_gossip", "eta": 0.3, "restart_period": 3, "clip_grad": 1.5, "clip_diff": 1.0}
PRIVATE = {"algorithm": DIFF2, "privacy": {"epsilon": 3, "delta": 1e-5, "trust": "local", "secure_noise": False}}
FEDAVG = {"topology": SERVER, "algorithm": {"kind": "fedavg", "lr": 0.1, "participants": 2}}
POOLED = {"kind": "centralised", "lr": 0.1}
TABLE = {"kind": "csv", "file": "{node}.csv", "label": "y", "missing": "mean", "normalise": "columns", "bias": True}


def frame(node, seed=0):
    """Return the table of a site. The last one lacks a class and a category, and has a constant and an empty column."""
    rng = np.random.default_rng([seed, node])
    size = 21 + 6 * node
    table = pd.DataFrame({"age": rng.normal(50 + 3 * node, 9, size), "dose": rng.normal(node, 2, size)}).round(3)
    table["ward"] = rng.choice(["east", "north", "west"][node % 2 :], size)
    table["days"] = (table.age / 10 + table.dose + rng.normal(size=size)).round(3)
    table["y"] = np.where(table.dose + rng.normal(size=size) > node, "well", "ill")
    if node == N - 1:
        table = table.assign(y="well", ward="west", age=61.5, dose=np.nan)
    return table.iloc[:, ::-1] if node == 2 else table


def arrays(node, shape=(7,)):
    """Return inputs and labels. Only the first nodes have the third class, and the last one only has the first."""
    rng = np.random.default_rng(node)
    size = 19 + 4 * node
    return rng.normal(node / 3, 1, (size, *shape)), rng.integers(3 - node // 2, size=size)


def write(folder, nodes=range(N)):
    """Write the common files, and those of some nodes."""
    folder.mkdir(parents=True, exist_ok=True)
    frame(0, seed=2).to_csv(folder / "test.csv", index=False)
    for node in nodes:
        frame(node).to_csv(folder / f"{node}.csv", index=False)
        frame(node).to_parquet(folder / f"{node}.parquet")
        frame(node, seed=1).to_csv(folder / f"test{node}.csv", index=False)
        frame(node).rename(columns={"age": "Alter"} if node == 3 else {}).to_csv(folder / f"bad{node}.csv", index=False)
        X, y = arrays(node)
        np.savez(folder / f"{node}.npz", X=X, y=y)
        dump_svmlight_file(X[:, : 7 - node], y > 0, str(folder / f"{node}.svm"), zero_based=node == 2)
        X, y = arrays(node, (2, 4, 4))
        np.savez(folder / f"images{node}.npz", X=X, y=y, U=X[:5] + 1, v=y[:5])
        rng = np.random.default_rng(node)
        np.save(folder / f"scores{node}.npy", rng.random((3, 2, 20 + node, 5)))
        (folder / f"{node}.txt").write_text("".join(rng.choice(list("abcdefgh"[node:]), 200 + 10 * node)))


def loaded(node, name="{}.npz"):
    with np.load(name.format(node)) as archive:
        return archive["X"], archive["y"]


def with_splits(node):
    X, y = map(torch.from_numpy, loaded(node))
    train, test = torch.utils.data.random_split(torch.utils.data.TensorDataset(X.float(), y), [0.8, 0.2])
    return {"train": train, "test": test}


def with_names(node):
    X, y = loaded(node)
    return X, np.array(["zebra", "cat", "ant"])[y]


def with_padding(node):
    X, y = loaded(node)
    labels = np.column_stack([y, y[::-1]])
    labels[: 5 * (node == 0), 1] = -100
    return X, labels


def step(model, batch):
    outputs = model(batch[0])
    return {"loss": torch.nn.functional.cross_entropy(outputs, batch[1]), "outputs": outputs, "labels": batch[1]}


def series(node):
    """Return four records. Only those of node 0 have unequal lengths, which vetoes `vmap` for their gradients."""
    X, y = map(torch.from_numpy, loaded(node))
    return [(X[j : j + 3 + j * (node == 0)].float(), y[j]) for j in range(4)]


def step_on_series(model, batch):
    return sum(torch.nn.functional.cross_entropy(model(x).mean(0), y) for x, y in batch) / len(batch)


def wide():
    return torch.nn.Sequential(torch.nn.Linear(7, 40), torch.nn.LayerNorm(40), torch.nn.Linear(40, 3))


def cnn():
    nn = torch.nn
    return nn.Sequential(nn.Conv2d(2, 3, 3), nn.BatchNorm2d(3), nn.Dropout(0.2), nn.Flatten(), nn.Linear(12, 3))


def tagger():
    return torch.nn.Sequential(torch.nn.Linear(7, 6), torch.nn.Unflatten(1, (2, 3)))


def on(kind="logistic", data=TABLE, **keys):
    return {"problem": {"kind": kind, "data": data, **({} if kind == "least_squares" else {"l2": 0.1}), **keys}}


NPZ = {"kind": "npz", "file": "{node}.npz", "task": "classification"}
DAYS = TABLE | {"kind": "parquet", "file": "{node}.parquet", "label": "days", "target": "max"}
OWN_SPLITS = {"kind": "node", "held_out": 0.2, "validation": 0.2}
CASES = {
    "dadao": on(data=TABLE | {"test_file": "test.csv"}) | {"algorithm": {"kind": "dadao"}},
    "compressed": on(composite={"kind": "l1", "weight": 0.01}, weights="samples")
    | {"algorithm": SGT | {"kind": "cdproxsgt", "gamma_x": 0.5, "gamma_y": 0.5, "compress": {"kind": "top_k", "k": 3}}},
    "diff2": on(data=TABLE | {"file": [f"{node}.csv" for node in range(N)]}) | PRIVATE,
    "ranges": on(data=TABLE | {"normalise": "none", "ranges": {"*": [-5, 90], "ward": ["west", "east"]}}) | PRIVATE,
    "fzoos": on() | {"topology": SERVER, "algorithm": {"kind": "fzoos"}, "schedule": {"horizon": 1}},
    "unseen": on(data=TABLE | {"normalise": "both"}, partition=OWN_SPLITS | {"unseen": 1, "noise": 0.1}) | FEDAVG,
    "own files": on(data=TABLE | {"test_file": "test{node}.csv", "validation": 0.2}, penalise_bias=False)
    | {"record": {"metrics": ["distance", "test_auc", "test_loss", "validation_accuracy", "own_test_loss"]}},
    "attack": on() | {"adversary": {"nodes": [3], "records": {"kind": "flip_labels"}}},
    "ridge": on("ridge", DAYS | {"held_out": 0.2}),
    "least squares": on("least_squares", DAYS | {"drop": ["ward", "y"]}),
    "multinomial": on("multinomial", NPZ),
    "kept classes": on(data=NPZ | {"keep_classes": [0, 2]}),
    "dense libsvm": on(data={"kind": "libsvm", "file": "{node}.svm"}) | PRIVATE,
    "sparse libsvm": on(data={"kind": "libsvm", "file": "{node}.svm", "dim": 130_000}),
    "mlp": on("module", NPZ, dtype="float32") | {"algorithm": {"kind": "dproxsgt", "eta": 0.1}},
    "private mlp": {"problem": fedsim.Network("mlp", clients=with_names)} | PRIVATE,
    "private series": {"problem": fedsim.Network(wide, clients=series, step=step_on_series, collate=list)} | PRIVATE,
    "images": on("module", NPZ | {"file": "images{node}.npz", "test": ["U", "v"], "normalise": "channels"}) | FEDAVG,
    "cnn": {"problem": fedsim.Network(cnn, clients=lambda node: loaded(node, "images{}.npz"))} | FEDAVG,
    "padding": {"problem": fedsim.Network(tagger, clients=with_padding)} | FEDAVG,
    "step": {"problem": fedsim.Network(lambda: torch.nn.Linear(7, 3), clients=with_splits, step=step, task="classes")},
    "frames": {
        "problem": fedsim.Network(
            "softmax", clients=lambda node: pd.read_csv(f"{node}.csv"), test=frame(0, 2), label="y", missing="mean"
        )
    },
    "router": {
        "topology": SERVER,
        "problem": {"kind": "router_scores", "file": "scores{node}.npy"},
        "algorithm": {"kind": "router_replay"},
    },
    "texts": {
        "topology": {"kind": "complete", "n": N, "order": "given"},
        "problem": {"kind": "byte_language", "corpus": "{node}.txt", "sequence": 8, "moe_num_experts": N},
        "algorithm": {"kind": "moe_training"},
        "schedule": {"horizon": 1},
    },
}
# These converge to the minimiser of all records together.
METHODS = {
    "dadao": {"algorithm": {"kind": "dadao"}, "rates": {"kind": "sdp"}},
    "cdproxsgt": {
        "algorithm": {
            "kind": "cdproxsgt",
            "eta": 0.2,
            "gamma_x": 0.5,
            "gamma_y": 0.5,
            "compress": {"kind": "top_k", "k": 3},
        }
    },
    "diff2": {"algorithm": {"kind": "diff2_gossip", "eta": 0.3, "restart_period": 3}},
}
ERRORS = {
    "other columns": on(data=TABLE | {"file": "bad{node}.csv"}),
    "missing cells": on(data=TABLE | {"missing": "refuse"}),
    "other order": on(data=TABLE | {"file": [f"./test{node}.csv" for node in (0, 1, 2, 4, 3)]}),
    "pooled": on() | {"topology": SERVER, "algorithm": POOLED},
    "sweep": on() | {"sweep": {"algorithm.eta": [0.1, 0.2]}},
    "no step": on("module", NPZ) | {"algorithm": {"kind": "dproxsgt"}},
    "huge step": on("module", NPZ) | {"algorithm": {"kind": "dproxsgt", "eta": 1e30}},
}


def with_placeholders(nodes):
    """Return FedAvg on a list of clients, of which only these have their true inputs."""
    clients = [(arrays(node)[0] * (node in nodes), arrays(node)[1]) for node in range(N)]
    return FEDAVG | {"problem": fedsim.Network("softmax", clients=clients, partition={"held_out": 0.3})}


def run(case, **keys):
    return fedsim.run(**({"topology": RING, "algorithm": SGT, "schedule": {"horizon": 4}} | case | keys))


def outcome(result):
    """Return everything of a run that must not depend on the ranks."""
    metrics = result.metrics.drop(columns=[name for name in result.metrics if "seconds" in name])
    facts = {key: result.facts.get(key) for key in ("problem", "constants")}
    facts["node_files"] = of_kind(result.facts["inputs"], "node_file") or None
    return {"digest": result.digest, "metrics": repr(metrics.to_dict("list")), **facts}


if __name__ == "__main__":
    root, *names = sys.argv[1:]
    rank = connected().rank
    os.chdir(Path(root, f"host{rank}"))
    errors = {}
    for name in names:
        try:
            run((CASES | ERRORS)[name], folder=name)
        except FedsimError as error:
            errors[name] = str(error)
    try:
        run(with_placeholders(np.array_split(range(N), connected().size)[rank]), folder="placeholders")
    except FedsimError as error:
        errors["placeholders"] = str(error)
    run(on(), variants={"own": {}, "server": FEDAVG}, folder="variants")
    everything = on(data=TABLE | {"file": f"{root}/{{node}}.csv"})
    run(everything | FEDAVG, variants={"own": {}, "all": {"algorithm": POOLED}}, folder=f"{root}/study")
    if connected().size == N:
        run(CASES["dadao"], schedule={"kind": "live", "horizon": 20}, folder="live")
    Path("errors.json").write_text(json.dumps(errors))
