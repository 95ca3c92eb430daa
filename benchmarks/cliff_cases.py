"""The scenarios of `cliffs.py`, each as a function of its sizes."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import scipy.sparse

Section = dict[str, Any]
AXES = ("nodes", "records", "parameters", "edges", "rounds")
SEEDS = itertools.count(1)  # Every measurement has new data, so that no cache hides the set-up.


@dataclass(frozen=True)
class Size:
    """Sizes of a scenario. `degree` is None for a ring."""

    nodes: int = 40
    records: int = 300
    dim: int = 20
    degree: int | None = None
    is_skewed: bool = False

    def tenfold(self, axis: str) -> Size:
        """Return the sizes with one axis multiplied by ten."""
        if axis == "nodes":
            return replace(self, nodes=10 * self.nodes, records=self.records // 10)
        if axis == "records":
            return replace(self, records=10 * self.records)
        if axis == "parameters":
            return replace(self, dim=10 * self.dim)
        if axis == "skew":
            return replace(self, is_skewed=True)
        return replace(self, degree=min(10 * (self.degree or 2), self.nodes - 2))


@dataclass(frozen=True)
class Case:
    """A scenario as a function of its sizes, and the growth that its arithmetic needs."""

    name: str
    problem: Callable[[Size, bool], Section]
    algorithm: Section
    sections: Section = field(default_factory=dict)
    size: Size = field(default_factory=Size)
    axes: tuple[str, ...] = AXES
    modes: tuple[str, ...] = ("bare",)
    reads_all_records: bool = False
    server: bool = False
    shortest: int = 2
    needs: dict[str, float] = field(default_factory=dict)

    def scenario(self, size: Size, mode: str) -> Section:
        """Return the scenario without its horizon."""
        topology: Section = {"kind": "server" if self.server else "ring", "n": size.nodes}
        if size.degree:
            topology = {"kind": "random_regular", "n": size.nodes, "degree": size.degree, "seed": next(SEEDS)}
        problem = self.problem(size, mode == "test")
        scenario = {"topology": topology, "problem": problem, "algorithm": self.algorithm, "data_seed": next(SEEDS)}
        if problem["kind"] in ("module", "byte_language", "synthetic_quadratic"):
            scenario["start"] = {"kind": "problem"}
        if mode == "bare":  # The noise of two costly observations would hide the rounds between them.
            is_routing = problem["kind"] in ("byte_language", "router_scores")
            scenario["record"] = {"metrics": ["maxvio" if is_routing else "consensus"]}
        return scenario | self.sections

    def need(self, axis: str, mode: str) -> float:
        """Return the largest factor by which the arithmetic of a round grows."""
        records = 10 if self.reads_all_records or mode != "bare" else 1
        return ({"records": records, "rounds": 1, "skew": 1} | self.needs).get(axis, 10)


# Problems


def table(kind: str, classes: int = 2, **keys: Any) -> Callable[[Size, bool], Section]:
    """Return a problem on dense synthetic records."""

    def problem(size: Size, has_test_set: bool) -> Section:
        data: Section = {"kind": "synthetic_classification", "classes": classes}
        if kind in ("least_squares", "ridge"):
            data = {"kind": "synthetic_regression"}
        data |= {"samples": size.records, "dim": size.dim} | ({"held_out": 0.2} if has_test_set else {})
        return {"kind": kind, "data": data, **keys}

    return problem


def arrays(kind: str, classes: int = 2, nonzeros: int | None = None, **keys: Any) -> Callable[[Size, bool], Section]:
    """Return a problem on one table. With `nonzeros` in each record, it is sparse and 100 times as wide."""

    def problem(size: Size, has_test_set: bool) -> Section:
        rng = np.random.default_rng(next(SEEDS))
        rows = size.nodes * size.records
        if nonzeros:
            columns = rng.integers(100 * size.dim, size=rows * nonzeros)
            places = np.repeat(np.arange(rows), nonzeros), columns
            features = scipy.sparse.csr_matrix((rng.random(len(columns)), places), shape=(rows, 100 * size.dim))
        else:
            features = rng.standard_normal((rows, size.dim))
        labels = rng.integers(classes, size=rows)
        problem = {"kind": kind, "data": (features, labels, {"held_out": 0.2 * has_test_set}), **keys}
        if size.is_skewed:
            large, others = np.split(np.arange(rows), [10 * size.records])
            problem["partition"] = [part.tolist() for part in (large, *np.array_split(others, size.nodes - 1))]
        return problem

    return problem


def black_box(size: Size, _: bool) -> Section:
    return {"kind": "synthetic_quadratic", "dim": size.dim}


def language(size: Size, _: bool) -> Section:
    return {"kind": "byte_language", "sequence": 16, "moe_layers": 1, "moe_num_experts": size.dim, "d_model": 16}


def router(size: Size, _: bool) -> Section:
    return {"kind": "router_scores", "tokens": size.nodes * size.records, "moe_num_experts": size.dim}


def cases() -> Iterator[Case]:
    """Yield the cases of DADAO, DProxSGT, CDProxSGT, FZooS, DIFF2 and balancing."""
    every_mode = ("bare", "metrics", "test")
    logistic, softmax = table("logistic", l2=0.1), table("multinomial", 4)
    perceptron = table("module", 4, hidden=[16])
    unequal = {"kind": "dirichlet_sizes", "alpha": 0.5, "min_size": 2}
    no_edges = ("nodes", "records", "parameters", "rounds")
    sizes, widths = ("nodes", "records", "parameters"), ("nodes", "parameters")

    # On a ring, the theory asks for n^2 exchanges in a unit of time. So DADAO runs on a graph that mixes well.
    dadao = {"kind": "dadao"}
    regular = Size(degree=4)
    batch = {"batch": {"size": 8}}
    yield Case("dadao", logistic, dadao, size=regular, modes=every_mode, reads_all_records=True)
    yield Case(
        "dadao squares",
        table("least_squares"),
        dadao,
        size=replace(regular, records=600),
        axes=sizes,
        modes=("bare", "metrics"),
        reads_all_records=True,
    )
    for kind in ("degree", "sdp"):
        yield Case(
            f"dadao {kind}", logistic, dadao | batch, {"rates": {"kind": kind}}, Size(24, degree=4), ("nodes", "edges")
        )
    for kind in ("with_replacement", "epoch", "poisson"):
        yield Case(f"dadao {kind}", logistic, dadao | {"batch": {"size": 8, "kind": kind}}, size=regular, axes=no_edges)
    yield Case("dadao softmax", table("multinomial", 4, l2=0.1), dadao | batch, size=regular, axes=sizes)
    yield Case(
        "dadao perceptron",
        table("module", 4, hidden=[16], l2=0.1, L=10, mu=0.1),
        dadao | batch,
        size=regular,
        axes=no_edges,
        modes=("bare", "test"),
    )
    yield Case("dadao sparse", arrays("logistic", nonzeros=10, l2=0.1), dadao | batch, size=regular, axes=sizes)

    plain = {"kind": "dproxsgt", "eta": 0.01} | batch
    l1 = {"kind": "l1", "weight": 1e-3}
    yield Case("dproxsgt", softmax, plain, modes=every_mode)
    yield Case("dproxsgt lasso", table("logistic", l2=0.01, composite=l1), plain, axes=sizes, modes=every_mode)
    yield Case("dproxsgt full", softmax, {"kind": "dproxsgt", "eta": 0.01}, axes=sizes, reads_all_records=True)
    for kind in ("epoch", "full_batches", "poisson"):
        yield Case(f"dproxsgt {kind}", softmax, plain | {"batch": {"size": 8, "kind": kind}}, axes=("nodes", "records"))
    for kind in ("saga", "svrg", "sarah"):
        yield Case(
            f"dproxsgt {kind}",
            softmax,
            plain | {"estimator": {"kind": kind}},
            axes=("nodes", "records"),
            reads_all_records=kind != "saga",
        )
    for term in (
        {"kind": "elastic_net", "l1": 1e-3, "l2": 1e-3},
        {"kind": "group_lasso", "weight": 1e-3, "size": 4},
        {"kind": "mcp", "weight": 1e-3, "g": 3},
        {"kind": "scad", "weight": 1e-3},
        {"kind": "box", "low": -1, "high": 1},
        {"kind": "ball", "radius": 1},
        {"kind": "non_negative"},
    ):
        yield Case(f"dproxsgt {term['kind']}", table("multinomial", 4, composite=term), plain, axes=widths)
    yield Case("dproxsgt perceptron", perceptron, plain, axes=no_edges, modes=every_mode)
    exact, softplus = {"kind": "dproxsgt", "eta": 0.01}, arrays("module", 4, hidden=[16], activation="softplus")
    for name, keys in (("softmax", {"kind": "multinomial"}), ("perceptron", {"kind": "module", "hidden": [16]})):
        yield Case(
            f"dproxsgt unequal {name}", arrays(classes=4, **keys), plain, axes=("skew",), modes=("bare", "metrics")
        )
        yield Case(f"dproxsgt unequal full {name}", arrays(classes=4, **keys), exact, axes=("skew",))
        yield Case(f"dproxsgt dirichlet {name}", arrays(classes=4, partition=unequal, **keys), plain, axes=sizes[:2])
        own = arrays(classes=4, partition={"kind": "iid", "held_out": 0.2}, **keys)
        yield Case(f"dproxsgt own tests {name}", own, plain, size=Size(20, 600), axes=("nodes",), modes=("metrics",))
    yield Case("dproxsgt unequal full softplus", softplus, exact, axes=("skew",))
    yield Case(
        "dproxsgt poisson softplus",
        softplus,
        plain | {"batch": {"size": 8, "kind": "poisson"}},
        size=Size(20),
        axes=("nodes", "records"),
    )
    yield Case(
        "dproxsgt sparse",
        arrays("logistic", nonzeros=10, l2=0.01, composite=l1),
        plain,
        axes=sizes,
        modes=("bare", "test"),
    )
    on_graphs = ("nodes", "edges", "rounds")
    for kind in ("matchings", "one_peer"):
        yield Case(f"dproxsgt {kind}", softmax, plain, {"mixing": {"kind": kind}}, axes=on_graphs)
    yield Case("dproxsgt matcha", softmax, plain, {"mixing": {"kind": "matcha"}}, Size(4), ("nodes", "rounds"))
    for name, channel in (("noise", {"noise": 1e-3}), ("drops", {"drop": 0.1}), ("delays", {"delay": {"max": 3}})):
        yield Case(f"dproxsgt channel {name}", softmax, plain, {"channel": channel}, axes=(*on_graphs, "parameters"))

    compressed = plain | {"kind": "cdproxsgt"}
    yield Case("cdproxsgt", softmax, compressed, modes=("bare", "test"))
    yield Case(
        "cdproxsgt perceptron",
        perceptron,
        compressed | {"compress": {"kind": "top_k", "ratio": 0.3, "scope": "tensor"}},
        axes=(*widths, "edges"),
    )
    for name, keys in (
        ("top_k", {"ratio": 0.1, "block": 20, "values": "int8"}),
        ("random_k", {"ratio": 0.3}),
        ("qsgd", {"scaled": True}),
        ("uniform", {"scaled": True}),
        ("natural", {}),
        ("sign", {}),
        ("low_precision", {}),
    ):
        yield Case(f"cdproxsgt {name}", softmax, compressed | {"compress": {"kind": name, **keys}}, axes=widths)
    # A lost change stays in the receiver's copy, so a long run diverges.
    yield Case("cdproxsgt channel drops", softmax, compressed, {"channel": {"drop": 0.1}}, axes=("nodes", "edges"))

    surrogate = {"features": 200, "window": 30, "feature_window": 60, "local_steps": 3, "server_active": 10}
    few, axes = Size(4, dim=10), ("nodes", "parameters", "rounds")
    yield Case("fzoos", black_box, {"kind": "fzoos"} | surrogate, {}, few, axes, ("metrics",), server=True, shortest=3)
    yield Case(
        "fzoos_gossip",
        black_box,
        {"kind": "fzoos_gossip", "gossip": 2} | surrogate,
        {},
        few,
        axes,
        ("metrics",),
        shortest=3,
    )

    central = {"privacy": {"epsilon": 3, "delta": 1e-5}}
    local = {"privacy": central["privacy"] | {"trust": "local"}}
    diff2 = {"eta": 0.05, "restart_period": 5, "clip_grad": 1, "clip_diff": 1}
    dp = {"kind": "dp_gossip", "eta": 0.05, "clip_grad": 1}
    full = {"reads_all_records": True}
    for name, problem in (("logistic", logistic), ("perceptron", perceptron)):
        modes = ("bare", "test")
        yield Case(
            f"diff2_gd {name}",
            problem,
            {"kind": "diff2_gd"} | diff2,
            central,
            Size(10),
            no_edges,
            modes,
            server=True,
            **full,
        )
        yield Case(f"diff2_gossip {name}", problem, {"kind": "diff2_gossip"} | diff2, local, Size(24), **full)
        yield Case(
            f"diff2_bvr {name}",
            problem,
            {"kind": "diff2_bvr_l_sgd", "clip_local": 1} | diff2,
            central,
            Size(10),
            no_edges,
            server=True,
            **full,
        )
        yield Case(f"dp_gossip sampled {name}", problem, dp | {"batch_rate": 0.02}, local, axes=no_edges, **full)
    yield Case("dp_gossip unequal", arrays("logistic", l2=0.1), dp | {"batch_rate": 0.02}, local, axes=("skew",))
    yield Case("dp_gossip unsampled", logistic, dp, local, Size(4, 50), ("rounds",), ("metrics",))

    for sync in ("global", "gossip"):
        keys = {"size": Size(4, 320, 40), "server": sync == "global", "modes": ("bare", "metrics"), **full}
        axes = ("nodes", "parameters", "rounds") if sync == "global" else ("nodes",)
        yield Case(
            f"moe_training {sync}",
            language,
            {"kind": "moe_training", "bias_sync": sync, "sequences": 2},
            axes=axes,
            **keys,
        )
    yield Case(
        "router_replay",
        router,
        {"kind": "router_replay", "oracle": "none"},
        size=Size(24, 100, 8),
        axes=no_edges,
        server=True,
        **full,
    )
    yield Case(
        "router_replay gossip",
        router,
        {"kind": "router_replay", "bias_sync": "gossip"},
        size=Size(24, 100, 8),
        modes=("bare", "metrics"),
        **full,
    )
