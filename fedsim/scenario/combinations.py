"""The rules about which sections, algorithms and problems can be combined in one run.

`complete_and_check_schedule` needs only the keys of a scenario, so its errors are reported with all others. The other
rules need the objects that the sections describe, and `refuse_combinations` applies them before a run.
"""

from __future__ import annotations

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


def complete_and_check_schedule(
    sections: dict[str, Any], base: Path, provided: ProvidedObjects, errors: ValidationErrors
) -> None:
    """Set the schedule's kind from the algorithm, and report combinations that make no sense."""
    schedule = sections.get("schedule")
    cls = _algorithm_class(sections, base, provided)
    if schedule is None or cls is None:
        return
    has_cluster = bool(sections.get("cluster"))
    why_cluster = _reason_for_cluster(sections, cls)
    if why_cluster and not has_cluster:
        errors.add(("cluster",), f"this section is missing. {why_cluster}")
        return
    has_rounds = _has_rounds(cls)
    kind = _set_or_check_kind(schedule, _name_of(cls), has_rounds, has_cluster, errors)
    _check_keys_of_other_schedules(sections, kind, errors)
    if has_rounds:
        _check_whole_rounds(sections, errors)
    if has_rounds or issubclass(cls, ServerAlgorithm):
        _check_keys_of_gossip(sections, _name_of(cls), errors)
    _check_mixing_is_used(sections, cls, errors)


def _check_mixing_is_used(sections: dict[str, Any], cls: type[Algorithm], errors: ValidationErrors) -> None:
    """Add an error if the scenario has a section `mixing`, but the algorithm uses no mixing matrix."""
    if _has_rounds(cls):
        why_no_mixing = reason_for_no_mixing(cls)
    else:
        why_no_mixing = "is asynchronous and has no mixing matrix"
    if why_no_mixing and "mixing" in sections:
        errors.add(("mixing",), f"{_name_of(cls)} {why_no_mixing}. Remove this section")


def _name_of(cls: type[Algorithm]) -> str:
    return getattr(cls, "kind", cls.__name__)


def _has_rounds(cls: type[Algorithm]) -> bool:
    return issubclass(cls, SyncAlgorithm) or cls._is_app


def _reason_for_cluster(sections: dict[str, Any], cls: type[Algorithm]) -> str | None:
    """Return why the run needs a section `cluster`, or None. In the error, it follows "this section is missing"."""
    if issubclass(cls, ServerAlgorithm):
        return f"{_name_of(cls)} needs the speeds of its clients"
    stop = sections.get("stop") or {}
    if sections["schedule"].get("kind") == "cluster" or "cluster_seconds" in stop:
        return "It describes the speeds of nodes and links"
    return None


def _check_keys_of_gossip(sections: dict[str, Any], method: str, errors: ValidationErrors) -> None:
    """Add an error for each setting that needs asynchronous gossip, which this method does not use."""
    if sections["record"].get("output") == "lazy":
        why = f"lazy needs asynchronous gossip, which {method} does not use. Remove this key"
        errors.add(("record", "output"), why)
    if "rates" in sections:
        errors.add(("rates",), f"{method} has no gossip rates. Remove this section")


def _set_or_check_kind(
    schedule: dict[str, Any], method: str, has_rounds: bool, has_cluster: bool, errors: ValidationErrors
) -> str:
    """Give a schedule the kind that the method needs, or check the one that it has. Return this kind."""
    if has_rounds:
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
        errors.add(("schedule", "kind"), f"got {kind!r}, but {method} is {timing}. Use {possible[0]}")
    return kind


def _check_keys_of_other_schedules(sections: dict[str, Any], kind: str, errors: ValidationErrors) -> None:
    """Add an error for each key of `schedule` and `engine` that a schedule of this kind does not use."""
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


def reason_for_no_mixing(cls: type[Algorithm]) -> str | None:
    """Return the reason why a synchronous method needs no mixing matrix, or None if it may need one."""
    if "laplacian" in cls.needs:
        return "uses the graph's Laplacian"
    if not needs_server(cls):
        return None
    return "communicates with a server or with all nodes, not with neighbours"


def needs_server(cls: type[Algorithm]) -> bool:
    """Return whether a method is known to communicate with a server or with all nodes, and not with neighbours."""
    # A method selects the clients of its server by overriding `cohort`.
    selects_clients = issubclass(cls, SyncAlgorithm) and cls.cohort is not SyncAlgorithm.cohort
    if selects_clients:
        return True
    is_custom = not cls.__module__.startswith("fedsim.")
    if is_custom:
        return False  # It may communicate with neighbours, and need not declare this.
    uses_neighbours = cls.traits is not None  # Every built-in method that uses neighbours declares `traits`.
    return not uses_neighbours


def _algorithm_class(sections: dict[str, Any], base: Path, provided: ProvidedObjects) -> type[Algorithm] | None:
    """Return the algorithm's class, or None if there is none, which has already been reported."""
    if provided.algorithm is not None:
        cls = type(provided.algorithm)
    else:
        kind = str(sections.get("algorithm", {}).get("kind"))
        try:
            cls = registry.find("algorithm", kind, base)
        except InputError:
            return None
    if isinstance(cls, type) and issubclass(cls, Algorithm):
        return cls
    return None


def _check_whole_rounds(sections: dict[str, Any], errors: ValidationErrors) -> None:
    """Add an error for each number of rounds that is not whole."""
    for section, key in (("schedule", "horizon"), ("record", "every"), ("checkpoint", "every"), ("stop", "round")):
        count = (sections.get(section) or {}).get(key)
        if isinstance(count, float) and count % 1 != 0:
            errors.add((section, key), f"got {count:g}. Use a whole number of rounds")


def refuse_combinations(scenario: Scenario, topology: Topology, problem: Problem, algorithm: Algorithm) -> None:
    """Raise an `InputError` if the parts of a run do not fit each other. The message names a way out."""
    errors_point_to = scenario.origin.with_source_location
    sections = scenario.components
    if algorithm._is_app:
        with errors_point_to("algorithm"):
            _refuse_unsuitable_for_app(scenario, topology, problem)
    if isinstance(algorithm, ServerAlgorithm) and not topology.is_server:
        raise InputError(f"topology: {algorithm.called} needs a server. Use {{kind: server, n: ...}}")
    if topology.is_server and scenario.mixing is not None:
        with errors_point_to("mixing"):
            raise InputError("mixing: nodes with a server have no neighbours. Remove the section")
    if "privacy" in sections:
        with errors_point_to("privacy"):
            _check_algorithm_is_private(algorithm, scenario.base)
    if "cluster" in sections:
        with errors_point_to("cluster"):
            _refuse_faults(sections["cluster"], topology, algorithm, problem.has_gradient)
            _refuse_network(sections["cluster"], algorithm)
    if "adversary" in sections:
        with errors_point_to("adversary"):
            _check_attack(sections["adversary"].kind, algorithm, scenario.base)
    with errors_point_to("algorithm"):
        _refuse_unsuitable_algorithm(scenario, problem, algorithm)


def _check_attack(kind: Any, algorithm: Algorithm, base: Path) -> None:
    """Raise an error if the algorithm cannot be attacked, or if a custom attack (`file.py:name`) does not exist."""
    if not isinstance(algorithm, SyncAlgorithm | ServerAlgorithm):
        raise InputError("adversary: attacks need a synchronous algorithm, or a server. Remove the section")
    if ":" in str(kind):
        registry.find("adversary", kind, base)


def _refuse_unsuitable_algorithm(scenario: Scenario, problem: Problem, algorithm: Algorithm) -> None:
    """Raise an error if the algorithm cannot solve the problem, or cannot use a section of the scenario."""
    refuse_other_goal(problem, algorithm)
    _check_algorithm_has_prox(problem, algorithm, scenario.base)
    if problem.unseen_clients:
        _refuse_training_on_all_nodes(algorithm, is_private="privacy" in scenario.components)
    # Whether a model's local layers are supported also depends on how asynchronous events are timed.
    uses_virtual_time = scenario.schedule.get("kind") not in ("live", "cluster")
    _refuse_unsupported_layers(problem, algorithm, scenario.components.get("privacy"), uses_virtual_time)
    if not isinstance(algorithm, SyncAlgorithm):
        _refuse_sections_that_need_rounds(scenario, algorithm)


def _refuse_sections_that_need_rounds(scenario: Scenario, algorithm: Algorithm) -> None:
    """Raise an error if an asynchronous run has the section of an engine feature, all of which need rounds."""
    for name in order.sections():
        if scenario.sections.get(name) is not None:
            raise InputError(f"{name}: {algorithm.called} is asynchronous, but this section needs rounds. Remove it")


def _refuse_training_on_all_nodes(algorithm: Algorithm, is_private: bool) -> None:
    """Raise an error if the run cannot leave the unseen clients out of its training."""
    if is_private or not _selects_clients(algorithm) or algorithm.pools_records:
        who = "a private run" if is_private else algorithm.called
        raise InputError(f"problem.partition.unseen: {who} trains on all nodes. Remove it, or use fedavg")


def _selects_clients(algorithm: Algorithm) -> bool:
    return isinstance(algorithm, SyncAlgorithm) and algorithm.plays_in_cohorts


def _refuse_unsuitable_for_app(scenario: Scenario, topology: Topology, problem: Problem) -> None:
    """Reject the parts of a scenario that a Flower app cannot use, because it brings its own problem and method."""
    from fedsim.flower.scenario import FlowerProblem

    if not isinstance(problem, FlowerProblem):
        raise InputError("algorithm.kind: flower only runs Flower apps. Use `fedsim flower`")
    if not topology.is_server:
        raise InputError("topology.kind: a Flower app has a server. Use {kind: server, n: ...}")
    sections_of_engine_features = order.sections()
    for section in (*NOT_FOR_APPS, *sections_of_engine_features):
        if scenario.sections.get(section) is not None:
            raise InputError(f"{section}: a Flower app does not support this section. Remove it")


def _check_algorithm_is_private(algorithm: Algorithm, base: Path) -> None:
    """Raise an error that lists the private methods, unless the algorithm is one."""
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
    is_flower_app = algorithm._is_app
    uses_all_reduce = network.sum != "server"  # The nodes add up their messages among themselves.
    if uses_all_reduce and (is_flower_app or algorithm.aggregates_robustly):
        raise no_all_reduce(network.sum, f"the server of {algorithm.called} needs the message of every node")
    if is_flower_app and network.server is None:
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
    if topology.is_server and cluster.loss:
        raise InputError(
            "cluster.loss: a server's clients have no exchanges with neighbours. Use cluster.offline or cluster.churn"
        )
    has_rounds = isinstance(algorithm, SyncAlgorithm) or algorithm._is_app
    if cluster.offline and not has_rounds:
        raise InputError(
            "cluster.offline: asynchronous methods have no rounds that a node could miss. Use cluster.churn, with "
            "durations in seconds"
        )
    if cluster.deadline:
        _check_deadline_is_possible(algorithm, has_gradient)
    _check_faults_are_tolerated(cluster, algorithm)


def _check_deadline_is_possible(algorithm: Algorithm, has_gradient: bool) -> None:
    """Raise an error if a round cannot continue without the clients that miss a deadline."""
    if not _selects_clients(algorithm):
        raise InputError(
            f"cluster.deadline: {algorithm.called} does not select its clients, so it cannot continue without late"
            " ones. Remove the deadline. A custom method with a server supports it by defining `cohort`"
        )
    if not has_gradient:
        raise InputError(
            "cluster.deadline: black boxes do not support deadlines, because late evaluations cannot be left out. "
            "Remove the deadline"
        )


def _check_faults_are_tolerated(cluster: Cluster, algorithm: Algorithm) -> None:
    """Raise an error if the algorithm, or its privacy guarantee, does not cope with the cluster's failures.

    The caller has checked that the cluster has at least one kind of failure: loss, offline, churn or deadline.
    """
    # A method that supports failures in general may still reject some of them, or reject them under some options.
    has_absent_nodes = bool(cluster.offline or cluster.churn)
    algorithm.refuse_failures(has_absent_nodes)
    if isinstance(algorithm, PrivateAlgorithm) and (cluster.loss or cluster.deadline):
        raise InputError(
            f"cluster: the privacy guarantee of {algorithm.called} does not cover lost or late messages. Remove loss"
            " and deadline. Clients may be absent (offline, churn)"
        )
    if not algorithm.tolerates_faults:  # The method supports no failures of any kind.
        raise InputError(
            f"cluster: {algorithm.called} does not support failures. Remove loss, offline and churn, or choose a method"
            " for time-varying graphs (`fedsim list algorithm`). Custom methods declare this by `traits: ClassVar = "
            "Traits(..., changing=True)`"
        )


def refuse_revealing_absences(scenario: Scenario, algorithm: Algorithm, setting: Setting) -> None:
    """Reject absent clients if the reported epsilon would no longer bound the loss of privacy.

    Absences are normally safe: an absent client adds 0 to a noisy sum, which keeps its sensitivity and its noise. The
    algorithm must already have its derived parameters.
    """
    cluster = scenario.components.get("cluster")
    privacy = setting.privacy
    if cluster is None or privacy is None or not isinstance(algorithm, PrivateAlgorithm):
        return
    # With secure aggregation, the clients add the noise, so the part of an absent one would be missing.
    has_absences = cluster.offline or cluster.churn
    if has_absences and privacy.trust == "secagg":
        raise InputError(
            "privacy.trust: with secagg, the noise of absent clients would be missing. Use central or local, or remove"
            " offline and churn from the cluster"
        )
    # With `churn`, clients come and go over time, so absences show how long the rounds took. That duration may reveal
    # the size of a random sample (`secret_counts`) or a user's data.
    if cluster.churn and (algorithm.secret_counts(setting) or privacy.unit == "user"):
        raise InputError(
            f"cluster.churn: the duration of a round of {algorithm.called} depends on secrets, and decides who is"
            " available in the next one. Use cluster.offline, which does not depend on the time"
        )


def _check_algorithm_has_prox(problem: Problem, algorithm: Algorithm, base: Path) -> None:
    """Raise an error if the problem has a composite term, but the algorithm has no proximal step for it."""
    if problem.has_composite and not algorithm.proximal:
        proximal_kinds = [
            kind for kind in registry.kinds("algorithm") if registry.find("algorithm", kind, base).proximal
        ]
        raise InputError(
            f"problem.composite: {algorithm.called} has no proximal step and would ignore the term. "
            f"Use one of {', '.join(proximal_kinds)}. Custom methods declare this by `proximal: ClassVar[bool] "
            "= True`"
        )


def _refuse_unsupported_layers(
    problem: Problem, algorithm: Algorithm, privacy: Privacy | None, uses_virtual_time: bool
) -> None:
    """Raise an error if the algorithm does not support the model's local layers or running statistics.

    `uses_virtual_time` is true if asynchronous events are timed by Poisson clocks or read from a trace, and false if
    they follow a cluster or real time.
    """
    # Buffers are running statistics. Local ones stay on their nodes, and the others must be sent.
    has_statistics_to_send = problem.buffers > problem.local_buffers
    if not isinstance(algorithm, SyncAlgorithm):
        _refuse_asynchronous_statistics(problem, algorithm, uses_virtual_time, has_statistics_to_send)
    if has_statistics_to_send and privacy is not None:
        raise InputError(
            "problem.model: it would send running statistics of the records (batch norm), which no "
            "noise protects. Use group or layer norm"
        )
    refuse_local_layers(problem, algorithm, uses_virtual_time, is_private=privacy is not None)


def _refuse_asynchronous_statistics(
    problem: Problem, algorithm: Algorithm, uses_virtual_time: bool, has_statistics_to_send: bool
) -> None:
    """Raise an error if an asynchronous run cannot handle the model's running statistics (batch norm).

    In virtual time (Poisson clocks or a trace), the model may have statistics if all of them stay on their nodes. On a
    cluster or in real time, it may have none at all.
    """
    mistake = (
        "problem.model: it has running statistics (batch norm), which only synchronous methods "
        f"send, and {algorithm.called} is asynchronous"
    )
    if uses_virtual_time and has_statistics_to_send:
        raise InputError(
            f"{mistake}. Keep them on their nodes (local: [BatchNorm2d]), or use group or layer norm, or a"
            " synchronous method"
        )
    has_any_statistics = problem.buffers > 0
    if not uses_virtual_time and has_any_statistics:
        raise InputError(f"{mistake}. Use group or layer norm, or a synchronous method")


def _supports_local_layers(algorithm: Algorithm, uses_virtual_time: bool, is_private: bool) -> bool:
    """Return whether fedsim can keep some layers of a model on their nodes in such a run."""
    if is_private:
        return False  # fedsim has no local layers for private methods.
    if not isinstance(algorithm, SyncAlgorithm):
        # Asynchronous methods have them with Poisson clocks or a trace, but not on a cluster or in real time.
        return uses_virtual_time
    selects_clients = algorithm.plays_in_cohorts
    if selects_clients:
        # Such a method must itself restore a client's layers at the start of a round, and store them at its end.
        return algorithm.keeps_layers
    return True


def refuse_local_layers(problem: Problem, algorithm: Algorithm, virtual: bool, is_private: bool = False) -> None:
    """Raise an error if the model has local layers, which must stay on their nodes, but the run would send them.

    `virtual` is true if asynchronous events are timed by Poisson clocks or a trace.
    """
    supports_local_layers = _supports_local_layers(algorithm, uses_virtual_time=virtual, is_private=is_private)
    if problem.local_dim and not supports_local_layers:
        raise InputError(
            f"problem.local: {algorithm.called} always sends whole models. Local layers work with federated "
            "averaging (fedavg, scaffold, ...), synchronous decentralised methods "
            "(decentralized_sgd, gradient_tracking, ...), and asynchronous methods on Poisson clocks"
        )
