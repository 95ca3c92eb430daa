"""Scenarios for `fedsim certify`: from methods and constants on the command line, and from the slowest instances."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.api.algorithm import SyncAlgorithm
from fedsim.certify.case import Case, read
from fedsim.components import registry
from fedsim.errors import InputError
from fedsim.results.saved_scenarios import load_scenario
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study

DIM = 1000  # dimension of problems without a scenario, so that compressors can keep a share of the entries


@dataclass(frozen=True)
class Constants:
    """The constants for a certificate without a scenario.

    If neither `sigma` nor `eigenvalues` is given, the nodes communicate through a server.

    Attributes:
        L: smoothness constant of every f_i.
        mu: strong convexity constant of every f_i.
        sigma: largest magnitude of the eigenvalues of W, apart from the eigenvalue 1.
        eigenvalues: smallest and largest eigenvalue of W, apart from the eigenvalue 1.
        composite: whether the problem has an additional convex term r, which the method handles by its prox.
    """

    L: float | None = None
    mu: float | None = None
    sigma: float | None = None
    eigenvalues: tuple[float, float] | None = None
    composite: bool = False


def cases(
    what: Sequence[str], numbers: Constants, changing: bool = False, short: bool = False, free: str = ""
) -> list[Case]:
    """Return the cases that the command line asks to certify: each a method, with a class of problems and networks.

    Args:
        what: a scenario file and overrides, or names of methods and their common parameters (`key=value`).
        numbers: the constants L, mu and eigenvalues from the options, if there is no scenario.
        changing: whether the mixing matrix may change in every round.
        short: whether to apply the scenario's section `short`, which defines a quicker run.
        free: name of a step size that will be optimised, and needs no value. A scenario has its own, and ignores this.

    Raises:
        InputError: the arguments are incomplete, or a method has no certificate.
    """
    names = [word for word in what if "=" not in word]
    settings = [word for word in what if "=" in word]
    is_scenario = len(names) == 1 and names[0].endswith((".yaml", ".yml"))
    if is_scenario:
        has_given_constants = numbers != Constants()  # The defaults mean that no option was given.
        if has_given_constants:
            raise InputError("certify: a scenario contains L, mu and eigenvalues. Remove these options")
        return _cases_of_scenario(names[0], settings, changing=changing, short=short)
    if not names or numbers.L is None or numbers.mu is None:
        raise InputError("certify: give a scenario, or a method with --L, --mu and --sigma")
    return [_case_of_method(name, settings, numbers, changing, free) for name in names]


def _cases_of_scenario(file: str, overrides: list[str], *, changing: bool, short: bool) -> list[Case]:
    """Return one case for each variant of a scenario, from its first run."""
    study = load_scenario(file, overrides=overrides, short=short)
    first_runs = {}
    for run in study.runs:
        first_runs.setdefault(run.variant, run)
    built_sections: dict[str, Any] = {}
    runs = [replace(run, is_whitened=False) for run in first_runs.values()]  # A certificate is about the given problem.
    return [read(prepare(run, shared=built_sections), changing) for run in runs]


def _case_of_method(
    name: str, settings: Sequence[str], constants: Constants, matrix_may_change: bool, optimised_step: str
) -> Case:
    """Return the case to certify for a named method, on a small made-up problem with these constants.

    `settings` are the method's parameters as `key=value`. `optimised_step` is the key of a step size that will be
    optimised, or empty. If `settings` has no value for this key, the search starts at 0.5 / L.
    """
    assert constants.L is not None
    algorithm_class = registry.find("algorithm", name, base=Path())  # Custom code may be in the current folder.
    if not issubclass(algorithm_class, SyncAlgorithm):
        raise InputError(f"certify: {name} is asynchronous and needs communication rates. Give a scenario")
    if "laplacian" in algorithm_class.needs:
        raise InputError(f"certify: {name} uses the Laplacian of a graph. Give a scenario")
    needs_first_value = optimised_step and not any(setting.startswith(f"{optimised_step}=") for setting in settings)
    if needs_first_value:
        settings = [f"{optimised_step}={0.5 / constants.L:g}", *settings]
    scenario = from_numbers({"kind": name}, constants)
    study = load_study(scenario, overrides=[f"algorithm.{setting}" for setting in settings])
    try:
        prepared = prepare(study.runs[0])
    except InputError as error:
        # Without either constant, the scenario has a server and no graph, which may be why the method has failed.
        has_only_server = constants.sigma is None and constants.eigenvalues is None
        if has_only_server:
            raise InputError(f"{error}; --sigma gives this method a network") from None
        raise
    # `read` extracts the recursion and the constants of the prepared run.
    return read(prepared, changing=matrix_may_change)


def quadratics(
    algorithm: Mapping[str, Any], curvatures: Sequence[float], mixing: NDArray[np.float64] | None, dim: int = 1
) -> dict[str, Any]:
    """Return a scenario with one quadratic function per node, and with this mixing matrix or a server."""
    n = len(curvatures)
    # All centres differ, so that 0 is not the optimum.
    centres = [[float((-1) ** node * (node + 1))] * dim for node in range(n)]
    return {
        "topology": {"kind": "server" if mixing is None else "complete", "n": n},
        **({} if mixing is None else {"mixing": {"matrix": mixing.tolist()}}),
        "problem": {"kind": "quadratic", "dim": dim, "curvatures": [float(c) for c in curvatures], "centres": centres},
        "algorithm": dict(algorithm),
        "schedule": {"horizon": 100},
    }


def from_numbers(algorithm: Mapping[str, Any], numbers: Constants) -> dict[str, Any]:
    """Return a scenario with three nodes, whose problem and mixing matrix have the constants in `numbers`.

    The nodes' quadratic functions have the curvatures mu, L and L, so both extremes occur. With three nodes, the mixing
    matrix has two eigenvalues apart from 1: the given `eigenvalues`, or `-sigma` and `sigma`. If neither is given, the
    nodes use a server.

    Raises:
        InputError: no problem or network has these constants.
    """
    L, mu = numbers.L, numbers.mu
    if L is None or mu is None or not 0 < mu <= L:
        raise InputError(f"certify: got L = {L} and mu = {mu}. Use 0 < mu <= L")
    if numbers.sigma is not None and numbers.eigenvalues is not None:
        raise InputError("certify: got both --sigma and --eigenvalues. Keep one of them")
    eigenvalues = numbers.eigenvalues if numbers.sigma is None else (-numbers.sigma, numbers.sigma)
    matrix = None if eigenvalues is None else _mixing_matrix_with(*eigenvalues)
    scenario = quadratics(algorithm, [mu, L, L], matrix, DIM)
    if numbers.composite:
        scenario["problem"]["composite"] = {"kind": "l1", "weight": 1.0}
    return scenario


def _mixing_matrix_with(low: float, high: float) -> NDArray[np.float64]:
    """Return a symmetric mixing matrix for three nodes with the eigenvalues 1, `low` and `high`."""
    if not -1 < low <= high < 1:
        raise InputError(f"certify: got eigenvalues from {low:g} to {high:g}. Use -1 < low <= high < 1")
    # Both eigenvectors are orthogonal to the mean.
    low_vector = np.array([1.0, -1.0, 0.0]) / np.sqrt(2)
    high_vector = np.array([1.0, 1.0, -2.0]) / np.sqrt(6)
    return np.full((3, 3), 1 / 3) + low * np.outer(low_vector, low_vector) + high * np.outer(high_vector, high_vector)
