"""The rules about which sections, algorithms and problems can be combined in one run.

`check_schedule` needs only the keys of a scenario, so its errors are reported with all others. The other rules need the
objects that the sections describe, and `refuse_combinations` applies them before a run.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.algorithms.private import PrivateAlgorithm
from fedsim.api.algorithm import Algorithm, ServerAlgorithm, Setting, SyncAlgorithm, refuse_other_goal
from fedsim.cluster.sections import no_all_reduce
from fedsim.components import registry
from fedsim.engine.features import order
from fedsim.errors import InputError

if TYPE_CHECKING:
    from fedsim.api.privacy import Privacy
    from fedsim.api.problem import Problem
    from fedsim.cluster.sections import Cluster
    from fedsim.scenario.provided_objects import ProvidedObjects
    from fedsim.scenario.scenario import Scenario
    from fedsim.scenario.validate import ValidationErrors
    from fedsim.topology.topology import Topology

# Sections of a scenario that describe parts of a method. An app has its own.
NOT_FOR_APPS = ("adversary", "keep", "mixing", "privacy")


def check_schedule(sections: dict[str, Any], base: Path, provided: ProvidedObjects, errors: ValidationErrors) -> None:
    """Set the schedule's kind from the algorithm, and report combinations that make no sense."""
    schedule = sections.get("schedule")
    cls = _algorithm_class(sections, base, provided)
    if schedule is None or cls is None:
        return
    has_rounds = issubclass(cls, SyncAlgorithm) or cls._is_app
    meets_server = issubclass(cls, ServerAlgorithm)
    name = getattr(cls, "kind", cls.__name__)
    if meets_server and not sections.get("cluster"):
        errors.add(("cluster",), f"this section is missing. {name} needs the speeds of its clients")
        return
    needs_cluster = schedule.get("kind") == "cluster" or "cluster_seconds" in (sections.get("stop") or {})
    if needs_cluster and not sections.get("cluster"):
        errors.add(("cluster",), "this section is missing. It describes the speeds of nodes and links")
        return
    kind = _set_kind(schedule, name, has_rounds, bool(sections.get("cluster")), errors)
    _refuse_keys_of_other_clocks(sections, kind, errors)
    if has_rounds:
        _refuse_parts_of_rounds(sections, errors)
    # The sections that this algorithm does not use, each with the reason.
    unused = {}
    if has_rounds or meets_server:
        unused["rates"] = "has no gossip rates"
        if sections["record"].get("output") == "lazy":
            why = f"lazy needs asynchronous gossip, which {name} does not use. Remove this key"
            errors.add(("record", "output"), why)
    if not has_rounds:
        unused["mixing"] = "is asynchronous and has no mixing matrix"
    elif why := instead_of_mixing(cls):
        unused["mixing"] = why
    for section, why in unused.items():
        if section in sections:
            errors.add((section,), f"{name} {why}. Remove this section")


def _set_kind(schedule: dict[str, Any], name: str, sync: bool, has_cluster: bool, errors: ValidationErrors) -> str:
    """Give a schedule the kind that the algorithm `name` needs, or check the one that it has. Return this kind."""
    if sync:
        possible = ("rounds",)
        timing = "synchronous"
    elif has_cluster:
        possible = ("cluster",)
        timing = "asynchronous on a cluster"
    else:
        possible = ("poisson", "live")
        timing = "asynchronous"
    kind = schedule.setdefault("kind", possible[0])
    if kind not in possible:
        errors.add(("schedule", "kind"), f"got {kind!r}, but {name} is {timing}. Use {possible[0]}")
    return kind


def _refuse_keys_of_other_clocks(sections: dict[str, Any], kind: str, errors: ValidationErrors) -> None:
    schedule = sections["schedule"]
    if schedule.get("node_rates") is not None and kind != "poisson":
        errors.add(
            ("schedule", "node_rates"),
            "only schedule.kind: poisson uses this key. For a cluster, set cluster.compute.speed",
        )
    if schedule.get("unit") is not None and kind not in ("live", "cluster"):
        errors.add(("schedule", "unit"), "only the kinds live and cluster have a unit in seconds. Remove this key")
    for key in ("gradient_seconds", "slow"):
        if kind == "poisson" and sections["engine"].get(key) is not None:
            why = "this key needs real time, but poisson time is simulated"
            errors.add(("engine", key), f"{why}. Remove it, or use schedule.kind: live")


def instead_of_mixing(cls: type[Algorithm]) -> str | None:
    """Return the reason why a synchronous method needs no mixing matrix, or None if it may need one."""
    if "laplacian" in cls.needs:
        return "uses the graph's Laplacian"
    if not needs_server(cls):
        return None
    return "communicates with a server or with all nodes, not with neighbours"


def needs_server(cls: type[Algorithm]) -> bool:
    """Return whether a method communicates with a server or with all nodes, and not with neighbours."""
    ours = cls.__module__.startswith("fedsim.")  # Custom methods may lack traits.
    selects_clients = issubclass(cls, SyncAlgorithm) and cls.cohort is not SyncAlgorithm.cohort
    return selects_clients or (ours and cls.traits is None)


def _algorithm_class(sections: dict[str, Any], base: Path, provided: ProvidedObjects) -> type[Algorithm] | None:
    """Return the algorithm's class, or None if there is none, which has already been reported."""
    cls: Any
    if provided.algorithm is None:
        cls = None
    else:
        cls = type(provided.algorithm)
    with suppress(InputError):
        cls = cls or registry.find("algorithm", str(sections.get("algorithm", {}).get("kind")), base)
    if isinstance(cls, type) and issubclass(cls, Algorithm):
        return cls
    return None


def _refuse_parts_of_rounds(sections: dict[str, Any], errors: ValidationErrors) -> None:
    """Add an error for each number of rounds that is not whole."""
    for section, key in (("schedule", "horizon"), ("record", "every"), ("checkpoint", "every"), ("stop", "round")):
        count = (sections.get(section) or {}).get(key)
        if isinstance(count, float) and count % 1:
            errors.add((section, key), f"got {count:g}. Use a whole number of rounds")


def refuse_combinations(scenario: Scenario, topology: Topology, problem: Problem, algorithm: Algorithm) -> None:
    """Raise an `InputError` if the parts of a run do not fit each other. The message names a way out."""
    at = scenario.origin.with_source_location
    sections = scenario.components
    if algorithm._is_app:
        with at("algorithm"):
            _refuse_parts_of_methods(scenario, topology, problem)
    if isinstance(algorithm, ServerAlgorithm) and not topology.is_server:
        raise InputError(f"topology: {algorithm.called} needs a server. Use {{kind: server, n: ...}}")
    with at("mixing"):
        if topology.is_server and scenario.mixing is not None:
            raise InputError("mixing: nodes with a server have no neighbours. Remove the section")
    with at("privacy"):
        if "privacy" in sections:
            _refuse_not_private(algorithm, scenario.base)
    with at("cluster"):
        if "cluster" in sections:
            _refuse_faults(sections["cluster"], topology, algorithm, problem.has_gradient)
            _refuse_network(sections["cluster"], algorithm)
    with at("adversary"):
        if "adversary" in sections and not isinstance(algorithm, SyncAlgorithm | ServerAlgorithm):
            raise InputError("adversary: attacks need a synchronous algorithm, or a server. Remove the section")
        if "adversary" in sections and ":" in str(sections["adversary"].kind):
            registry.find("adversary", sections["adversary"].kind, scenario.base)
    with at("algorithm"):
        refuse_other_goal(problem, algorithm)
        _refuse_no_prox(problem, algorithm, scenario.base)
        selects_clients = isinstance(algorithm, SyncAlgorithm) and algorithm.plays_in_cohorts
        if problem.unseen_clients and (not selects_clients or algorithm.pools_records or "privacy" in sections):
            who = "a private run" if "privacy" in sections else algorithm.called
            raise InputError(f"problem.partition.unseen: {who} trains on all nodes. Remove it, or use fedavg")
        # `virtual` says that asynchronous events follow Poisson clocks or a trace, and not a cluster or real time.
        virtual = scenario.schedule.get("kind") not in ("live", "cluster")
        _refuse_what_stays(problem, algorithm, sections.get("privacy"), virtual)
        if not isinstance(algorithm, SyncAlgorithm):
            for name in order.sections():
                if scenario.sections.get(name) is not None:
                    raise InputError(
                        f"{name}: {algorithm.called} is asynchronous, but this section needs rounds. Remove it"
                    )


def _refuse_parts_of_methods(scenario: Scenario, topology: Topology, problem: Problem) -> None:
    """Reject the parts of a scenario that a Flower app cannot use, because it brings its own problem and method."""
    from fedsim.flower.scenario import FlowerProblem

    if not isinstance(problem, FlowerProblem):
        raise InputError("algorithm.kind: flower only runs Flower apps. Use `fedsim flower`")
    if not topology.is_server:
        raise InputError("topology.kind: a Flower app has a server. Use {kind: server, n: ...}")
    for section in (*NOT_FOR_APPS, *order.sections()):
        if scenario.sections.get(section) is not None:
            raise InputError(f"{section}: a Flower app does not support this section. Remove it")


def _refuse_not_private(algorithm: Algorithm, base: Path) -> None:
    if not isinstance(algorithm, PrivateAlgorithm):
        classes = {kind: registry.find("algorithm", kind, base) for kind in registry.kinds("algorithm")}
        private_kinds = [kind for kind, cls in classes.items() if issubclass(cls, PrivateAlgorithm)]
        raise InputError(
            f"privacy: {algorithm.called} is not differentially private. Use one of {', '.join(private_kinds)}"
        )


def _refuse_network(cluster: Cluster, algorithm: Algorithm) -> None:
    """Reject a physical network that needs something which this algorithm cannot provide."""
    network = cluster.network
    if network is None:
        return
    is_app = algorithm._is_app
    if network.sum != "server" and (is_app or algorithm.aggregates_robustly):
        raise no_all_reduce(network.sum, f"the server of {algorithm.called} needs the message of every node")
    if is_app and network.server is None:
        raise InputError(
            "cluster.network.server: missing, and fedsim cannot choose it, because only the app knows the size of its"
            " model. Name the site of the server"
        )


def _refuse_faults(cluster: Cluster, topology: Topology, algorithm: Algorithm, has_gradient: bool) -> None:
    """Reject failures that do not apply to this run, or that its algorithm does not tolerate.

    Raises:
        InputError: the message names the failures and an alternative.
    """
    if not cluster.may_fail:
        return
    sync = isinstance(algorithm, SyncAlgorithm) or algorithm._is_app
    kind = algorithm.called
    if topology.is_server and cluster.loss:
        raise InputError(
            "cluster.loss: a server's clients have no exchanges with neighbours. Use cluster.offline or cluster.churn"
        )
    if not sync and cluster.offline:
        raise InputError(
            "cluster.offline: asynchronous methods have no rounds that a node could miss. Use cluster.churn, with "
            "durations in seconds"
        )
    if cluster.deadline and not (isinstance(algorithm, SyncAlgorithm) and algorithm.plays_in_cohorts):
        raise InputError(
            f"cluster.deadline: {kind} does not select its clients, so it cannot continue without late ones. Remove the"
            " deadline. A custom method with a server supports it by defining `cohort`"
        )
    if cluster.deadline and not has_gradient:
        raise InputError(
            "cluster.deadline: black boxes do not support deadlines, because late evaluations cannot be left out. "
            "Remove the deadline"
        )
    algorithm.refuse_failures(bool(cluster.offline or cluster.churn))
    if isinstance(algorithm, PrivateAlgorithm) and (cluster.loss or cluster.deadline):
        raise InputError(
            f"cluster: the privacy guarantee of {kind} does not cover lost or late messages. Remove loss and deadline."
            " Clients may be absent (offline, churn)"
        )
    if not algorithm.tolerates_faults:
        raise InputError(
            f"cluster: {kind} does not support failures. Remove loss, offline and churn, or choose a method for "
            "time-varying graphs (`fedsim list algorithm`). Custom methods declare this by `traits: ClassVar = "
            "Traits(..., changing=True)`"
        )


def refuse_revealing_absences(scenario: Scenario, algorithm: Algorithm, setting: Setting) -> None:
    """Reject absent clients if epsilon would not remain an upper bound. The algorithm must be resolved.

    An absent client adds 0 to a release, which keeps its sensitivity and its noise. This is safe if absences do not
    depend on anything secret, and if the noise does not need the absent clients.
    """
    cluster = scenario.components.get("cluster")
    privacy = setting.privacy
    if cluster is None or privacy is None or not isinstance(algorithm, PrivateAlgorithm):
        return
    if (cluster.offline or cluster.churn) and privacy.trust == "secagg":
        raise InputError(
            "privacy.trust: with secagg, the noise of absent clients would be missing. Use central or local, or remove"
            " offline and churn from the cluster"
        )
    if cluster.churn and (algorithm.secret_counts(setting) or privacy.unit == "user"):
        raise InputError(
            f"cluster.churn: the duration of a round of {algorithm.called} depends on secrets, and decides who is"
            " available in the next one. Use cluster.offline, which does not depend on the time"
        )


def _refuse_no_prox(problem: Problem, algorithm: Algorithm, base: Path) -> None:
    if problem.has_composite and not algorithm.proximal:
        proximal_kinds = [
            kind for kind in registry.kinds("algorithm") if registry.find("algorithm", kind, base).proximal
        ]
        raise InputError(
            f"problem.composite: {algorithm.called} has no proximal step and would ignore the term. "
            f"Use one of {', '.join(proximal_kinds)}. Custom methods declare this by `proximal: ClassVar[bool] "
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
    # In an asynchronous run, running statistics may only stay on their nodes, and only if its time is `virtual`.
    allowed_buffers = problem.local_buffers if virtual else 0
    if not sync and problem.buffers > allowed_buffers:
        if virtual:
            way = "Keep them on their nodes (local: [BatchNorm2d]), or use"
        else:
            way = "Use"
        raise InputError(
            "problem.model: it has running statistics (batch norm), which only synchronous methods "
            f"send, and {name} is asynchronous. {way} group or layer norm, or a synchronous method"
        )
    if problem.buffers > problem.local_buffers and privacy is not None:
        raise InputError(
            "problem.model: it would send running statistics of the records (batch norm), which no "
            "noise protects. Use group or layer norm"
        )
    refuse_local_layers(problem, algorithm, virtual, is_private=privacy is not None)


def refuse_local_layers(problem: Problem, algorithm: Algorithm, virtual: bool, is_private: bool = False) -> None:
    """Raise an error if the model has personal layers, but the algorithm sends whole models."""
    if isinstance(algorithm, SyncAlgorithm):
        usable = algorithm.keeps_layers or not algorithm.plays_in_cohorts
    else:
        usable = virtual
    if problem.local_dim and (not usable or is_private):
        raise InputError(
            f"problem.local: {algorithm.called} always sends whole models. Local layers work with federated "
            "averaging (fedavg, scaffold, ...), synchronous decentralised methods "
            "(decentralized_sgd, gradient_tracking, ...), and asynchronous methods on Poisson clocks"
        )
