"""Scenarios for jobs that postpone their observations."""

from dataclasses import dataclass

import networkx as nx
import numpy as np

import fedsim
from fedsim.results.frames import read_frames
from support import node_cases


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Custom(fedsim.SyncAlgorithm):
    eta: float = 0.01

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x - self.eta * f.gradient(s.x)))

    def state_metrics(self, s, f):
        return {"first": s.x[:, 0]}


class Declared(Custom):
    may_run_ahead = True


class WithMetric(Declared):
    def metrics(self, setting):
        return {"largest": lambda mean: float(mean.max())}


class Fragile(Custom):
    async def round(self, s, k, f, rng):
        assert s.x.abs().max() < 1e100
        return await super().round(s, k, f, rng)


ROUNDS = 40
BASE = {
    "topology": {"kind": "ring", "n": 7},
    "problem": {"kind": "quadratic", "dim": 4},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.01},
    "schedule": {"horizon": ROUNDS},
}
SERVER = {"kind": "server", "n": 7}
TABLE = {"data": {"kind": "breast_cancer", "normalise": "columns"}, "partition": {"kind": "iid", "held_out": 0.25}}
LOGISTIC = {"kind": "logistic", "l2": 0.1, **TABLE}
COMPRESSED = {"kind": "cdproxsgt", "eta": 0.1, "compress": {"kind": "top_k", "k": 2}}
DIFF2 = {"kind": "diff2_gossip", "eta": 0.5, "restart_period": 5, "clip_grad": 1.5, "clip_diff": 1.0}
PRIVATE = {
    "problem": {"kind": "shared_curvature", "records": 700, "dim": 3},
    "algorithm": DIFF2,
    "privacy": {"epsilon": 3, "delta": 1e-5, "trust": "local"},
}
POSTPONED = {
    "default": {"schedule": {"horizon": 150}},
    "networkx": {"topology": nx.lollipop_graph(4, 3)},
    "dadao": {"algorithm": {"kind": "dadao"}},
    "cdproxsgt": {"problem": LOGISTIC | {"composite": {"kind": "l1", "weight": 0.05}}, "algorithm": COMPRESSED},
    "fzoos": {
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "synthetic_quadratic", "dim": 2},
        "algorithm": {"kind": "fzoos_gossip", "features": 10, "gossip": 1, "local_steps": 1},
        "schedule": {"horizon": 16},
    },
    "diff2": PRIVATE,
    "balancing": {
        "problem": {"kind": "router_scores", "tokens": 56, "moe_num_experts": 4, "moe_top_k": 2},
        "algorithm": {"kind": "router_replay", "bias_rule": "sign", "bias_sync": "gossip"},
    },
    "network": {"problem": {"kind": "module", "hidden": [3], **TABLE}, "start": {"kind": "problem"}},
    "server": {"topology": SERVER, "algorithm": {"kind": "fedavg", "lr": 0.01, "participants": 3}},
    "byzantine": {"adversary": {"nodes": [4], "kind": "sign_flip"}},
    "custom": {"algorithm": Declared()},
    "only distance": {"record": {"metrics": ["distance"]}},
}
OWN_FILES = {name: node_cases.CASES[name] for name in ("dadao", "compressed", "diff2", "ridge", "router")}
OWN_FILES["network"] = node_cases.on("module", node_cases.NPZ | {"held_out": 0.2}, hidden=[3]) | {
    "record": {"metrics": ["accuracy", "test_perplexity", "own_test_loss"]}
}
OWN_FILES["fzoos"] = node_cases.on(weights="uniform") | {"algorithm": POSTPONED["fzoos"]["algorithm"]}
for name, sections in OWN_FILES.items():
    POSTPONED[f"files of {name}"] = {"topology": node_cases.RING, "schedule": {"horizon": 16}} | sections
OTHERS = {
    "other metrics": {"record": {"metrics": ["suboptimality", "stationarity", "relative_error", "own_loss.worst"]}},
    "intervals": {"record": {"every": 2, "intervals": {"loss": 14}}, "checkpoint": {"every": 9}},
    "spent privacy": PRIVATE | {"stop": {"epsilon": 2}},
    "target": {"algorithm": {"kind": "extra"}, "stop": {"distance": 0.1}},
    "best model": {"keep": {"best": "loss"}},
}
DIVERGING = {
    "huge metrics": {"algorithm": {"kind": "extra", "eta": 1e3}},
    "infinite state": {"algorithm": {"kind": "extra", "eta": 1e20}, "record": {"intervals": {"*": 100}}},
    "declared": {"algorithm": Declared(1e9)},
    "error after the divergence": {"algorithm": Fragile(1e9)},
    "both": {"algorithm": COMPRESSED | {"eta": 1e12}},
    "events": {"algorithm": {"kind": "a2cid2", "step": 1e6}},
    "private": PRIVATE | {"algorithm": DIFF2 | {"eta": 1e9, "restart_period": 40}},
}
CASES = POSTPONED | OTHERS | DIVERGING


def everything(folder):
    result = fedsim.load(folder)
    facts = {name: result.facts.get(name) for name in ("status", "error", "digest", "ending", "totals")}
    saved = read_frames(folder)
    frames = saved and {name: np.asarray(value).tobytes() for name, value in vars(saved).items()}
    return facts, [*result.metrics.drop(columns="wall_seconds").map(repr).to_dict().items()], frames
