"""Runs the search: one new random scenario after another, each with its own seed, so that a failure shrinks."""

import json
import subprocess
import tempfile
from pathlib import Path

from hypothesis import HealthCheck, Phase, given, seed, settings
from search.properties import check_all, interrupted, is_accepted, without_expected_warnings
from search.scenarios import ALGORITHMS, drafts
from support.launching import command

# Methods with many keys are drawn more often.
KINDS = [*sorted(ALGORITHMS), *["fedavg", "diloco", "scaffold", "decentralized_sgd", "fedbuff"] * 2]


def explore(number, shrinks=True, figures_every=20):
    """Check the scenario of this number. Return it with its digest and its table, or None if it has not finished."""
    return _with_draft(number, lambda draft: check_all(draft, figures_every), shrinks)


def draft_of(number):
    """Return the draft of the scenario of this number, or None in the rare case that it has none."""
    return _with_draft(number, lambda draft: draft, shrinks=False)


def _with_draft(number, check, shrinks):
    outcomes = []
    phases = [Phase.generate, *[Phase.shrink] * shrinks]

    # Later examples of one test would mostly be variations of earlier ones, so each test has a single new one.
    @seed(number)
    @settings(
        max_examples=2, phases=phases, database=None, deadline=None, suppress_health_check=list(HealthCheck),
        derandomize=False, report_multiple_bugs=False,
    )  # fmt: skip
    @given(drafts(KINDS[number % len(KINDS)], is_accepted))
    def holds(draft):
        outcomes.append(draft and check(draft))

    try:
        holds()
    except Exception as error:
        error.add_note(f"This is scenario {number}.")
        raise
    return outcomes[-1]


def compare_processes(outcomes, size):
    """Assert that `size` processes under mpirun give the digests and tables of these outcomes.

    Every second run is begun by this process, and resumed by the job.
    """
    with tempfile.TemporaryDirectory() as folder:
        file, cases = Path(folder) / "outcomes.json", []
        for number, (scenario, *expected) in enumerate(outcomes):
            with without_expected_warnings():
                cases.append([repr(scenario), str(interrupted(scenario, folder)) if number % 2 else None, *expected])
        file.write_text(json.dumps(cases))
        line = command("mpi", size, Path(__file__).with_name("in_processes.py"), file)
        job = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=120 + 10 * len(outcomes))
    assert job.returncode == 0, f"{job.stdout[-3000:]}\n{job.stderr[-3000:]}"
