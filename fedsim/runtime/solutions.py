"""The gossip rates and the mixing weights that numerical solvers have found for a run.

Their last digits differ between processors and libraries, but the state of a run belongs to them. They are therefore
stored with its checkpoints, and a resumed run does not compute them again.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedsim.parallel.collectives import compute_on_root, connected
from fedsim.results.folder import RunFolder
from fedsim.topology.weights import WeightSequence

if TYPE_CHECKING:
    from pathlib import Path

    from fedsim.runtime.prepared import Prepared
    from fedsim.scenario.scenario import Scenario
    from fedsim.topology.topology import Topology


def solutions_of(p: Prepared) -> dict[str, Any]:
    """Return the solutions of a run as plain data, or an empty dictionary if it has none."""
    solutions = dict(p.solved_mixing)
    if p.rates is not None:
        solutions["rates"] = p.rates.as_plain()
    return solutions and solutions | {"graph": _hash_of_graph(p.topology)}


def with_stored_solutions(scenario: Scenario, folder: Path) -> Scenario:
    """Return the scenario of a resumed run with the solutions in its folder. All ranks call this."""
    transport = connected(scenario.engine["transport"], scenario.engine["timeout"])
    return replace(scenario, solutions=compute_on_root(RunFolder(folder).read_solutions, transport))


def solutions_for(scenario: Scenario, topology: Topology) -> dict[str, Any]:
    """Return the stored solutions of a scenario, unless a script has passed another graph."""
    is_same_graph = scenario.solutions and scenario.solutions.get("graph") == _hash_of_graph(topology)
    return dict(scenario.solutions) if is_same_graph else {}


def _hash_of_graph(topology: Topology) -> str:
    costs = b"" if topology.costs is None else topology.costs.tobytes()
    return hashlib.sha256(topology.edges.tobytes() + costs).hexdigest()


def solver_hashes(p: Prepared) -> dict[str, str]:
    """Return hashes of the gossip rates and of the first round's mixing weights. A checkpoint only fits equal ones."""
    arrays: dict[str, Any] = {} if p.rates is None else {"rates": p.rates.rates}
    if isinstance(p.setting.mixing, WeightSequence):
        first_round = p.setting.mixing.at(0)
        matrix = first_round.column if first_round.row is None else first_round.row
        assert matrix is not None, "the rows or the columns of a mixing matrix sum to 1"
        arrays["mixing"] = matrix.data
    return {name: hashlib.sha256(array.tobytes()).hexdigest() for name, array in arrays.items()}
