"""The table of `fedsim rates`: the communication that each scheme needs on a topology, and the savings of the SDP."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from fedsim.topology.rates.affordable_sets import SetKind
from fedsim.topology.rates.build import Rates, rates_of_kind
from fedsim.topology.rates.optimise import CVXPY_NODES, NODES, Solver
from fedsim.topology.rates.schemes import SCHEMES
from fedsim.topology.topology import Topology


@dataclass(frozen=True)
class RatesTable:
    """The rates of all schemes for one topology and constraint set.

    Attributes:
        topology: the graph.
        set: the constraint set.
        schemes: the rates by scheme: `uniform`, `metropolis`, `degree`, `sdp` and optionally `sdp_pruned`. `sdp` is
            missing if the graph has more nodes than `optimise.NODES`.
        solver: the solver that the user requested.
    """

    topology: Topology
    set: SetKind
    schemes: dict[str, Rates]
    solver: Solver = "auto"

    @property
    def columns(self) -> tuple[str, ...]:
        """Keys of the columns in the printed table."""
        costs = () if self.topology.costs is None else ("cost",)
        slowdown = () if self.set == "total" else ("slowdown",)
        return ("chi1", "chi2", "communications", *costs, *slowdown)

    @property
    def measure(self) -> str:
        """The label of the quantity by which the table compares the schemes.

        If each node has a limit, this is the load: the communication that convergence needs, relative to the limits.
        """
        if self.set != "total":
            return "load sqrt(2 chi1 chi2)"
        if self.topology.costs is not None:
            return "cost"
        return "communications"

    @property
    def best(self) -> str:
        """The recommended scheme: `sdp_pruned` if it was computed, or else `sdp`, or else the best simple rule."""
        last = list(self.schemes)[-1]  # The simple rules come first, then `sdp`, and then `sdp_pruned`.
        is_simple_rule = last in SCHEMES
        return self.best_simple_rule() if is_simple_rule else last

    def as_dict(self) -> dict[str, Any]:
        """Return the object that `fedsim rates --json` prints.

        A scheme is a way to choose the rates, and `set` is the kind of constraint on them. `best_other` is the best
        scheme that is not optimised. `saved` has the fraction of the communication that the best scheme saves, compared
        with uniform rates and with `best_other`.
        """
        return {
            "topology": self.topology.name,
            "n": self.topology.n,
            "edges": self.topology.m,
            "summary": self.topology.summary,
            "notes": list(self.topology.notes),
            "set": self.set,
            "schemes": {name: self._row(rates) for name, rates in self.schemes.items()},
            "saved": {
                "against_uniform": self.saved("uniform"),
                "against_best_other": self.saved(self.best_simple_rule()),
            },
            "best_other": self.best_simple_rule(),
        }

    def _row(self, rates: Rates) -> dict[str, Any]:
        row: dict[str, Any] = {
            "chi1": rates.chi1,
            "chi2": rates.chi2,
            "communications": rates.communications,
            "gap": rates.gap,
            "bound": rates.bound,
            "exact": rates.chi.exact,
            "edges": rates.edges,
            "solver": rates.solver,
            "seconds": rates.seconds,
        }
        if self.topology.costs is not None:
            row["cost"] = rates.cost
        if self.set != "total":
            row["slowdown"] = rates.slowdown
        return row

    def best_simple_rule(self) -> str:
        """Return the simple rule that needs the least communication."""
        return min(SCHEMES, key=lambda name: self.schemes[name].chi.communications)

    def saved(self, against: str, scheme: str | None = None) -> float:
        """Return the share, from 0 to 1, that a scheme (default: the best one) saves compared with `against`."""
        candidate = self.schemes[scheme or self.best]
        baseline = self.schemes[against]
        return 1 - candidate.chi.communications / baseline.chi.communications

    def summary(self) -> str:
        """Return a sentence on how much the best scheme saves against uniform rates and the best non-SDP scheme.

        The SDP (semidefinite program) gives the optimised rates. `measure` names what is saved, such as "cost".
        """
        best = self.best
        best_non_sdp = self.best_simple_rule()
        if best == "uniform":
            return f"uniform needs the least {self.measure} of these"
        saving = f"{best} saves {percent(self.saved('uniform'))} of the {self.measure} against uniform"
        if best == best_non_sdp:
            return saving
        if best_non_sdp == "uniform":
            return f"{saving}, which is the best scheme that is not the SDP"
        saving_against_non_sdp = percent(self.saved(best_non_sdp))
        return f"{saving} and {saving_against_non_sdp} against {best_non_sdp}, the best scheme that is not the SDP"

    def notes(self) -> list[str]:
        """Return remarks on the numbers: solver, certificate, inexact values and removed edges."""
        notes = list(self.topology.notes)
        notes += [
            self._note_on_solution(name, rates) for name, rates in self.schemes.items() if rates.bound is not None
        ]
        if "sdp" not in self.schemes:
            notes.append(f"no SDP: it needs dense {self.topology.n} x {self.topology.n} matrices; the limit is {NODES}")
        for name, rates in self.schemes.items():
            if rates.edges < self.topology.m:
                notes.append(f"{name}: for {rates.edges} of the {self.topology.m} edges; the others never fire")
            notes += [f"{name}: {note}" for note in rates.chi.notes]
        return notes

    def _note_on_solution(self, name: str, rates: Rates) -> str:
        """Return a note on the value, the certificate and the solver of optimised rates."""
        how = f"{rates.solver} in {rates.seconds:.1f} s" + (" (from the cache)" if rates.cached else "")
        if self.solver == "auto" and self.topology.n > CVXPY_NODES:
            how += f". cvxpy is only used up to {CVXPY_NODES} nodes"
        return (
            f"{name}: value {rates.chi.communications:.6g}, certified lower bound {rates.bound:.6g}, "
            f"gap {rates.gap:.1e}; {how}"
        )


def percent(share: float) -> str:
    """Return a share as a percentage. Zero never has a minus sign."""
    # Adding 0.0 turns -0.0 into 0.0.
    return f"{round(100 * share, 1) + 0.0:.1f} %"


def rates_table(
    topology: Topology,
    set: SetKind = "total",
    prune: bool = False,
    caps: float | None = None,
    solver: Solver = "auto",
) -> RatesTable:
    """Compute the rates of all schemes on a topology, normalised to the budget of a constraint set.

    Raises:
        InputError: the set or solver is unknown, the topology is a server, or the graph is too large for the requested
            solver or for `prune`.
    """
    schemes = {name: rates_of_kind(topology, name, set, caps) for name in SCHEMES}
    # A graph that is too large omits the SDP, unless an option asks for it. Then the SDP raises its error.
    if topology.n <= NODES or prune or solver != "auto":
        schemes["sdp"] = rates_of_kind(topology, "sdp", set, caps, solver)
    if prune:
        schemes["sdp_pruned"] = rates_of_kind(topology, "sdp", set, caps, solver, prune=True)
    return RatesTable(topology, set, schemes, solver)
