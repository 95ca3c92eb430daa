"""Scenarios that `test_cuda.py` runs on a real GPU."""

ADAM = {"kind": "adam", "step": 0.01}
RUNS = {
    "dproxsgt": {"kind": "dproxsgt", "eta": 0.1, "clip": 1.0, "final": "prox", "batch": {"size": 4}},
    "pre_mix": {"kind": "dproxsgt", "eta": 0.1, "order": "semi_atc"},
    "top-k": {"kind": "cdproxsgt", "eta": 0.1, "compress": {"kind": "top_k", "ratio": 0.3}},
    "drawn": {"kind": "cdproxsgt", "eta": 0.1, "compress": {"kind": "qsgd", "levels": 8}, "compress_y": "natural"},
    "random-k": {"kind": "choco_sgd", "eta": 0.1, "compress": {"kind": "random_k", "ratio": 0.3}},
    "beer": {"kind": "beer", "eta": 0.1, "compress": "sign"},
    "decentralized_sgd": {"kind": "decentralized_sgd", "eta": 0.1},
    "deepstorm": {"kind": "deepstorm", "eta": 0.1, "batch": {"size": 4, "kind": "epoch"}},
    "all-reduce": {"kind": "allreduce_sgd", "eta": 0.1},
    "fedavg": {"kind": "fedavg", "participants": 3, "local_steps": 2, "optimiser": ADAM},
    "scaffold": {"kind": "scaffold", "participants": 3, "local_steps": 2, "optimiser": ADAM},
}
COMPOSITE = ("dproxsgt", "pre_mix", "top-k", "drawn")


def scenario(name):
    r = {"composite": {"kind": "group_lasso", "weight": 1.0e-3, "size": 5}} if name in COMPOSITE else {}
    server = name in ("fedavg", "scaffold")
    data = {"kind": "synthetic_classification", "samples": 9, "dim": 6, "classes": 3}
    return {
        "topology": {"kind": "server", "n": 5} if server else {"kind": "ring", "n": 5},
        "problem": {"kind": "module", "model": "mlp", "hidden": [4], "data": data, **r},
        "start": {"kind": "problem"},
        "algorithm": RUNS[name],
        "schedule": {"horizon": 4},
        "checkpoint": {"every": 2},
        "engine": {"device": "cuda"},
    }
