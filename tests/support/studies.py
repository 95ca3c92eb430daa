"""Small studies that are played alone and under launchers: rounds, events, mixtures of experts, private runs.

As a program with a folder, this module runs all that `write` put there: starting a job takes longer than they do.
"""

import json
import sys
from pathlib import Path

import numpy as np
from scipy import sparse

import fedsim
from support.private_cases import LOGISTIC, NETWORK, scenario

QUADRATIC = {"kind": "quadratic", "dim": 8}
RIDGE = {"kind": "ridge", "l2": 0.5, "data": {"kind": "diabetes", "normalise": "columns"}}
FEDERATED = {
    "topology": {"kind": "server", "n": 9},
    "problem": {
        **RIDGE,
        "partition": {"kind": "dirichlet_sizes", "alpha": 1},
        "weights": "uniform",  # as in a study with other methods, also where a variant is played alone
    },
}
CLIENTS = {
    "kind": "fedavg",
    "epochs": 2,
    "batch": {"size": 20},
    "optimiser": {"kind": "sgd", "step": 0.01},
    "participants": {"kind": "poisson", "rate": 0.4},
}
ROUNDS = {
    "name": "rounds",
    "topology": {"kind": "grid", "rows": 3, "columns": 5},
    "problem": RIDGE,
    "start": {"kind": "normal"},
    "algorithm": {"kind": "msda"},
    "schedule": {"horizon": 12},
    "record": {"every": 3},
    "checkpoint": {"every": 6},
    "cluster": {
        "compute": {"sample_seconds": 0.001, "speed": {"lognormal": 0.5}, "straggler": {"lognormal": 0.3}},
        "links": {"upload": {"choice": [1, 2, 5]}, "latency": 0.01, "server": {"upload": 10, "download": 10}},
    },
    "variants": {
        "msda": {},
        "adom": {"algorithm": {"kind": "adom_plus"}},
        "surrogates on a ring": {
            "topology": {"kind": "ring", "n": 5},
            "algorithm": {"kind": "fzoos_gossip", "features": 20, "local_steps": 2, "server_active": 3},
        },
        "multi consensus": {"algorithm": {"kind": "adom_plus", "multi_consensus": True}},
        "softmax": {
            "algorithm": {"kind": "adom_plus"},
            "problem": {"kind": "multinomial", "l2": 0.1, "data": {"kind": "iris", "normalise": "columns"}},
        },
        "blocks of two": {"engine.block": 2},
        "prox": {
            "problem": {**QUADRATIC, "composite": {"kind": "group_lasso", "weight": 0.2, "size": 2}},
            "algorithm": {"kind": "dproxsgt", "eta": 0.05, "final": "prox"},
        },
        "top": {
            "problem": {**QUADRATIC, "composite": {"kind": "l1", "weight": 0.2}},
            "algorithm": {"kind": "cdproxsgt", "eta": 0.05, "compress": {"kind": "top_k", "ratio": 0.4}},
        },
        "drawn": {
            "problem": QUADRATIC,
            "algorithm": {
                "kind": "cdproxsgt",
                "eta": 0.05,
                "compress": {"kind": "qsgd", "levels": 8, "block": 3},
                "compress_y": {"kind": "random_k", "ratio": 0.5},
            },
            "engine.block": 2,
        },
        "beer": {"problem": QUADRATIC, "algorithm": {"kind": "beer", "eta": 0.05, "compress": "natural"}},
        "choco": {"algorithm": {"kind": "choco_sgd", "eta": 0.05, "compress": "sign", "batch": {"size": 4}}},
        "deepstorm": {"algorithm": {"kind": "deepstorm", "eta": 0.05, "batch": {"size": 4, "kind": "epoch"}}},
        "one way": {
            "topology": {"kind": "exponential", "n": 15, "directed": True},
            "algorithm": {"kind": "push_diging", "eta": 0.02, "estimator": {"kind": "saga"}},
        },
        "pairs": {"mixing": {"kind": "matchings"}, "algorithm": {"kind": "extra", "eta": 0.05}, "engine.block": 2},
        "server": {"topology": {"kind": "server", "n": 7}, "algorithm": {"kind": "allreduce_sgd", "eta": 0.05}},
        "clients": {**FEDERATED, "algorithm": {**CLIENTS, "server": {"kind": "yogi", "step": 0.1}}},
        "controlled clients": {**FEDERATED, "algorithm": {**CLIENTS, "kind": "scaffold"}},
    },
}
OWN = """
from dataclasses import dataclass

from fedsim import EventAlgorithm


@dataclass(frozen=True)
class Clipped(EventAlgorithm):
    kind = "clipped"
    variables = ("x",)

    def start(self, x0, gradient, mean_gradient):
        return {"x": x0 - 0.01 * mean_gradient}

    def gradient(self, v, g, count):
        return {"x": v["x"] - 0.05 * g.clamp(-1.0, 1.0) / (1.0 + 0.1 * count)}

    def message(self, v):
        return v["x"]

    def gossip(self, v, own, other):
        return {"x": v["x"] - 0.5 * (own - other)}
"""
EVENTS = {
    "name": "events",
    "topology": {"kind": "random_geometric", "n": 13, "radius": 0.5, "seed": 3},
    "problem": RIDGE,
    "start": {"kind": "normal"},
    "algorithm": {"kind": "dadao"},
    "schedule": {"kind": "poisson", "horizon": 12},
    "record": {"every": 3},
    "checkpoint": {"every": 6},
    "variants": {
        "geometric": {},
        "star": {"topology": {"kind": "star", "n": 9}},
        "complete": {"topology": {"kind": "complete", "n": 8}},
        "momentum": {
            "topology": {"kind": "ring", "n": 11},
            "algorithm": {"kind": "a2cid2", "step": 0.02, "momentum": 0.5, "batch": {"size": 4, "kind": "epoch"}},
        },
        "sgd": {"algorithm": {"kind": "gossip_sgd", "step": 0.02, "batch": {"size": 3}}},
        "dual": {"algorithm": {"kind": "continuized"}},
        "averaging": {"problem": {"kind": "consensus", "dim": 5}, "algorithm": {"kind": "randomised_gossip"}},
        "waves": {"engine.player": "waves", "algorithm": {"kind": "gossip_sgd", "step": 0.02, "batch": {"size": 3}}},
        "functions": {"algorithm": {"kind": "own.py:Clipped"}},
        "budget": {"stop": {"gradients": 77}},
        "drawn": {
            "algorithm": {"kind": "gossip_sgd", "step": 0.02, "batch": {"size": 5, "kind": "poisson"}},
            "stop": {"samples": 300},
        },
    },
}
TINY = {
    "kind": "byte_language",
    "sequence": 16,
    "validation": 3,
    "d_model": 12,
    "heads": 2,
    "d_dense": 10,
    "d_expert": 7,
    "moe_num_experts": 8,
}
EXPERTS = {
    "name": "experts",
    "topology": {"kind": "server", "n": 4},
    "problem": TINY,
    "algorithm": {"kind": "moe_training", "bias_rule": "sign", "bias_update_rate": 0.01, "sequences": 3},
    "schedule": {"horizon": 4},
    "record": {"every": 2},
    "variants": {
        "dropless": {},
        "capacity, auxiliary loss, micro-batches": {
            "algorithm.capacity_factor": 1.0,
            "algorithm.accumulation": 2,
            "algorithm.aux_loss_coeff": 0.1,
            "algorithm.aux_loss_scope": "global_batch",
        },
        "one expert of eight for a token, hosts that differ": {
            "problem": {**TINY, "moe_top_k": 1, "shard": "contiguous", "dtype": "float64"}
        },
        "empty hosts": {"problem": {**TINY, "num_expert_groups": 4, "num_limited_groups": 1}},
        "replay": {
            "problem": {"kind": "router_scores", "tokens": 203, "fresh": True, "layers": 2, "workload": "hot_host"},
            "algorithm": {"kind": "router_replay", "bias_rule": "prop", "bias_update_rate": 0.05, "oracle": "each"},
        },
        "replay, own counts": {
            "problem": {"kind": "router_scores", "tokens": 203, "shard": "favourite"},
            "algorithm": {"kind": "router_replay", "bias_sync": "local", "bias_delay": 2, "capacity_factor": 1.25},
        },
        "gossip": {"topology": {"kind": "ring", "n": 4}, "algorithm.bias_sync": "gossip"},
        "replay, gossip": {
            "topology": {"kind": "ring", "n": 5},
            "problem": {"kind": "router_scores", "tokens": 203, "shard": "favourite"},
            "algorithm": {"kind": "router_replay", "bias_sync": "gossip", "bias_delay": 1},
        },
        "replay, quantiles": {
            "problem": {"kind": "router_scores", "tokens": 203, "shard": "ragged"},
            "algorithm": {"kind": "router_replay", "bias_rule": "qb"},
        },
    },
}


def with_multipliers(**multipliers):
    """Calibrating the noise of sampled releases takes each process seconds, so only one variant does it."""
    return {"delta": 1e-5, "relation": "zero_out", "multipliers": multipliers}


CLIPPED = {"kind": "diff2_gd", "eta": 0.25, "restart_period": 3, "clip_grad": 0.5, "clip_diff": 0.3}
SAMPLED = {"eta": 0.25, "clip_grad": 0.5, "batch_rate": 0.4}
PRIVATE = {
    **scenario(CLIPPED, LOGISTIC, {"epsilon": 2.0, "relation": "zero_out"}, n=7, rounds=6),
    "checkpoint": {"every": 3},
    "variants": {
        "central": {},
        "secagg": {"privacy.trust": "secagg"},
        "local": {"privacy.trust": "local", "engine.block": 2},
        "network": {
            "problem": {**NETWORK, "activation": "tanh"},
            "start": {"kind": "problem"},
            "algorithm": {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1.0},
        },
        "local steps": {
            "algorithm": {**CLIPPED, "kind": "diff2_bvr_l_sgd", "clip_local": 0.3, "local_steps": 3, "batch_rate": 0.5},
            "privacy": with_multipliers(refresh=4.0, difference=6.0, local=5.0),
        },
        "sgd": {"algorithm": {**SAMPLED, "kind": "dp_sgd"}},
        "momentum": {
            "algorithm": {**SAMPLED, "kind": "dp_srm", "clip_diff": 0.3},
            "privacy": with_multipliers(gradient=3.0),
        },
        "gossip": {
            "topology": {"kind": "ring", "n": 7},
            "algorithm": {**CLIPPED, "kind": "diff2_gossip"},
            "privacy.trust": "local",
        },
        "unprotected": {"privacy": None},
    },
}  # fmt: skip
STUDIES = {"rounds": ROUNDS, "events": EVENTS, "experts": EXPERTS, "private": PRIVATE}
SPARSE = {
    "topology": {"kind": "ring", "n": 5},
    "algorithm": {"kind": "choco_sgd", "eta": 0.5, "compress": {"kind": "top_k", "ratio": 0.1}},
    "checkpoint": {},
}


def sparse_records():
    """Return features that are too many to be stored dense, with three entries in a record, and their labels."""
    generator = np.random.default_rng(0)
    entries = np.arange(9000, dtype=np.int32)
    features = sparse.csr_array((generator.normal(size=9000).round(3), (entries // 3, entries * 7 % 6001)))
    return features, generator.choice([-1, 1], 3000)


def write(folder):
    """Write the studies as files, once for all ranks."""
    from sklearn.datasets import dump_svmlight_file

    (folder / "own.py").write_text(OWN)
    features, labels = sparse_records()
    dump_svmlight_file(features, labels, str(folder / "sparse.svm"))
    for name, content in STUDIES.items():
        (folder / f"{name}.yaml").write_text(json.dumps(content))


def play(folder):
    """Run every study in a separate folder."""
    for name in STUDIES:
        fedsim.run(folder / f"{name}.yaml", folder=folder / name)


def play_sparse(folder, resumes):
    """Run six rounds on sparse features from a file and from a matrix, optionally with a resume after three."""
    for name, data in (("file", {"kind": "libsvm", "file": str(folder / "sparse.svm")}), ("matrix", sparse_records())):
        problem = {"kind": "logistic", "l2": 0.1, "data": data}
        fedsim.run(SPARSE, problem=problem, schedule={"horizon": 3 if resumes else 6}, folder=folder / name)
        if resumes:
            objects = {"problem": problem} if name == "matrix" else {}
            fedsim.resume(folder / name, overrides=["schedule.horizon=6"], **objects)


if __name__ == "__main__":
    play(Path(sys.argv[1]))
    play_sparse(Path(sys.argv[1]), resumes=True)
