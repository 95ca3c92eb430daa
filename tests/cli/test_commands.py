"""Commands, their output, their exit codes and their imports."""

import json
import re
import subprocess
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from support.cases import quadratic
from support.launching import cli
from support.small_runs import BATCHES, EVENTS, ROUNDS

import fedsim
from fedsim.errors import InputError


@pytest.fixture
def without_certificates(monkeypatch):
    """Let `check` skip its search for a certificate, which takes most of its time."""
    monkeypatch.setattr("fedsim.study.check.try_quick_proof", lambda prepared: None)


def test_the_summary_is_what_json_promises(tmp_path):
    """`run --json`: folder, status, digest, totals and the last row of the metrics."""
    summary = fedsim.run(EVENTS, folder=tmp_path / "run").summary()
    assert list(summary) == ["folder", "status", "digest", "totals", "last"]
    assert {"gradients", "communications", "messages", "bytes", "queries", "wall_seconds"} <= set(summary["totals"])
    assert summary["last"]["time"] == 12
    assert summary["totals"]["gradients"] == summary["last"]["gradients"] > 0
    json.dumps(summary)


def test_the_command_line_runs_resumes_compares_and_plots(tmp_path):
    """run --json prints one object; compare and plot read the folder; exit code 0."""
    file = tmp_path / "s.yaml"
    file.write_text(json.dumps(EVENTS | {"variants": {"a": {}, "b": {"algorithm.gamma": 0.01}}}))
    done = cli("run", file, "--json", "--folder", "out", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    assert [r["variant"] for r in summary["runs"]] == ["a", "b"]
    table = cli("compare", "out", "--to", "distance=1e-1", cwd=tmp_path)
    assert "| a | 1 |" in table.stdout
    drawn = cli("plot", "out", cwd=tmp_path)
    assert [Path(line).suffix for line in drawn.stdout.split()] == [".png", ".svg", ".pdf"]
    assert all((tmp_path / line).stat().st_size > 1000 for line in drawn.stdout.split())


def test_a_mistake_exits_with_2_and_a_failed_run_with_1(tmp_path):
    """Exit codes tell a wrong input from a run that failed; neither prints a traceback."""
    file = tmp_path / "s.yaml"
    file.write_text(json.dumps(EVENTS))
    wrong = cli("run", file, "algorithm.gama=1", cwd=tmp_path)
    assert wrong.returncode == 2
    assert "did you mean 'gamma'" in wrong.stderr
    failed = cli("run", file, "algorithm={kind: gossip_sgd, step: 1e6}", "schedule.horizon=400", cwd=tmp_path)
    assert failed.returncode == 1
    assert "Traceback" not in wrong.stderr + failed.stderr
    assert cli("run", "none.yaml", cwd=tmp_path).returncode == 2
    assert cli("nonsense", cwd=tmp_path).returncode == 2


@pytest.mark.long
def test_check_prints_constants_with_formulas_and_the_guarantee(tmp_path, monkeypatch):
    """check --json holds the derived constants, the rates and the bound with rate and prefactor apart."""
    from fedsim.certify.answer import try_quick_proof

    proofs = []

    def first_proof(prepared):
        # Both commands check the same scenario, so one search serves both.
        if not proofs:
            proofs.append(try_quick_proof(prepared))
        return proofs[0]

    monkeypatch.setattr("fedsim.study.check.try_quick_proof", first_proof)
    file = tmp_path / "s.yaml"
    file.write_text(json.dumps(EVENTS))
    facts = json.loads(cli("check", file, "--json", cwd=tmp_path).stdout)[0]
    assert facts["problem"]["L"] == pytest.approx(10)
    assert facts["guarantee"]["broken"] == []
    assert facts["guarantee"]["rate"] == pytest.approx(1 / (8 * (2 * 10) ** 0.5))
    assert facts["guarantee"]["prefactor"] == pytest.approx(4 * 111)
    assert facts["rates"]["communications"] == pytest.approx((6 * 5 / (2 - 2 * np.cos(np.pi / 3))) ** 0.5)
    text = cli("check", file, cwd=tmp_path).stdout
    assert "1 / (4L)" in text
    assert "mu / 2" in text


@pytest.mark.usefixtures("without_certificates")
def test_rates_prints_one_object_and_writes_a_file_that_a_scenario_uses(tmp_path):
    """`fedsim rates --json` has the four schemes; the file it writes gives a run the same rates."""
    table = json.loads(cli("rates", "grid:3,3", "--json", "--out", "r.csv", cwd=tmp_path).stdout)
    assert (table["n"], table["edges"]) == (9, 12)
    assert list(table["schemes"]) == ["uniform", "metropolis", "degree", "sdp"]
    assert table["schemes"]["uniform"]["communications"] == pytest.approx(10.0995, rel=1e-4)
    assert table["schemes"]["sdp"]["communications"] == pytest.approx(9.8337, rel=1e-4)
    assert table["schemes"]["uniform"]["gap"] is None
    file = tmp_path / "s.yaml"
    file.write_text(
        json.dumps(EVENTS | {"topology": {"kind": "grid", "rows": 3, "columns": 3}, "rates": {"file": "r.csv"}})
    )
    facts = json.loads(cli("check", file, "--json", cwd=tmp_path).stdout)[0]
    assert facts["rates"]["communications"] == pytest.approx(9.8337, rel=1e-4)


@pytest.mark.long
def test_light_commands_import_nothing_heavy():
    """--help, list and schema answer without torch, numba, scipy, pandas, cvxpy, networkx or pyplot."""
    code = (
        "import sys, contextlib, io\n"
        "from fedsim.cli.main import app\n"
        "for words in (['--help'], ['list'], ['schema']):\n"
        "    with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(SystemExit):\n"
        "        app(words, standalone_mode=False)\n"
        "heavy = {'torch', 'numba', 'scipy', 'pandas', 'cvxpy', 'matplotlib', 'networkx'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_a_plain_run_and_a_check_import_only_what_they_need(tmp_path):
    """Without figures, `run` and `check` import the libraries named here, and no pandas, matplotlib or sympy."""
    # The rows of this network are computed one after another, because of its sigmoid.
    (tmp_path / "nets.py").write_text(
        "from torch.nn import Linear, Sequential, Sigmoid\n"
        "def small(features, outputs): return Sequential(Linear(features, 2), Sigmoid(), Linear(2, outputs))\n"
    )
    problem = {"kind": "module", "model": "nets.py:small", "data": {"kind": "iris"}}
    network = ROUNDS | {"name": "network", "problem": problem, "algorithm": {"kind": "decentralized_sgd", "eta": 0.1}}
    for scenario in (ROUNDS, BATCHES, network):
        (tmp_path / f"{scenario['name']}.yaml").write_text(json.dumps(scenario))
    code = (
        "import sys, contextlib, io\n"
        # torch and numba import some packages only if they are installed. These count as theirs.
        "import torch, numba, pydantic, typer, yaml, pyarrow.parquet, scipy.linalg, scipy.sparse.linalg\n"
        "from fedsim.cli.main import app\n"
        "before = set(sys.modules)\n"
        "for words in ('check rounds.yaml', 'run rounds.yaml --no-plot', 'run batches.yaml --json',\n"
        "              'run network.yaml --json'):\n"
        "    with contextlib.redirect_stdout(io.StringIO()):\n"
        "        app(words.split(), standalone_mode=False)\n"
        "names = {'.'.join(name.split('.')[: 2 if name.startswith(('scipy.', 'torch.')) else 1])\n"
        "         for name in set(sys.modules) - before if not name.startswith('_fedsim_user')}\n"
        "print(*sorted(names - before - set(sys.stdlib_module_names)))\n"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    # `check` certifies ADOM+ by clarabel. The others are small.
    allowed = {"annotated_types", "clarabel", "threadpoolctl", "cffi", "_cffi_backend", "pycparser", "rich"}
    allowed |= {"filelock"}
    assert set(done.stdout.split()) <= {"fedsim"} | allowed, done.stdout


@pytest.mark.usefixtures("without_certificates")
def test_a_dictionary_may_hold_objects():
    """What `run` takes is checked as it is."""
    scenario = EVENTS | {"topology": nx.cycle_graph(12), "problem": quadratic()}
    assert fedsim.check(scenario)[0]["topology"]["n"] == 12


@pytest.mark.usefixtures("without_certificates")
def test_mistakes_of_all_variants_come_in_one_report(tmp_path):
    """What only building finds is looked for in every variant before the report is given."""
    apart, nowhere = {"kind": "random_geometric", "n": 6, "radius": 0.01}, {"file": "none.gml"}
    given = EVENTS | {"variants": {"a": {}, "b": {"topology": apart}, "c": {"topology": nowhere}}}
    for ask in (fedsim.check, lambda s: fedsim.run(s, folder=tmp_path / "run")):
        with pytest.raises(
            InputError, match=r"2 errors, nothing was run:\n.*the graph is disconnected.*\n.*no file 'none.gml'"
        ):
            ask(given)
    assert not (tmp_path / "run").exists()
    with pytest.raises(InputError, match="'distanc' is unknown"):
        fedsim.check(EVENTS | {"record": {"metrics": ["distanc"]}})


def test_a_failed_run_prints_its_object_and_its_folder(tmp_path):
    """`--json` gives one object whose status is failed; the message says where, when, and what likely caused it."""
    (tmp_path / "s.yaml").write_text(json.dumps(EVENTS | {"schedule": {"horizon": 400}}))
    done = cli("run", "s.yaml", "algorithm={kind: gossip_sgd, step: 1e6}", "--folder", "out", "--json", cwd=tmp_path)
    assert done.returncode == 1
    summary = json.loads(done.stdout)
    assert (summary["folder"], summary["status"], summary["digest"]) == ("out", "failed", None)
    assert re.search(
        r"distance is \S+ at time \d+ \(\d+ gradients, \d+ communications\): the run diverges", done.stderr
    )
    assert "saved    out" in done.stderr


def test_the_bar_shows_what_playing_alone_took():
    """Events per second are those of the run itself, also where another process played it; metrics follow."""
    from fedsim.cli.progress import _observation_text

    row = {"time": 5.0, "distance": 0.5, "loss": 2.0, "gradients": 300, "dual_gradients": 0, "communications": 700}
    shown = "t=5  500 events/s  distance 5.00e-01  loss 2.00e+00"
    assert _observation_text(5.0, 9.0, row | {"wall_seconds": 2.0}) == shown
    assert "events/s" not in _observation_text(0.0, 9.0, row | {"wall_seconds": 0.0})
    assert "t=5 of about 12,000 " in _observation_text(
        5.0, 12345.6, row | {"wall_seconds": 2.0, "convergence_error": 0.1}
    )


@pytest.mark.parametrize(
    ("change", "spent"),
    [
        ({}, {"gradients": 72.0, "communications": 66.0}),
        ({"algorithm": {"kind": "continuized"}}, {"dual_gradients": 132.0, "communications": 66.0}),
        ({"algorithm": {"kind": "randomised_gossip"}}, {"gradients": 0.0, "communications": 66.0}),
        ({"algorithm": {"kind": "gossip_sgd", "step": 0.1}}, {"gradients": 72.0, "communications": 66.0}),
    ],
)
@pytest.mark.usefixtures("without_certificates")
def test_check_tells_what_the_schedule_is_expected_to_cost(change, spent):
    """Over the horizon: n gradients a unit of time, or two dual ones an exchange, and exchanges as the rates say."""
    given = EVENTS | {"topology": {"kind": "path", "n": 6}, "rates": {"kind": "uniform", "scale": "none", "caps": 5.5}}
    found = fedsim.check(given | change)[0]["schedule"]
    assert found == pytest.approx({"horizon": 12.0, **spent})


@pytest.mark.usefixtures("without_certificates")
def test_a_bound_is_rate_only_where_the_way_of_playing_breaks_it(tmp_path):
    """Real clocks and observations as of the last event are no part of the theorem, whatever the algorithm says."""
    for change, word in (
        ({"record": {"output": "lazy"}}, "lazy"),
        ({"schedule": {"kind": "live", "horizon": 1}}, "clocks"),
    ):
        facts = fedsim.check(EVENTS | change)[0]
        assert word in facts["guarantee"]["broken"][0]
    for precision in (0, -1, 1, float("nan")):
        with pytest.raises(InputError, match="a number between 0 and 1"):
            fedsim.check(EVENTS, precision=precision)


@pytest.mark.parametrize("key", ["nu", "eta", "alpha_t", "theta", "gamma", "delta", "beta_t", "batch"])
@pytest.mark.usefixtures("without_certificates")
def test_check_promises_nothing_that_the_theory_does_not(key):
    """With a constant by hand, or stochastic gradients, there is neither a guarantee nor a cost to expect."""
    problem = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 5, "dim": 3}}
    algorithm = {"kind": "dadao", key: {"size": 2} if key == "batch" else 0.7}
    (facts,) = fedsim.check(EVENTS | {"problem": problem, "algorithm": algorithm})
    assert not facts.keys() & {"guarantee", "expected"}
    assert any(note.startswith("no guarantee: ") for note in facts["warnings"])
