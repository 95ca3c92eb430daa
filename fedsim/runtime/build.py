"""Builds the objects of a run from its scenario: topology, rates, problem, algorithm and player."""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.api.algorithm import (
    Algorithm,
    DynamicsAlgorithm,
    EventAlgorithm,
    ServerAlgorithm,
    SyncAlgorithm,
)
from fedsim.api.problem import ProblemSpec, refuse_step, refuse_undeclared
from fedsim.api.rows import separate
from fedsim.cluster.faults import refuse_faults, with_faults
from fedsim.components import registry
from fedsim.data.draws import generator
from fedsim.engine.features.order import sections
from fedsim.errors import InputError
from fedsim.files import fit_memory_to
from fedsim.parallel.collectives import broadcast_scalar, compute_on_root, connected
from fedsim.parallel.layout import Layout
from fedsim.parallel.machine import Device, usable, within_memory
from fedsim.runtime.setting import RunSetting
from fedsim.runtime.start import start_rows, starts_together

if TYPE_CHECKING:
    import torch

    from fedsim.api.byzantine import Attack
    from fedsim.api.privacy import Privacy
    from fedsim.api.problem import Problem
    from fedsim.cluster.clock import ClusterClock
    from fedsim.cluster.events import GossipTime
    from fedsim.cluster.platform import Platform
    from fedsim.engine.feature import Feature
    from fedsim.engine.features.guard import Guard
    from fedsim.engine.features.pace import Pace
    from fedsim.engine.runner import Runner
    from fedsim.parallel.transport import Transport
    from fedsim.scenario.scenario import Scenario
    from fedsim.topology.rates.build import Rates
    from fedsim.topology.topology import Topology
    from fedsim.topology.weights import WeightSequence


@dataclass(frozen=True, eq=False)
class Prepared:
    """All objects of a run before its start."""

    scenario: Scenario
    topology: Topology
    problem: Problem
    algorithm: Algorithm
    setting: RunSetting
    rates: Rates | None
    layout: Layout
    device: Device
    platform: Platform | None = None
    gossip: GossipTime | None = None

    @property
    def is_app(self) -> bool:
        """Whether this is an app of another framework, which runs its rounds itself. Only the app knows its model."""
        return hasattr(self.algorithm, "app_player")

    def player(self) -> Runner:
        """Return a new player at the starting point of the scenario."""
        with self.scenario.origin.with_source_location("start"), within_memory():
            x0 = start_rows(self.scenario, self.problem, self.layout)
        with self.scenario.origin.with_source_location("algorithm"):
            if isinstance(self.algorithm, SyncAlgorithm):
                return _rounds(self, x0 if self.algorithm.plays_in_cohorts else separate(x0))
            return _events(self, x0)


def prepare(scenario: Scenario, shared: dict[str, Any] | None = None) -> Prepared:
    """Build all objects of a scenario, and compute derived parameters.

    Args:
        scenario: the scenario of the run.
        shared: a dictionary that all runs of a study share, so that equal sections are built only once.

    Raises:
        InputError: a section cannot be built, or a constant that the algorithm needs is unknown.
    """
    given = scenario.provided
    shared = {} if shared is None else shared
    at = scenario.origin.with_source_location
    # A random graph may use the seed of the data.
    graph = (id(given.topology) if given.topology else scenario.topology, scenario.data_seed)
    with at("topology"), within_memory():
        topology = given.topology or _once(shared, ("topology", *graph), lambda: _topology(scenario))
    with at("engine", "device"):
        device = _device(scenario, shared)
    with at("problem"), within_memory():
        key = (
            "problem",
            id(given.problem) if given.problem else scenario.problem,
            scenario.data_seed,
            topology.n,
            device.name,
        )
        problem = _once(shared, key, lambda: _problem(scenario, given.problem, topology.n))
        refuse_undeclared(problem)
        fit_memory_to(problem.dim * problem.dtype.itemsize)
        problem.use(device.name)
        if problem.n != topology.n:
            raise InputError(
                f"the problem has {problem.n} nodes, but topology {topology.name!r} has {topology.n}. Make them equal"
            )
    algorithm = given.algorithm or scenario.make_algorithm()
    sync, meets_server = isinstance(algorithm, SyncAlgorithm), isinstance(algorithm, ServerAlgorithm)
    if meets_server and not topology.is_server:
        raise InputError(f"topology: {algorithm.kind} needs a server. Use {{kind: server, n: ...}}")
    with at("rates"):
        rates = None if sync or topology.is_server else _once(
            shared, ("rates", *graph, scenario.rates), lambda: _rates(scenario, topology)
        )  # fmt: skip
    with at("mixing"):
        if topology.is_server and scenario.mixing is not None:
            raise InputError("mixing: nodes with a server have no neighbours. Remove the section")
        parts = "mixing", *graph, scenario.mixing, scenario.seed, scenario.cluster
        mixing = _once(shared, parts, lambda: _mixing(scenario, topology)) if sync and not topology.is_server else None
    with at("start"):
        common_start = starts_together(scenario, problem)
    with at("privacy"):
        privacy = _privacy(scenario, algorithm)
    layout = Layout(topology, transport=_transport(scenario))
    with at("cluster"):
        if "cluster" in scenario.components:
            refuse_faults(scenario.components["cluster"], topology, algorithm, problem.has_gradient)
        platform = _platform(scenario, topology)
        if platform is not None and platform.measured:
            seconds = broadcast_scalar(gradient_seconds(scenario, problem, algorithm, layout), layout)
            platform = replace(platform, gradient=platform.gradient * seconds, measured=False)
    gossip = None if rates is None or platform is None else _gossip_time(
        scenario, problem, algorithm, layout, platform, rates
    )  # fmt: skip
    given_rates, chi = (None, None) if rates is None else (rates.rates, rates.chi)
    if gossip is not None and not gossip.keeps_up:
        given_rates, chi = gossip.possible, None  # The theory uses the rates that the links allow.
    setting = RunSetting(
        problem,
        topology,
        given_rates,
        chi,
        mixing,
        common_start=common_start,
        rounds=int(scenario.schedule["horizon"]) if sync else 0,
        privacy=privacy,
        base=scenario.base,
        adversary=_adversary(scenario, algorithm, topology.n),
    )
    with at("algorithm"):
        _refuse_no_prox(problem, algorithm, scenario.base)
        _refuse_what_stays(problem, algorithm, privacy, scenario.schedule.get("kind") not in ("live", "cluster"))
        if setting.adversary or getattr(algorithm, "robust", None):
            _refuse_statistics(problem)
        resolved = algorithm.scheduled(math.ceil(scenario.schedule["horizon"]), setting)
        step = getattr(resolved, "eta", None)
        if algorithm.proximal and isinstance(step, float | int):
            refuse_step(problem, step, "algorithm.eta")
    return Prepared(scenario, topology, problem, resolved, setting, rates, layout, device, platform, gossip)


def _refuse_no_prox(problem: Problem, algorithm: Algorithm, base: Path) -> None:
    if problem.has_composite and not algorithm.proximal:
        have = [k for k in registry.kinds("algorithm") if registry.find("algorithm", k, base).proximal]
        raise InputError(
            f"problem.composite: {algorithm.called} has no proximal step and would ignore the term. "
            f"Use one of {', '.join(have)}. Custom methods declare this by `proximal: ClassVar[bool] "
            "= True`"
        )


def _refuse_what_stays(problem: Problem, algorithm: Algorithm, privacy: Privacy | None, virtual: bool) -> None:
    """Raise an error if the algorithm does not support the model's local layers or running statistics.

    Args:
        problem: the problem with the model.
        algorithm: the algorithm.
        privacy: the privacy guarantee, if there is one.
        virtual: whether asynchronous events follow Poisson clocks or a trace.
    """
    name = algorithm.called
    sync = isinstance(algorithm, SyncAlgorithm)
    if not sync and problem.buffers > (problem.local_buffers if virtual else 0):
        way = "Keep them on their nodes (local: [BatchNorm2d]), or use" if virtual else "Use"
        raise InputError(
            "problem.model: it has running statistics (batch norm), which only synchronous methods "
            f"send, and {name} is asynchronous. {way} group or layer norm, or a synchronous method"
        )
    if problem.buffers > problem.local_buffers and privacy is not None:
        raise InputError(
            "problem.model: it would send running statistics of the records (batch norm), which no "
            "noise protects. Use group or layer norm"
        )
    usable = (algorithm.keeps_layers or not algorithm.plays_in_cohorts) if sync else virtual
    if problem.local_dim and (not usable or privacy is not None):
        raise InputError(
            f"problem.local: {name} always sends whole models. Local layers work with federated "
            "averaging (fedavg, scaffold, ...), synchronous decentralised methods "
            "(decentralized_sgd, gradient_tracking, ...), and asynchronous methods on Poisson clocks"
        )


def _refuse_statistics(problem: Problem) -> None:
    """Raise an error if running statistics are sent to robust aggregation, which only protects the parameters."""
    if problem.buffers > problem.local_buffers:
        raise InputError(
            "problem.model: it sends running statistics (batch norm), which robust means do not "
            "protect. Keep them on their nodes (problem.local: [BatchNorm*]), or use group or layer "
            "norm"
        )


def _once(shared: dict[str, Any], key: tuple[Any, ...], build: Any) -> Any:
    name = repr(key)
    if name not in shared:
        shared[name] = build()
    return shared[name]


def _topology(scenario: Scenario) -> Topology:
    from fedsim.topology.build import build

    return build(scenario.topology, scenario.base, scenario.data_seed, scenario.components["topology"])


def _problem(scenario: Scenario, given: Problem | ProblemSpec | None, n: int) -> Problem:
    from fedsim.problems.build import build

    if given is not None:
        own = isinstance(given, ProblemSpec)
        return given.problem(n, scenario.data_seed, scenario.base, scenario.weights) if own else given
    return build(scenario.problem, n, scenario.data_seed, scenario.base, keys=scenario.components["problem"])


def _privacy(scenario: Scenario, algorithm: Algorithm) -> Privacy | None:
    """Return the privacy guarantee of the scenario, or None.

    Raises:
        InputError: the algorithm is not differentially private.
    """
    from fedsim.algorithms.private import PrivateAlgorithm

    if "privacy" not in scenario.components:
        return None
    if not isinstance(algorithm, PrivateAlgorithm):
        classes = {kind: registry.find("algorithm", kind, scenario.base) for kind in registry.kinds("algorithm")}
        have = [kind for kind, cls in classes.items() if issubclass(cls, PrivateAlgorithm)]
        raise InputError(f"privacy: {algorithm.called} is not differentially private. Use one of {', '.join(have)}")
    return scenario.components["privacy"]


def guard_of(p: Prepared) -> Guard | None:
    """Return the guard that adds noise to the releases of a private algorithm. Without `privacy`, it adds none."""
    from fedsim.algorithms.private import PrivateAlgorithm

    if not isinstance(p.algorithm, PrivateAlgorithm):
        return None
    from fedsim.engine.features.guard import Guard
    from fedsim.privacy.noise_multipliers import multipliers, promised

    privacy = p.setting.privacy
    z = {} if privacy is None else multipliers(privacy, p.algorithm.plan(p.setting))
    bounds = [privacy.epsilon if privacy else None, (p.scenario.stop or {}).get("epsilon")]
    budget = min((float(b) for b in bounds if b is not None), default=None)
    # Every scenario has another seed, because noise that is common to two releases could be subtracted.
    seed = int(hashlib.sha256(f"noise {p.scenario.digest()}".encode()).hexdigest()[:16], 16)
    guard = Guard(privacy, z, p.problem, p.layout, seed, budget)
    if guard.ledger is not None and privacy is not None and budget == privacy.epsilon:
        guard.ledger.promised = promised(z, p.algorithm.plan(p.setting))
    return guard


def _rates(scenario: Scenario, topology: Topology) -> Rates:
    """Return the gossip rates. By default (`scale: theory`), they are scaled to `2 chi1 chi2 = 1`."""
    from fedsim.topology.rates.build import Rates, build_rates
    from fedsim.topology.sections import Rates as RatesSection

    section = scenario.components.get("rates", RatesSection())
    if section.kind == "sdp":  # Solvers may give different results on different hosts.
        rates = Rates.from_plain(
            compute_on_root(lambda: build_rates(section, topology, scenario.base).as_plain(), _transport(scenario))
        )
    else:
        rates = build_rates(section, topology, scenario.base)
    return rates if section.scale == "none" else rates.theory()


def _mixing(scenario: Scenario, topology: Topology) -> WeightSequence:
    from fedsim.engine.streams import Streams
    from fedsim.topology.mixing import build_mixing
    from fedsim.topology.sections import Mixing

    streams, transport = Streams(scenario.seed), _transport(scenario)
    found = build_mixing(
        scenario.components.get("mixing", Mixing()),
        topology,
        scenario.base,
        draws=lambda k: streams.shared("mixing", k),
        agree=lambda solve: compute_on_root(solve, transport),
    )
    cluster = scenario.components.get("cluster")
    return found if cluster is None else with_faults(found, cluster, topology, scenario.seed)


def _device(scenario: Scenario, shared: dict[str, Any]) -> Device:
    """Return this process's device. All processes choose their devices together, once per study."""
    kind = scenario.engine["device"]
    return _once(shared, ("device", kind), lambda: usable(kind, _transport(scenario)))


def _transport(scenario: Scenario) -> Transport:
    return connected(scenario.engine["transport"], scenario.engine["timeout"])


def _adversary(scenario: Scenario, algorithm: Algorithm, n: int) -> Attack | None:
    """Return the attack of the Byzantine nodes, if there are any."""
    if "adversary" not in scenario.components:
        return None
    with scenario.origin.with_source_location("adversary"):
        if not isinstance(algorithm, SyncAlgorithm):
            raise InputError("adversary: attacks need a synchronous algorithm. Remove the section")
        return scenario.components["adversary"].drawn(n, generator(scenario.data_seed, "adversary"))


def _pooled(p: Prepared, x0: torch.Tensor) -> Runner:
    """Return the player of a method that trains one model on the records of all nodes."""
    from fedsim.api.rows import moved
    from fedsim.engine.rounds.pooled import PooledRounds
    from fedsim.engine.sums import total
    from fedsim.problems.pooled import Pooled
    from fedsim.topology.topology import Topology

    assert isinstance(p.algorithm, SyncAlgorithm)
    problem = Pooled(p.problem)
    first = x0[:1].clone() if p.setting.common_start else (total(x0, p.layout) / p.layout.n)[None].to(x0)
    first = moved(first, p.device.name) if p.device.name != "cpu" else first
    features: list[Feature] = []
    if p.platform is not None:
        features.append(_clock(p, p.platform.fastest(problem.records), Layout(Topology.server(1))))
    pace = _pace(p.scenario, p.layout)
    features += [] if pace is None else [pace]
    return PooledRounds(p.algorithm, problem, p.layout, first, p.scenario.seed, p.scenario.stop, features)


def _clock(p: Prepared, platform: Platform, layout: Layout) -> ClusterClock:
    from fedsim.cluster.clock import ClusterClock

    return ClusterClock(platform, layout, p.scenario.seed, (p.scenario.stop or {}).get("cluster_seconds", math.inf))


def _rounds(p: Prepared, x0: torch.Tensor) -> Runner:
    if p.is_app:
        algorithm: Any = p.algorithm
        return algorithm.app_player(p)
    if p.algorithm.pools_records:
        return _pooled(p, x0)
    from fedsim.api.rows import moved
    from fedsim.engine.rounds.run import Rounds
    from fedsim.parallel.links import ThroughHost
    from fedsim.topology.spectral import laplacian

    matrices: dict[str, Any] = {} if p.setting.mixing is None else {"W": p.setting.mixing}
    if matrices and not (p.topology.one_way or p.setting.mixing_changes):
        matrices["laplacian"] = laplacian(p.topology)
    block = p.scenario.engine.get("block", "auto")
    if block == "auto" and p.scenario.engine["device"] != "cpu":
        block = max(1, p.layout.rows)  # A GPU is most efficient with all rows together.
    assert isinstance(p.algorithm, SyncAlgorithm)
    links = None
    if p.device.name != "cpu" and p.algorithm.on_device:
        transport = p.layout.transport
        x0 = moved(x0, p.device.name)
        links = transport.links(*p.device) or ThroughHost(transport)
    features = list(features_of(p))
    parts = p.algorithm, p.problem, p.layout, matrices, x0, p.scenario.seed, block
    return Rounds(*parts, stop=p.scenario.stop, links=links, features=features)


def features_of(p: Prepared) -> Iterator[Feature]:
    """Yield the features that the scenario asks for, in any order. `engine/features/order.py` has the order of all."""
    for name, feature in sections().items():
        options = p.scenario.sections.get(name)
        if options is not None:
            from fedsim.components.factory import make

            # Every run gets a new object, since a feature may have a state.
            yield make(feature, options, at=(name,))
    guard = guard_of(p)
    if guard is not None:
        yield guard
    if p.setting.adversary is not None:
        from fedsim.engine.features.adversary import Adversary

        yield Adversary(p.setting.adversary)
    if p.platform is not None:
        from fedsim.cluster.deadline import Deadline

        clock = _clock(p, p.platform, p.layout)
        yield clock
        if p.platform.deadline < math.inf:
            yield Deadline(clock)
    pace = _pace(p.scenario, p.layout)
    if pace is not None:
        yield pace


def _pace(scenario: Scenario, layout: Layout) -> Pace | None:
    """Return the artificial slowdown of gradients, or None if there is none."""
    if not (scenario.engine.get("gradient_seconds") or scenario.engine.get("slow")):
        return None
    from fedsim.engine.features import pace

    return pace.of(scenario.engine, layout.rank)


def _gossip_time(
    scenario: Scenario, problem: Problem, algorithm: Algorithm, layout: Layout, platform: Platform, rates: Rates
) -> GossipTime:
    """Return the timing of asynchronous gossip on the cluster."""
    from fedsim.cluster.events import GossipTime

    sampling = getattr(algorithm, "batch", None)
    records = problem.records if sampling is None else np.minimum(problem.records, sampling.size)
    size, unit = problem.dim * problem.dtype.itemsize, scenario.schedule.get("unit")
    return GossipTime(platform, layout, records, unit, size, rates.rates, scenario.seed)


def gradient_seconds(scenario: Scenario, problem: Problem, algorithm: Algorithm, layout: Layout) -> float:
    """Return the time in seconds of one node's gradient on this machine."""
    from fedsim.columns import Counts
    from fedsim.engine.feature_calls import FeatureCalls
    from fedsim.engine.oracle import BlockOracle
    from fedsim.engine.streams import Streams

    oracle = BlockOracle(problem, layout.nodes[:1], Streams(0), Counts())
    pace = _pace(scenario, layout)
    if pace is not None:
        oracle.hooks = FeatureCalls()
        oracle.hooks.computing = (pace.computing,)
    x, times = start_rows(scenario, problem, layout)[:1], []
    for _ in range(4):
        clock = time.perf_counter()
        oracle.gradient(x, getattr(algorithm, "batch", None))
        times.append(time.perf_counter() - clock)
    return min(times)


def platform_of_scenario(scenario: Scenario) -> tuple[Topology, Platform | None]:
    """Return the topology and the cluster of a scenario, without building its problem."""
    topology = _topology(scenario)
    return topology, _platform(scenario, topology)


def _platform(scenario: Scenario, topology: Topology) -> Platform | None:
    """Return the speeds of the scenario's cluster. Random speeds are the same for all seeds of a study."""
    from fedsim.cluster.platform import platform_of

    if "cluster" not in scenario.components:
        return None
    return platform_of(scenario.components["cluster"], topology, scenario.data_seed, scenario.base)


def _events(p: Prepared, x0: torch.Tensor) -> Runner:
    from fedsim.engine.events.run import Events

    for name in sections():
        if p.scenario.sections.get(name) is not None:
            raise InputError(f"{name}: {p.algorithm.called} is asynchronous, but this section needs rounds. Remove it")
    schedule, stop, seed = p.scenario.schedule, p.scenario.stop, p.scenario.seed
    if isinstance(p.algorithm, ServerAlgorithm):
        from fedsim.cluster.server import ServerEvents

        assert p.platform is not None
        common = p.setting.common_start
        unit = schedule.get("unit")
        return ServerEvents(p.algorithm, p.problem, p.layout, separate(x0), common, seed, p.platform, unit, stop)
    assert isinstance(p.algorithm, DynamicsAlgorithm | EventAlgorithm)
    rates = p.setting.rates if p.gossip is None else p.gossip.rates
    parts = p.algorithm, p.setting, p.problem, p.layout, rates, x0, seed
    options = {"sampling": getattr(p.algorithm, "batch", None), "output": p.scenario.record.get("output", "flowed")}
    if schedule.get("kind") == "live":
        from fedsim.engine.features.pace import Pace
        from fedsim.live.runner import LiveEvents

        pace = _pace(p.scenario, p.layout) or Pace()
        return LiveEvents(*parts, **options, unit=schedule.get("unit"), pace=pace)
    if p.gossip is not None:
        from fedsim.cluster.events import ClusterEvents

        return ClusterEvents(*parts, **options, stop=stop, time=p.gossip)
    player = p.scenario.engine.get("player", "auto")
    return Events(*parts, **options, stop=stop, player=player, node_rates=node_rates_of(p))


def node_rates_of(p: Prepared) -> NDArray[np.float64] | None:
    """Return the gradients per unit of time of each node `[n]`, or None if each has one."""
    from fedsim.cluster.platform import per_node

    given = p.scenario.schedule.get("node_rates")
    return None if given is None else per_node("schedule.node_rates", given, p.topology, p.scenario.data_seed)
