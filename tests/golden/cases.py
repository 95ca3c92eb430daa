"""One small scenario for every registered algorithm, spread over problems, graphs, batches and compressors.

Every commit plays them that is compared with another. Where a key or a kind is renamed, the case becomes a list, the
new spelling first: a commit plays the first one that it accepts.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

Section = dict[str, Any]

NUMBERS = {"kind": "synthetic_regression", "samples": 8, "dim": 5, "heterogeneity": 1.0}
CLASSES = {"kind": "synthetic_classification", "samples": 8, "dim": 5, "classes": 3}
RIDGE = {"kind": "ridge", "l2": 0.5, "data": NUMBERS}
LOGISTIC = {"kind": "logistic", "l2": 0.1, "data": {**CLASSES, "classes": 2}}
SOFTMAX = {"kind": "multinomial", "l2": 0.1, "data": CLASSES}
QUADRATIC = {"kind": "quadratic", "dim": 6}
AVERAGE = {"kind": "consensus", "dim": 3}
NETWORK = {"kind": "module", "hidden": [4], "data": CLASSES, "dtype": "float32"}
NORMED = {
    "kind": "module",
    "model": f"{Path(__file__).with_name('client.py')}:normed",
    "data": CLASSES,
    "dtype": "float64",
}
BLACK_BOX = {"kind": "synthetic_quadratic", "dim": 4}
TEXT = str(Path(__file__).parents[2] / "LICENSE")  # Python's own text, the default, differs between its versions
LANGUAGE = {
    "kind": "byte_language",
    "corpus": TEXT,
    "sequence": 9,
    "validation": 2,
    "moe_num_experts": 10,
    "d_model": 12,
    "dtype": "float32",
}
SCORES = {"kind": "router_scores", "tokens": 47, "fresh": True, "layers": 2}

UNEQUAL = {"kind": "dirichlet_sizes", "alpha": 5.0, "min_size": 3}

RING = {"kind": "ring", "n": 6}
GRID = {"kind": "grid", "rows": 2, "columns": 4}
STAR = {"kind": "star", "n": 6}
GEOMETRIC = {"kind": "random_geometric", "n": 8, "radius": 0.6, "seed": 3}
ONE_WAY = {"kind": "exponential", "n": 7, "directed": True}
SERVER = {"kind": "server", "n": 5}

CLUSTER = {"compute": {"gradient_seconds": 0.1, "speed": [1.0, 1.0, 0.7, 0.5, 0.3]}, "links": {"upload": 1e9}}
LOSSY = {
    "compute": {"gradient_seconds": 0.1, "speed": {"lognormal": 0.4}},
    "links": {"upload": 0.02, "latency": 0.05},
    "loss": 0.3,
    "churn": {"up": 0.5, "down": 0.1},
}
CLIENT = f"{Path(__file__).with_name('client.py')}:client"
PROGRAMS = Path(__file__).parents[1] / "support" / "programs.py"

FEW = {"size": 3}
EPOCH = {"size": 3, "kind": "epoch"}
LOCAL = {"local_steps": 3, "optimiser": {"kind": "sgd", "step": 0.05}}
CLIPPED = {"eta": 0.2, "clip_grad": 0.5}
CORRECTED = {**CLIPPED, "restart_period": 3, "clip_diff": 0.4}
PRIVATE = {"epsilon": 2.0, "delta": 1e-5, "relation": "zero_out"}


def tolerance(name: str) -> dict[str, float]:
    """Return by how much the metrics of a case may differ between processors, as arguments of `math.isclose`."""
    case = CASES[name]
    problem = (case[0] if isinstance(case, list) else case)["problem"]
    if problem.get("dtype") == "float32":
        return {"rel_tol": 1e-3, "abs_tol": 1e-9}
    if problem["kind"].startswith(str(PROGRAMS)):  # The solver's last iteration may differ.
        return {"rel_tol": 1e-6, "abs_tol": 1e-9}
    # torch samples the first weights of this model in single precision, before fedsim converts them. Their last bit,
    # which is 1e-7 of their size, depends on whether the processor fuses a multiplication with an addition.
    if problem.get("model") == NORMED["model"]:
        return {"rel_tol": 1e-6, "abs_tol": 1e-18}
    return {"rel_tol": 1e-9, "abs_tol": 1e-18}


def _case(topology: Section, problem: Section, algorithm: Section, **sections: Section) -> Section:
    """Return a scenario that leaves its last state in a checkpoint; nodes of a graph start apart."""
    start = {} if topology is SERVER else {"start": {"kind": "normal"}}
    length = {"schedule": {"horizon": 6}, "record": {"every": 6}, "checkpoint": {"every": 6}}
    return {"topology": topology, "problem": problem, "algorithm": algorithm, **start, **length, **sections}


CASES: dict[str, Section | list[Section]] = {
    "dadao": _case(GRID, RIDGE, {"kind": "dadao"}),
    "dadao, optimal rates": _case(GEOMETRIC, LOGISTIC, {"kind": "dadao"}, rates={"kind": "sdp"}),
    "dadao, huber": _case(
        RING, {**RIDGE, "kind": "linear", "loss": {"kind": "huber", "delta": 0.7}}, {"kind": "dadao"}
    ),
    "a2cid2": _case(RING, LOGISTIC, {"kind": "a2cid2", "step": 0.05, "momentum": 0.5, "batch": EPOCH}),
    "gossip_sgd": _case(GEOMETRIC, NETWORK, {"kind": "gossip_sgd", "step": 0.05, "batch": FEW}),
    "asy_sonata": _case(ONE_WAY, RIDGE, {"kind": "asy_sonata", "eta": 0.03}),
    "asy_sonata, lossy cluster": _case(ONE_WAY, LOGISTIC, {"kind": "asy_sonata", "eta": 0.05}, cluster=LOSSY),
    "swift": _case(GEOMETRIC, NETWORK, {"kind": "swift", "eta": 0.05, "period": 2, "batch": FEW}),
    "randomised_gossip": _case(STAR, AVERAGE, {"kind": "randomised_gossip"}),
    "accelerated_gossip": _case(RING, AVERAGE, {"kind": "accelerated_gossip"}),
    "continuized": _case(GRID, RIDGE, {"kind": "continuized"}),
    "opapc": _case(GRID, RIDGE, {"kind": "opapc"}),
    "msda": _case(GRID, RIDGE, {"kind": "msda"}),
    "adom_plus": _case(STAR, SOFTMAX, {"kind": "adom_plus", "multi_consensus": True}),
    "dproxsgt": _case(
        RING,
        {**NETWORK, "composite": {"kind": "l1", "weight": 1e-3}},
        {"kind": "dproxsgt", "eta": 0.1, "batch": EPOCH},
    ),
    "dproxsgt, hinge": _case(RING, {**LOGISTIC, "kind": "linear", "loss": "hinge"}, {"kind": "dproxsgt", "eta": 0.1}),
    "cdproxsgt": _case(
        GRID,
        {**QUADRATIC, "composite": {"kind": "group_lasso", "weight": 0.2, "size": 2}},
        {
            "kind": "cdproxsgt",
            "eta": 0.05,
            "compress": {"kind": "top_k", "ratio": 0.4},
            "compress_y": {"kind": "qsgd", "levels": 8},
        },
    ),
    "gradient_tracking": _case(STAR, SOFTMAX, {"kind": "gradient_tracking", "eta": 0.05}),
    "prox_gt_sa": _case(RING, RIDGE, {"kind": "prox_gt_sa", "eta": 0.05}),
    "deepstorm": _case(GRID, LOGISTIC, {"kind": "deepstorm", "eta": 0.05, "batch": FEW}),
    "decentralized_sgd": [
        _case(RING, LOGISTIC, {"kind": kind, "eta": 0.05, "batch": FEW}) for kind in ("decentralized_sgd", "dpsgd")
    ],
    "allreduce_sgd": _case(SERVER, NETWORK, {"kind": "allreduce_sgd", "eta": 0.05, "batch": FEW}),
    "extra": _case(GRID, RIDGE, {"kind": "extra", "eta": 0.05}),
    "exact_diffusion": _case(STAR, LOGISTIC, {"kind": "exact_diffusion", "eta": 0.05}),
    "nids": _case(RING, {**QUADRATIC, "composite": {"kind": "l1", "weight": 0.1}}, {"kind": "nids", "eta": 0.05}),
    "dgd": _case(RING, LOGISTIC, {"kind": "dgd", "eta": 0.05}),
    "atc": _case(STAR, LOGISTIC, {"kind": "atc", "eta": 0.05}),
    "diging": _case(GRID, RIDGE, {"kind": "diging", "eta": 0.05}),
    "led": _case(RING, LOGISTIC, {"kind": "led", "eta": 0.05, "batch": FEW}),
    "proxskip": _case(GRID, RIDGE, {"kind": "proxskip", "eta": 0.05}),
    "k_gt": _case(STAR, LOGISTIC, {"kind": "k_gt", "eta": 0.05, "local_steps": 3}),
    "admm": _case(GRID, RIDGE, {"kind": "admm"}),
    "relaxed_admm": _case(STAR, RIDGE, {"kind": "relaxed_admm"}),
    "dlm": _case(RING, LOGISTIC, {"kind": "dlm"}),
    "lt_admm": _case(STAR, RIDGE, {"kind": "lt_admm", "eta": 0.05}),
    "decentlam": _case(RING, SOFTMAX, {"kind": "decentlam", "eta": 0.05, "batch": EPOCH}),
    "qg_dsgdm": _case(GRID, NETWORK, {"kind": "qg_dsgdm", "eta": 0.05, "batch": FEW}),
    "lead": _case(GRID, QUADRATIC, {"kind": "lead", "eta": 0.05}),
    "clipped_gossip": _case(RING, LOGISTIC, {"kind": "clipped_gossip", "eta": 0.05, "radius": 0.5}),
    "sgp": _case(ONE_WAY, LOGISTIC, {"kind": "sgp", "eta": 0.05, "batch": FEW}),
    "push_diging": _case(ONE_WAY, RIDGE, {"kind": "push_diging", "eta": 0.05}),
    "ab": _case(ONE_WAY, QUADRATIC, {"kind": "ab", "eta": 0.05}),
    "choco_sgd": _case(RING, NETWORK, {"kind": "choco_sgd", "eta": 0.05, "compress": "sign"}),
    "beer": _case(GRID, QUADRATIC, {"kind": "beer", "eta": 0.05, "compress": {"kind": "random_k", "ratio": 0.5}}),
    "fzoos": _case(
        SERVER,
        BLACK_BOX,
        {
            "kind": "fzoos",
            "features": 40,
            "local_steps": 3,
            "candidates": 9,
            "server_candidates": 9,
            "server_active": 5,
        },
    ),
    "fedzo": _case(SERVER, BLACK_BOX, {"kind": "fedzo", "local_steps": 3}),
    "fzoos_gossip": _case(
        RING,
        BLACK_BOX,
        {"kind": "fzoos_gossip", "features": 40, "local_steps": 3, "candidates": 9, "server_active": 0},
        start={"kind": "problem"},
    ),
    "fedzo_gossip": _case(GRID, BLACK_BOX, {"kind": "fedzo_gossip", "local_steps": 3}),
    "fedprox_zo": _case(SERVER, BLACK_BOX, {"kind": "fedprox_zo", "local_steps": 3}),
    "scaffold_zo": _case(SERVER, BLACK_BOX, {"kind": "scaffold_zo", "local_steps": 3, "participants": 3}),
    "fd_sgd": _case(SERVER, BLACK_BOX, {"kind": "fd_sgd", "step": 0.01}),
    "fedavg": _case(SERVER, NETWORK, {"kind": "fedavg", **LOCAL, "batch": EPOCH, "participants": 3}),
    "fedsam": _case(SERVER, SOFTMAX, {"kind": "fedsam", **LOCAL, "rho": 0.1}),
    "fedprox": _case(SERVER, SOFTMAX, {"kind": "fedprox", **LOCAL, "gamma": 0.1}),
    "scaffold": _case(SERVER, LOGISTIC, {"kind": "scaffold", **LOCAL, "participants": 3}),
    "fednova": _case(
        SERVER,
        {**LOGISTIC, "partition": UNEQUAL},
        {"kind": "fednova", "epochs": 1, "optimiser": LOCAL["optimiser"], "batch": EPOCH},
    ),
    "feddyn": _case(SERVER, LOGISTIC, {"kind": "feddyn", **LOCAL, "alpha": 0.1, "participants": 3}),
    "diloco": _case(
        SERVER, NETWORK, {"kind": "diloco", "local_steps": 3, "optimiser": {"kind": "adamw", "step": 0.05}}
    ),
    "diloco, compressed and overlapped": _case(
        SERVER,
        {**NETWORK, "hidden": [6, 4], "dtype": "float64"},
        {
            "kind": "diloco",
            "local_steps": 3,
            "batch": FEW,
            "optimiser": {"kind": "muon", "step": 0.05, "warm_up_steps": 4},
            "fragments": 2,
            "delay": 2,
            "keep": 0.5,
            "compress": {"kind": "top_k", "ratio": 0.3, "values": "int4", "block": 16},
        },
    ),
    "fedavg_ft": _case(SERVER, NETWORK, {"kind": "fedavg_ft", **LOCAL, "tune_steps": 2}),
    "ditto": _case(SERVER, NETWORK, {"kind": "ditto", **LOCAL, "batch": EPOCH, "participants": 3}),
    "pfedme": _case(SERVER, NETWORK, {"kind": "pfedme", **LOCAL, "batch": FEW, "inner_steps": 2}),
    "fedper": _case(SERVER, {**NETWORK, "local": ["2"]}, {"kind": "fedper", **LOCAL, "participants": 3}),
    "fedrep": _case(SERVER, {**NETWORK, "local": ["2"]}, {"kind": "fedrep", **LOCAL, "personal": 2}),
    "fedbn": _case(SERVER, {**NORMED, "local": ["BatchNorm*"]}, {"kind": "fedbn", **LOCAL}),
    "moon": _case(SERVER, NORMED, {"kind": "moon", **LOCAL, "participants": 3}),
    "fedproto": _case(SERVER, NORMED, {"kind": "fedproto", **LOCAL, "participants": 3, "predict": "nearest"}),
    "ifca": _case(SERVER, NORMED, {"kind": "ifca", **LOCAL, "participants": 3, "spread": 0.1}),
    "dfedavg": _case(RING, LOGISTIC, {"kind": "dfedavg", "eta": 0.05, "momentum": 0.5, "batch": FEW}),
    "local_only": _case(SERVER, NETWORK, {"kind": "local_only", **LOCAL, "batch": EPOCH, "participants": 3}),
    "local_only on a ring": _case(RING, LOGISTIC, {"kind": "local_only", **LOCAL}),
    "centralised": _case(SERVER, NETWORK, {"kind": "centralised", **LOCAL, "batch": EPOCH}),
    "centralised, unequal clients": _case(
        SERVER,
        {**LOGISTIC, "partition": UNEQUAL},
        {"kind": "centralised", "epochs": 1, "optimiser": LOCAL["optimiser"], "batch": EPOCH},
    ),
    "ef21": _case(SERVER, SOFTMAX, {"kind": "ef21", "eta": 0.05, "participants": 3}),
    "diana": _case(SERVER, SOFTMAX, {"kind": "diana", "eta": 0.05}),
    "own_client": _case(SERVER, RIDGE, {"kind": "own_client", "client": CLIENT}),
    "fedasync": _case(SERVER, LOGISTIC, {"kind": "fedasync", **LOCAL}, cluster=CLUSTER),
    "fedbuff": _case(SERVER, LOGISTIC, {"kind": "fedbuff", **LOCAL, "buffer": 3}, cluster=CLUSTER),
    "fednl": _case(SERVER, SOFTMAX, {"kind": "fednl", "rank": 15}, schedule={"horizon": 2}),
    "dane": _case(SERVER, RIDGE, {"kind": "dane", "mu": 2.0}),
    "heterofl": _case(SERVER, NETWORK, {"kind": "heterofl", "eta": 0.1, "rates": [1, 0.5], "participants": 3}),
    "fltrust": _case(SERVER, SOFTMAX, {"kind": "fltrust", "eta": 0.1, "batch": FEW}, adversary={"nodes": [3]}),
    "sign_sgd": _case(SERVER, LOGISTIC, {"kind": "sign_sgd", "eta": 0.05, "momentum": 0.5}, adversary={"nodes": [3]}),
    "hierarchical_fedavg": _case(
        {"kind": "complete", "n": 5}, RIDGE, {"kind": "hierarchical_fedavg", "eta": 0.05, "group": 2}
    ),
    "median_sgd": _case(SERVER, RIDGE, {"kind": "median_sgd", "eta": 0.05, "tau": 0.5, "batch": FEW}),
    "fednest": _case(
        SERVER,
        {"kind": "ridge_tuning", "data": NUMBERS},
        {"kind": "fednest", "alpha": 0.1, "beta": 0.05, "smoothness": 10, "terms": 2},
    ),
    "extragradient": _case(RING, {"kind": "game"}, {"kind": "extragradient", "eta": 0.1}),
    "dual_diffusion": _case(RING, {"kind": "allocation"}, {"kind": "dual_diffusion", "primal": 0.3, "dual": 0.5}),
    "admm, polytopes": _case(RING, {"kind": f"{PROGRAMS}:polytopes"}, {"kind": "admm", "penalty": 0.7}),
    "relaxed_admm, links": _case(RING, {"kind": f"{PROGRAMS}:links"}, {"kind": "relaxed_admm"}),
    "nids, dispatch": _case(STAR, {"kind": f"{PROGRAMS}:dispatch"}, {"kind": "nids", "eta": 0.6}),
    "extra, balls": _case(RING, {**RIDGE, "composite": {"kind": f"{PROGRAMS}:Balls"}}, {"kind": "extra"}),
    "cbo": _case(SERVER, BLACK_BOX, {"kind": "cbo", "alpha": 5, "dt": 0.1, "sigma": 1}),
    "zo_rank_sgd": _case(SERVER, BLACK_BOX, {"kind": "zo_rank_sgd", "eta": 0.05, "mu": 0.01, "m": 4, "k": 2}),
    "decomfl": _case(SERVER, LOGISTIC, {"kind": "decomfl", "eta": 0.05, "mu": 0.01, "participants": 2}),
    "diff2_gd": _case(SERVER, LOGISTIC, {"kind": "diff2_gd", **CORRECTED}, privacy=PRIVATE),
    "diff2_gd, squared sigmoid": _case(
        SERVER,
        {**LOGISTIC, "kind": "linear", "loss": "squared_sigmoid"},
        {"kind": "diff2_gd", **CORRECTED},
        privacy=PRIVATE,
    ),
    "diff2_bvr_l_sgd": _case(
        SERVER,
        LOGISTIC,
        {"kind": "diff2_bvr_l_sgd", **CORRECTED, "clip_local": 0.4, "local_steps": 3, "batch_rate": 0.6},
        privacy=PRIVATE,
    ),
    "dp_gd": _case(SERVER, NETWORK, {"kind": "dp_gd", **CLIPPED}, privacy=PRIVATE),
    "dp_sgd": _case(SERVER, LOGISTIC, {"kind": "dp_sgd", **CLIPPED, "batch_rate": 0.5}, privacy=PRIVATE),
    "dp_srm": _case(
        SERVER, LOGISTIC, {"kind": "dp_srm", **CLIPPED, "clip_diff": 0.4, "batch_rate": 0.5}, privacy=PRIVATE
    ),
    "dp_fedavg": _case(
        SERVER,
        LOGISTIC,
        {"kind": "dp_fedavg", "eta": 0.05, "local_steps": 3, "clip_model": 0.5, "client_rate": 0.5},
        privacy={**PRIVATE, "unit": "user"},
    ),
    "diff2_gossip": _case(RING, LOGISTIC, {"kind": "diff2_gossip", **CORRECTED}, privacy={**PRIVATE, "trust": "local"}),
    "dp_gossip": _case(STAR, LOGISTIC, {"kind": "dp_gossip", **CLIPPED}, privacy={**PRIVATE, "trust": "local"}),
    "moe_training": _case(SERVER, LANGUAGE, {"kind": "moe_training"}),
    "router_replay": _case(SERVER, SCORES, {"kind": "router_replay"}),
    "moe_training, quantile": _case(SERVER, LANGUAGE, {"kind": "moe_training", "bias_rule": "quantile", "ema": 0.3}),
    "router_replay, quantile": _case(
        RING, SCORES, {"kind": "router_replay", "bias_rule": "quantile", "bias_sync": "gossip"}
    ),
    "router_replay, custom rule": _case(
        SERVER,
        SCORES,
        {"kind": "router_replay", "bias_rule": {"kind": f"{Path(__file__).with_name('client.py')}:rule", "decay": 0.6}},
    ),
}
ON_TWO_RANKS = ("dadao", "a2cid2", "dproxsgt", "cdproxsgt", "fedavg", "diff2_gd", "moe_training")
