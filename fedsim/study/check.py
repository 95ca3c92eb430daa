"""Checks a scenario before it is run, and computes constants, hyper-parameters, expected costs and guarantees."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from fedsim.api.algorithm import DynamicsAlgorithm
from fedsim.certify.answer import try_quick_proof
from fedsim.errors import InputError, few
from fedsim.parallel.machine import prepare as prepare_machine
from fedsim.privacy.joint_spending import refuse_mixtures
from fedsim.runtime.pairs import pairs
from fedsim.runtime.previews.cluster_forecast import cluster_lines, forecast_on_cluster
from fedsim.runtime.previews.rank_costs import costs_by_rank, rank_cost_lines
from fedsim.runtime.previews.rehearsal import rehearse
from fedsim.runtime.run_json import guarantee_of, provenance
from fedsim.runtime.runners import node_rates_of
from fedsim.scenario.grid import value_as_text
from fedsim.scenario.load import Study
from fedsim.study.loading import Source, study_of
from fedsim.study.plan import announce, fitted_to_problem
from fedsim.study.variants import map_variants, notes
from fedsim.system.debuggers import unseen
from fedsim.topology.weights import WeightSequence

if TYPE_CHECKING:
    from fedsim.runtime.prepared import Prepared
    from fedsim.topology.rates.build import Rates


ENDLESS_ROUNDS = 1e12  # rounds that take days even at a microsecond each


def check(
    scenario: Source = None,
    *,
    overrides: Sequence[str] = (),
    short: bool = False,
    precision: float = 1e-6,
    ranks: int | None = None,
    **sections: Any,
) -> list[dict[str, Any]]:
    """Validate a scenario, and return constants, expected costs and guarantees for each variant.

    Args:
        scenario: as for `run`.
        overrides: as for `run`.
        short: as for `run`.
        precision: relative precision for the expected costs.
        ranks: also predict memory and traffic of each process, for this number of processes.
        sections: as for `run`, including `topology`, `problem` and `algorithm`.

    Raises:
        InputError: the scenario cannot be run.
    """
    if not 0 < precision < 1:
        raise InputError(f"check: got the precision {precision:g}. Use a number between 0 and 1")
    prepare_machine()
    study = scenario if isinstance(scenario, Study) else study_of(scenario, sections, overrides, short)
    study = fitted_to_problem(study)
    if study.uses_builtin_search:
        announce(study, prints_plan=True)
    # The privacy settings of the runs must be comparable.
    refuse_mixtures((run.variant or run.folder, run.privacy) for run in (*study.tuning, *study.runs))
    return map_variants(study, lambda p: describe(p, precision, ranks), shared={})


def describe(p: Prepared, precision: float, ranks: int | None = None) -> dict[str, Any]:
    """Return the facts of one prepared run as plain data."""
    # This rehearses a round. It is not the user's run, so prints and breakpoints in custom classes are suppressed.
    with unseen() if p.has_custom_classes else nullcontext():
        return _rehearse_and_describe(p, precision, ranks)


def _rehearse_and_describe(prepared: Prepared, precision: float, ranks: int | None) -> dict[str, Any]:
    """Return the facts of a variant, after a rehearsal of its first round."""
    rehearse(prepared)
    declared_bound = guarantee_of(prepared)  # the convergence bound that the method states, if any
    facts = _basic_facts(prepared) | _communication_facts(prepared)
    is_flower_app = not prepared.kind.has_models  # It hides its models, which the two forecasts need.
    if ranks is not None and not is_flower_app:
        facts["spread"] = costs_by_rank(prepared, ranks)  # memory and traffic of each process
    if prepared.platform is not None and not is_flower_app:
        facts["cluster"] = forecast_on_cluster(prepared)
    quick_certificate = try_quick_proof(prepared)  # fedsim's own attempt to prove a rate, if that takes little time
    if quick_certificate is not None:
        scope = quick_certificate.scope_text(which="every")
        facts["certified"] = {**quick_certificate.as_dict(), "about": scope}
    if declared_bound is not None:
        facts["guarantee"] = asdict(declared_bound)
        assumptions_hold = not declared_bound.broken
        if assumptions_hold:
            facts["expected"] = _costs_to_precision(prepared, declared_bound.rate, declared_bound.prefactor, precision)
    return facts


def _basic_facts(p: Prepared) -> dict[str, Any]:
    """Return the facts that every variant has: its graph, problem, method, constants and warnings."""
    return {
        "variant": p.scenario.variant,
        "topology": {"name": p.topology.name, "n": p.topology.n, "edges": p.topology.m, "summary": p.topology.summary},
        **({"pairs": pairs(p.topology)} if p.topology.labels or p.topology.clients else {}),
        "problem": {"kind": p.problem.kind, "dim": p.problem.dim, "L": p.setting.L, "mu": p.setting.mu},
        **_data_facts(p),
        **provenance(p.algorithm),
        "constants": [asdict(constant) for constant in p.algorithm.constants(p.setting)],
        "warnings": _warnings(p),
    }


def _communication_facts(p: Prepared) -> dict[str, Any]:
    """Return the facts on how the nodes communicate.

    A run with gossip rates gets the entries "rates" and "schedule", which has the expected costs up to the horizon. A
    run with a mixing matrix gets "mixing". Other runs get an empty dictionary.
    """
    if p.rates is not None:
        return {"rates": _rate_facts(p, p.rates), "schedule": _schedule_facts(p)}
    if p.setting.mixing is not None:
        return {"mixing": _mixing_facts(p)}
    return {}


def _rate_facts(p: Prepared, gossip: Rates) -> dict[str, Any]:
    """Return the kind, the total and the constants of a run's gossip rates."""
    return {
        "kind": gossip.kind,
        "communications": float(gossip.rates.sum()),
        "chi1": p.setting.chi1,
        "chi2": p.setting.chi2,
        "exact": p.setting.chi.exact,
        "gap": gossip.gap,
    }


def _schedule_facts(p: Prepared) -> dict[str, float]:
    """Return the horizon of an asynchronous run, and the expected costs up to it."""
    horizon = float(p.scenario.schedule["horizon"])
    return {"horizon": horizon, **_expected_costs(p, horizon)}


def _mixing_facts(p: Prepared) -> dict[str, Any]:
    """Return how fast the mixing matrices of a run average the models."""
    setting = p.setting
    sequence = setting.mixing if isinstance(setting.mixing, WeightSequence) else None  # time-varying matrices
    return {
        "spectral_gap": setting.mixing_gap,
        # Without a period, the gap is estimated from the first rounds.
        "is_estimate": sequence is not None and sequence.period is None,
        "changes": setting.mixing_changes,
        "exact_after": None if sequence is None else sequence.exact_after,  # rounds that give the exact average
    }


def _data_facts(p: Prepared) -> dict[str, Any]:
    """Describe the table of the records, if there is one."""
    from fedsim.data.table import summary

    description = summary(getattr(p.problem, "data", None))
    return {"data": description} if description else {}


def _costs_to_precision(p: Prepared, rate: float, prefactor: float, precision: float) -> dict[str, float]:
    """Return the time t at which the bound `prefactor * exp(-rate * t)` reaches `precision`, and the costs until then.

    For a synchronous method, t is a number of rounds, and no further costs are returned.
    """
    time = max(0.0, math.log(prefactor / precision) / rate)
    if p.kind.in_rounds:
        return {"precision": precision, "rounds": time}
    return {"precision": precision, "time": time, **_expected_costs(p, time)}


def _expected_costs(p: Prepared, time: float) -> dict[str, float]:
    """Return the expected costs of an asynchronous algorithm in this time, from the rates of nodes and edges."""
    dynamics = p.algorithm.dynamics(p.setting) if isinstance(p.algorithm, DynamicsAlgorithm) else None
    exchanges = time * float(p.setting.rates.sum())
    if dynamics is not None and dynamics.dual:
        # In each exchange, both ends of the edge compute a dual gradient.
        return {"dual_gradients": 2 * exchanges, "communications": exchanges}
    if dynamics is not None and not dynamics.node_clocks:
        # The nodes have no gradient events.
        return {"gradients": 0.0, "communications": exchanges}
    node_rates = node_rates_of(p)  # None means that every node has the rate 1.
    gradients_per_time = p.topology.n if node_rates is None else float(node_rates.sum())
    return {"gradients": time * gradients_per_time, "communications": exchanges}


def _warnings(p: Prepared) -> list[str]:
    """Return the notes of a run, and those that only `check` shows."""
    warnings = notes(p)
    horizon = p.scenario.schedule["horizon"]
    if horizon > ENDLESS_ROUNDS and not p.scenario.stop:
        warnings.append(f"schedule.horizon: a run of {horizon:g} does not end in days. Set a lower horizon, or stop")
    warnings += _warnings_on_problem(p)
    if p.scenario.start.get("kind", "zeros") == "zeros" and p.problem.kind == "module":
        warnings.append("start: hidden layers cannot be trained from zeros. Use start: {kind: problem}")
    if p.rates is not None and not p.setting.chi.exact:
        warnings.append("chi1, chi2 are certified upper bounds at this size, not exact values")
    return warnings


def _warnings_on_problem(p: Prepared) -> list[str]:
    """Return sentences on properties of the problem that limit the theory, the speed, or what can be checked."""
    warnings = []
    if p.setting.mu == 0:
        warnings.append("mu = 0: the theory guarantees no linear convergence for this problem")
    warning_on_intercept = p.problem.intercept  # a sentence about the penalty on the model's intercept, or empty
    if warning_on_intercept:
        warnings.append(warning_on_intercept)
    if rho := p.problem.weak_convexity:
        warnings.append(
            f"problem.composite is weakly convex, rho = {rho:g}: its prox needs steps below 1/rho = {1 / rho:g}"
        )
    warnings += _warning_on_unbatched_network(p)
    is_flower_app = not p.kind.has_models
    if is_flower_app:
        warnings.append("the costs and the simulated time of an app are only known after its run")
    elif p.setting.L is None:
        warnings.append("L is unknown, so fedsim cannot check the step sizes")
    return warnings


def _warning_on_unbatched_network(p: Prepared) -> list[str]:
    """Return a warning if the problem is a neural network that cannot compute several nodes in one batch."""
    is_network = p.problem.module is not None
    computes_nodes_one_by_one = p.problem.rows_alone
    if is_network and computes_nodes_one_by_one:
        how_and_why = p.problem.facts()["rows"]  # a text such as "one after another: REASON"
        return [f"nodes' models are computed {how_and_why}"]
    return []


def _averaging_speed_text(gap: float, rounds_to_exact_average: int | None) -> str:
    """Return a sentence with the convergence rate of averaging with time-varying weights."""
    if rounds_to_exact_average is not None:
        return f"{rounds_to_exact_average} rounds give all nodes the exact average"
    return f"each round multiplies the distance to the average by {1 - gap:.6g}, on average"


def _rate_lines(rates: dict[str, Any], schedule: dict[str, float]) -> list[str]:
    """Return the lines about the gossip rates, and about the costs that they cause up to the horizon."""
    gap_suffix = "" if rates["gap"] is None else f", certified gap {rates['gap']:.1e}"
    bounds_suffix = "" if rates["exact"] else " (upper bounds)"
    expected_costs = {name: amount for name, amount in schedule.items() if name != "horizon"}
    return [
        f"  rates      {rates['kind']}: {rates['communications']:.6g} communications per unit of time,"
        f" chi1 = {rates['chi1']:.6g}, chi2 = {rates['chi2']:.6g}{bounds_suffix}{gap_suffix}",
        f"  schedule   {schedule['horizon']:g} units of time: {_costs_as_text(expected_costs)} expected",
    ]


def as_text(facts: dict[str, Any]) -> str:
    """Return the facts of one variant as lines for a terminal."""
    lines = _heading_lines(facts)
    if "data" in facts:
        lines.append(f"  data       {_table_line(facts['data'])}")
    if "rates" in facts:
        lines += _rate_lines(facts["rates"], facts["schedule"])
    if "mixing" in facts:
        lines.append(f"  mixing     {_mixing_text(facts['mixing'])}")
    lines += _constant_lines(facts["constants"])
    if "certified" in facts:
        lines += _certified_lines(facts["certified"])
    if "guarantee" in facts:
        lines += _guarantee_lines(facts["guarantee"], facts.get("expected"))
    if "spread" in facts:
        lines += rank_cost_lines(facts["spread"])
    if "cluster" in facts:
        lines += cluster_lines(facts["cluster"])
    lines += [f"  note: {text}" for text in facts["warnings"]]
    return "\n".join(lines)


def _heading_lines(facts: dict[str, Any]) -> list[str]:
    """Return the lines that name a variant with its method, its topology and its problem."""
    topology = facts["topology"]
    problem = facts["problem"]
    name = f"variant {facts['variant']}" if facts["variant"] else "scenario"
    placements = [f"{pair['client']} on node {pair['node']}" for pair in facts.get("pairs", ())]
    return [
        f"{name}: {facts['algorithm']} ({_sources_text(facts)})",
        f"  topology   {topology['name']}: {topology['summary']}",
        *([f"  clients    {few(placements)}"] if placements else []),
        f"  problem    {problem['kind']}, {_model_as_text(problem)}",
    ]


def _sources_text(facts: dict[str, Any]) -> str:
    """Return the citation of a method, and the source that its implementation follows if that is not the paper."""
    citation = facts["paper"]
    followed_source = facts["provenance"]  # the word "paper", or another source, such as the authors' code
    distinct_sources = dict.fromkeys((citation, followed_source))
    return "; ".join(source for source in distinct_sources if source != "paper")


def _mixing_text(mixing: dict[str, Any]) -> str:
    """Return the words on how fast a mixing matrix averages."""
    gap = mixing["spectral_gap"]
    if mixing["changes"]:
        caveat = " (estimated from the first rounds)" if mixing["is_estimate"] else ""
        return f"time-varying; {_averaging_speed_text(gap, mixing['exact_after'])}{caveat}"
    return f"spectral gap {gap:.6g}"


def _constant_lines(constants: list[dict[str, Any]]) -> list[str]:
    """Return an aligned line with the name, the value and the formula of each constant."""
    width = max((len(constant["name"]) for constant in constants), default=0)
    return [
        f"  {constant['name']:<{width}} = {constant['value']:<14.8g} {constant['formula']}" for constant in constants
    ]


def _table_line(table: dict[str, Any]) -> str:
    """Describe a data table in one line: its size, its label, and its numeric and one-hot columns."""
    numbers = table["numbers"]
    one_hot = [f"{name} ({count} values)" for name, count in table["one_hot"].items()]
    if numbers:
        numeric = f"{len(numbers)} numeric: {few(numbers)}"
    else:
        numeric = "no numeric columns"
    label = f"label {table['label']} ({table['task']})"
    return "; ".join(
        [f"{table['name']}: {table['records']} records", label, numeric, f"one-hot: {few(one_hot) or 'none'}"]
    )


def _certified_lines(certificate: dict[str, Any]) -> list[str]:
    """Return two lines with the rate that fedsim has proved, if any. "about" says which cases the proof is for."""
    if certificate["proved"] is None:
        return [f"  certified  no rate {certificate['about']};", "             `fedsim certify` explains why"]
    return [f"  certified  {certificate['proved']},", f"             {certificate['about']}"]


def _guarantee_lines(bound: dict[str, Any], expected: dict[str, float] | None) -> list[str]:
    """Return the lines about a proved bound, and about the `expected` costs that follow from it.

    `bound["broken"]` says which assumptions of the bound this run violates. If there are any, `expected` is None.
    """
    metric = bound["metric"]
    rate = f"{bound['rate']:.6g}"
    prefactor = f"{bound['prefactor']:.4g}"
    lines = [
        f"  guarantee  {metric}(t) <= {prefactor} {metric}(0) exp(-{rate} t)",
        f"             {bound['source']}",
        f"             rate {rate} per unit of time, prefactor {prefactor}",
    ]
    if bound["broken"]:
        reasons = "; ".join(bound["broken"])
        lines.append(f"             only the rate is known, without expected costs, since {reasons}")
    if expected:
        precision = value_as_text(expected["precision"])
        lines.append(f"  expected   to {precision} of the start, by this bound: {_costs_as_text(expected)}")
    return lines


def _costs_as_text(costs: dict[str, float]) -> str:
    """Return a text such as "time 20, 320 gradients". The entry "precision" is no cost, and is left out."""
    parts = []
    for name, amount in costs.items():
        if name == "time":
            parts.append(f"time {amount:.4g}")
        elif name != "precision":
            parts.append(f"{amount:.4g} {name.replace('_', ' ')}")
    return ", ".join(parts)


def _constant_text(value: float | None) -> str:
    return "unknown" if value is None else f"{value:.6g}"


def _model_as_text(problem: dict[str, Any]) -> str:
    """Describe the model and the constants of a problem."""
    if problem["dim"] == 0:
        return "with a model that only the app knows"
    if problem["L"] and problem["mu"]:
        condition = f", L/mu = {problem['L'] / problem['mu']:.4g}"
    else:
        condition = ""
    return f"dim {problem['dim']}, L = {_constant_text(problem['L'])}, mu = {_constant_text(problem['mu'])}{condition}"
