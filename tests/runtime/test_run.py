"""The life of a run: folders, digests, checkpoints, stops, and what a mistake or a Ctrl-C leaves behind."""

import errno
import json
import math
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
from cases import Tracking, quadratic
from launching import cli
from written_results import conclusion

import fedsim
from fedsim.errors import Diverged, InputError
from fedsim.results.figures.draw import draw_partition
from fedsim.results.plots import preview
from fedsim.results.recorder import Recorder, read_metrics
from fedsim.scenario.load import load_study
from fedsim.study.pending import read_pending_run, write_pending_run

EVENTS = {
    "name": "events",
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "dadao"},
    "schedule": {"horizon": 12},
    "checkpoint": {"every": 5},
}
ROUNDS = EVENTS | {"name": "rounds", "problem": {"kind": "quadratic", "dim": 3}, "algorithm": {"kind": "adom_plus"}}
BATCHES = EVENTS | {
    "name": "batches",
    "problem": {"kind": "logistic", "data": {"kind": "breast_cancer", "normalise": "columns"}, "l2": 0.1},
    "algorithm": {"kind": "a2cid2", "step": 0.05, "momentum": 0.5, "batch": {"size": 4, "kind": "epoch"}},
}


@pytest.fixture
def without_certificates(monkeypatch):
    """Let `check` skip its search for a certificate, which takes most of its time."""
    monkeypatch.setattr("fedsim.study.check.try_quick_proof", lambda prepared: None)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [EVENTS, ROUNDS, BATCHES], ids=lambda s: s["name"])
def test_the_same_scenario_gives_the_same_digest_and_another_seed_another(tmp_path, scenario):
    """A run is a function of its scenario: equal digests for equal seeds, and only then."""
    one, two, three = (
        fedsim.run(scenario, folder=tmp_path / str(i), overrides=[f"seed={s}", "data_seed=0"])
        for i, s in enumerate((0, 0, 1))
    )
    assert one.digest == two.digest
    if scenario is not ROUNDS:  # which draws nothing: its seed has nothing to change
        assert one.digest != three.digest


def test_a_study_with_data_seeds_of_its_runs_draws_a_graph_for_each(tmp_path):
    """With `data_seed: each`, every run samples a new random graph, as if it were the only run."""
    study = EVENTS | {
        "topology": {"kind": "random_geometric", "n": 12, "radius": 0.6},
        "data_seed": "each",
        "seeds": [0, 1],
        "schedule": {"horizon": 2},
    }
    together = fedsim.run(study, folder=tmp_path / "study")
    alone = fedsim.run(study, folder=tmp_path / "alone", overrides={"seeds": [1]})
    assert [run.facts["topology"]["edges"] for run in together.runs] == [50, 37]
    assert together.runs[1].digest == alone.runs[0].digest


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [EVENTS, ROUNDS, BATCHES], ids=lambda s: s["name"])
def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path, scenario):
    """Killed after its second checkpoint and resumed, a run ends with the same digest, counts and metrics."""
    straight = fedsim.run(scenario, folder=tmp_path / "straight")
    seen = []

    def kill(name, now, horizon, row):
        seen.append(now)
        if now == 11:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(scenario, folder=tmp_path / "killed", progress=kill)
    assert fedsim.load(tmp_path / "killed").status == "interrupted"
    assert len(fedsim.load(tmp_path / "killed").metrics) == 12
    resumed = fedsim.resume(tmp_path / "killed")
    assert (resumed.status, resumed.digest) == ("finished", straight.digest)
    columns = [c for c in straight.metrics if c != "wall_seconds"]
    assert resumed.metrics[columns].equals(straight.metrics[columns])


def test_observing_and_saving_leave_the_bits_unchanged(tmp_path):
    """Recording ten times as often, with checkpoints, gives the digest of a run that never looked."""
    plain = {key: value for key, value in EVENTS.items() if key != "checkpoint"} | {"record": {"every": 12}}
    often = EVENTS | {"record": {"every": 0.3}}
    assert fedsim.run(plain, folder=tmp_path / "a").digest == fedsim.run(often, folder=tmp_path / "b").digest


def test_a_folder_holds_what_a_reader_needs(tmp_path):
    """scenario.yaml runs by itself to the same digest; run.json names versions, constants and provenance."""
    result = fedsim.run(EVENTS, folder=tmp_path / "run")
    again = fedsim.run(tmp_path / "run" / "scenario.yaml", folder=tmp_path / "again")
    assert again.digest == result.digest
    facts = json.loads((tmp_path / "run" / "run.json").read_text())
    assert facts["status"] == "finished"
    assert facts["provenance"] == "paper"
    assert facts["versions"]["torch"]
    assert {c["name"] for c in facts["constants"]} >= {"chi1", "chi2", "gamma"}
    assert sorted(p.name for p in (tmp_path / "run").iterdir()) == [
        ".lock",
        "checkpoint", "frames.npz", "metrics.parquet", "model.npz", "nodes.npy", "run.json", "scenario.yaml",
    ]  # fmt: skip


def test_the_summary_is_what_json_promises(tmp_path):
    """`run --json`: folder, status, digest, totals and the last row of the metrics."""
    summary = fedsim.run(EVENTS, folder=tmp_path / "run").summary()
    assert list(summary) == ["folder", "status", "digest", "totals", "last"]
    assert {"gradients", "communications", "messages", "bytes", "queries", "wall_seconds"} <= set(summary["totals"])
    assert summary["last"]["time"] == 12
    assert summary["totals"]["gradients"] == summary["last"]["gradients"] > 0
    json.dumps(summary)


@pytest.mark.slow
def test_a_study_is_one_folder_per_run_and_one_digest(tmp_path):
    """Variants and seeds have separate folders. The study's frame has all runs, and its digest covers all of them."""
    study = EVENTS | {"seeds": 2, "variants": {"a": {}, "b": {"algorithm.gamma": 0.01}}}
    result = fedsim.run(study, folder=tmp_path / "s")
    assert result.status == "finished"
    assert [r.folder.name for r in result.runs] == ["a-seed0", "a-seed1", "b-seed0", "b-seed1"]
    assert result.digest == fedsim.run(study, folder=tmp_path / "t").digest
    assert len(result.metrics) == 4 * 13
    assert list(result.metrics.columns[:2]) == ["variant", "seed"]
    single = fedsim.run(EVENTS, folder=tmp_path / "one")
    assert single.digest == result.runs[0].digest


def test_two_algorithms_of_a_study_see_the_same_clocks(tmp_path):
    """Variants share events: the same seed gives the same gradients and, at equal rates, communications."""
    study = EVENTS | {"variants": {"a": {}, "b": {"algorithm": {"kind": "gossip_sgd", "step": 0.01}}}}
    a, b = fedsim.run(study, folder=tmp_path / "s").runs
    assert a.metrics["gradients"].diff()[1:].equals(b.metrics["gradients"].diff()[1:])


@pytest.mark.slow
def test_live_objects_run_without_a_file(tmp_path):
    """A networkx graph, a problem object and an algorithm object are a scenario, too."""
    graph = nx.grid_2d_graph(3, 4)
    result = fedsim.run(
        topology=graph, problem=quadratic(12, 5), algorithm=Tracking(0.1), schedule={"horizon": 300},
        record={"every": 50}, folder=tmp_path / "live",
    )  # fmt: skip
    assert result.metrics["distance"].iloc[-1] < 1e-12
    assert result.metrics["round"].tolist() == [0, 50, 100, 150, 200, 250, 300]


def test_a_stop_condition_ends_the_run_and_is_named(tmp_path):
    """The run ends at the first observation at which the condition holds, and says which one."""
    result = fedsim.run(EVENTS | {"stop": {"gradients": 20}}, folder=tmp_path / "run")
    assert result.facts["stopped_by"] == "gradients >= 20"
    assert result.metrics["gradients"].iloc[-2] < 20 <= result.metrics["gradients"].iloc[-1]


def test_a_diverging_run_stops_with_its_cause_and_keeps_its_metrics(tmp_path):
    """A step far too large ends in `Diverged` with the likely cause; what was observed is readable."""
    wild = EVENTS | {"algorithm": {"kind": "gossip_sgd", "step": 1e6}, "schedule": {"horizon": 400}}
    with pytest.raises(Diverged, match="step"):
        fedsim.run(wild, folder=tmp_path / "run")
    result = fedsim.load(tmp_path / "run")
    assert result.status == "failed"
    assert "step" in result.facts["error"]
    assert len(result.metrics) > 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"algorithm": {"kind": "continuized"}, "problem": BATCHES["problem"] | {"kind": "module"}}, "dual gradi"),
        ({"problem": BATCHES["problem"] | {"l2": 0.0}}, "strong convexity"),
        ({"record": {"metrics": ["distanc"]}}, "'distanc' is unknown.*did you mean 'distance'"),
        ({"start": {"kind": "given", "value": [1.0]}}, r"got the shape \(1,\). Use \[3\]"),
        ({"start": {"kind": "normal"}, "algorithm": {"kind": "dadao", "init": "theorem4"}}, "needs a common start"),
        ({"topology": {"kind": "server", "n": 6}}, "rates"),
        ({"stop": {"stationarity": 1e-3}}, "stop.stationarity: this run does not record it"),
        ({"record": {"metrics": ["test_perplexity"]}}, "'test_perplexity' is unknown.*classes, as does perplexity"),
        ({"record": {"step": 0.1}}, "record.step: only the metric stationarity uses it"),
        (
            {"problem": {"kind": "consensus", "values": [[0.0]] * 6}, "record": {"metrics": ["relative_error"]}},
            r"'relative_error' is relative to \|\|x\*\|\|, which is 0 here",
        ),
        (
            {"topology": {"kind": "server", "n": 6}, "mixing": {}, "algorithm": {"kind": "proxskip", "eta": 0.1}},
            "mixing: nodes with a server have no neighbours",
        ),
        (
            {"mixing": {}, "algorithm": {"kind": "allreduce_sgd", "eta": 0.1}},
            "not with neighbours. Remove this section",
        ),
        ({"mixing": {}, "algorithm": {"kind": "admm", "penalty": 1.0}}, "the graph's Laplacian. Remove this section"),
        (
            {"algorithm": {"kind": "allreduce_sgd", "eta": 0.1}, "engine": {"slow": {1: 5}}},
            "engine.slow: there is no rank 1 in a job of 1",
        ),
    ],
)
def test_combinations_that_mean_nothing_are_refused_by_name(tmp_path, change, message):
    """Each refusal says what is missing for what."""
    with pytest.raises(InputError, match=message):
        fedsim.run(EVENTS | change, folder=tmp_path / "run")


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        ({"kind": "dadao", "init": "theorem4"}, "theorem4 needs a common start"),
        ({"kind": "cdproxsgt", "eta": 0.1, "copies": "x0"}, "copies: x0 needs a common start"),
    ],
)
def test_rows_that_start_apart_are_no_common_start(tmp_path, algorithm, message):
    """A given start with a row for every node is rejected if a common one is needed. Equal rows are a common start."""
    content = EVENTS | {"algorithm": algorithm, "start": {"kind": "given", "value": str(tmp_path / "x.npy")}}
    np.save(tmp_path / "x.npy", np.tile([1.0, 2.0, 3.0], (6, 1)))
    assert fedsim.run(content, folder=tmp_path / "together").status == "finished"
    np.save(tmp_path / "x.npy", np.arange(18.0).reshape(6, 3))
    with pytest.raises(InputError, match=message):
        fedsim.run(content, folder=tmp_path / "apart")


@pytest.mark.slow
def test_global_randomness_is_neither_used_nor_moved(tmp_path):
    """The global generators of NumPy and torch are unchanged after a run, and their seeds do not matter."""
    np.random.seed(1)  # noqa: NPY002 - the very thing that must not matter
    torch.manual_seed(1)
    before = np.random.get_state()[1].copy(), torch.random.get_rng_state()  # noqa: NPY002
    first = fedsim.run(BATCHES, folder=tmp_path / "a").digest
    after = np.random.get_state()[1], torch.random.get_rng_state()  # noqa: NPY002
    assert np.array_equal(before[0], after[0])
    assert torch.equal(before[1], after[1])
    np.random.seed(2)  # noqa: NPY002
    assert fedsim.run(BATCHES, folder=tmp_path / "b").digest == first


def test_metrics_can_be_read_while_they_are_written(tmp_path):
    """Every observation is on disk when it was made; a torn last row costs that row only."""
    recorder = Recorder(tmp_path)
    for k in range(3):
        recorder.append({"round": k, "loss": k / 2})
        recorder.flush()
        assert read_metrics(tmp_path).num_rows == k + 1
    stream = tmp_path / "metrics.arrows"
    stream.write_bytes(stream.read_bytes()[:-40])
    assert read_metrics(tmp_path).num_rows == 2
    recorder.close()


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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.long
def test_a_long_study_runs_side_by_side_to_the_same_digest(tmp_path, monkeypatch):
    """Runs in separate processes have the same digests as runs one after another. A failed run is named."""
    import fedsim.study.worker_pool

    study = EVENTS | {"seeds": 3}
    alone = fedsim.run(study, folder=tmp_path / "alone")
    monkeypatch.setattr(fedsim.study.worker_pool, "LONG_WAIT_SECONDS", 0.0)
    monkeypatch.setenv("FEDSIM_CORES", "2")
    together = fedsim.run(study, folder=tmp_path / "together")
    assert (together.status, together.digest) == ("finished", alone.digest)
    wild = EVENTS | {"schedule": {"horizon": 400}, "variants": {
        "fine": {}, "wild": {"algorithm": {"kind": "gossip_sgd", "step": 1e6}}, "also fine": {}}}  # fmt: skip
    with pytest.raises(Diverged, match=r"wild-seed0: .*step"):
        fedsim.run(wild, folder=tmp_path / "wild")
    assert [r.status for r in fedsim.load(tmp_path / "wild").runs] == ["finished", "failed", "finished"]


def test_results_are_never_overwritten(tmp_path):
    """A folder with results, or with files of such names, is rejected; so is a mistake in any variant, before a run."""
    fedsim.run(EVENTS, folder=tmp_path / "run")
    with pytest.raises(InputError, match="this folder already contains results"):
        fedsim.run(EVENTS, folder=tmp_path / "run")
    (tmp_path / "mine" / "plots").mkdir(parents=True)
    with pytest.raises(InputError, match=r"files with the same names \(plots\)"):
        fedsim.run(EVENTS, folder=tmp_path / "mine")
    with pytest.raises(InputError, match="strong convexity"):
        fedsim.run(
            EVENTS | {"variants": {"a": {}, "b": {"problem": BATCHES["problem"] | {"l2": 0.0}}}}, folder=tmp_path / "s"
        )
    assert not (tmp_path / "s").exists()


@pytest.mark.slow
def test_the_partition_is_drawn_beside_the_metrics(tmp_path):
    """A run on data leaves a picture of records per node and class; a run without data leaves none."""
    data = {"kind": "iris", "normalise": "columns"}
    given = {
        "name": "p",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "multinomial", "l2": 0.1, "data": data, "partition": {"kind": "sorted"}},
        "algorithm": {"kind": "dadao"},
        "schedule": {"horizon": 1},
    }
    with_data = fedsim.run(given, folder=tmp_path / "data")
    assert preview(with_data)[-1].name == "partition.png"
    drawing = draw_partition(with_data, tmp_path / "partition.svg")
    assert "setosa" in drawing[0].read_text()
    # The 50 records of the second class fill node 1 after 12 of the first class, and begin node 2.
    bars = [path.get_extents() for path in drawing.figure.axes[0].collections[1].get_paths()]
    assert [(bar.y0, bar.y1) for bar in bars] == [(38, 38), (12, 38), (0, 24), (0, 0)]
    without = fedsim.run({**given, "problem": {"kind": "quadratic"}}, folder=tmp_path / "none")
    assert draw_partition(without, tmp_path / "none.svg") is None


def test_variants_that_cost_the_same_are_not_called_cheaper(tmp_path):
    """Where all variants paid the same, no line claims a saving."""
    given = {
        "name": "tie",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic"},
        "algorithm": {"kind": "dadao"},
        "schedule": {"horizon": 1},
        "variants": {"one": {}, "two": {"engine.player": "waves"}},
    }
    text = conclusion(fedsim.run(given, folder=tmp_path / "tie"), "distance", "communications")
    assert text.count("no clear difference between one") == 2


@pytest.mark.slow
def test_an_interrupted_study_is_read_and_resumed_to_its_own_digest(tmp_path):
    """Stopped in its second run of three: it can be loaded, the third waits, and resume ends all with one digest."""
    given = {**EVENTS, "seeds": 3}
    (tmp_path / "s.yaml").write_text(json.dumps(given))
    whole = fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "whole")

    def stop(name, now, horizon, row):
        if name.endswith("1") and now == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "out", progress=stop)
    found = fedsim.load(tmp_path / "out")
    assert [run.status for run in found.runs] == ["finished", "interrupted", "waiting"]
    assert len(found.metrics) == 13 + 8
    assert fedsim.resume(tmp_path / "out").digest == whole.digest


@pytest.mark.slow
def test_a_study_killed_before_its_first_run_is_no_study_yet(tmp_path, monkeypatch):
    """Killed while the folders of its runs are made, it leaves no study of which half cannot be read: run it again."""
    from fedsim.study import study_files

    write = study_files.write_pending_run

    def kill(scenario, folder):
        if scenario.seed == 1:
            raise KeyboardInterrupt
        write(scenario, folder)

    monkeypatch.setattr(study_files, "write_pending_run", kill)
    with pytest.raises(KeyboardInterrupt):
        fedsim.run({**EVENTS, "seeds": 3}, folder=tmp_path / "out")
    monkeypatch.setattr(study_files, "write_pending_run", write)
    assert fedsim.run({**EVENTS, "seeds": 3}, folder=tmp_path / "out").status == "finished"


@pytest.mark.slow
def test_a_run_killed_before_its_folder_was_complete_is_resumed_or_run_again(tmp_path):
    """Whichever of `scenario.yaml` and `run.json` the killed process had written, the folder is of use."""
    digest = fedsim.run(EVENTS, folder=tmp_path / "whole").digest
    (scenario,) = load_study(EVENTS).runs
    write_pending_run(scenario, tmp_path / "renamed")
    (tmp_path / "renamed/scenario.yaml").rename(tmp_path / "renamed/scenario.yaml.tmp")
    assert fedsim.resume(tmp_path / "renamed").digest == digest
    write_pending_run(scenario, tmp_path / "alone")
    (tmp_path / "alone/run.json").unlink()
    with pytest.raises(InputError, match=r"interrupted before its first run started\. Repeat its command"):
        fedsim.resume(tmp_path / "alone")
    with pytest.raises(InputError, match="this folder already contains results"):
        fedsim.run(EVENTS, overrides={"seed": 1}, folder=tmp_path / "alone")
    assert fedsim.run(EVENTS, folder=tmp_path / "alone").digest == digest


@pytest.mark.slow
def test_a_study_is_resumed_beyond_a_run_that_diverged(tmp_path):
    """Diverged runs are named again, but not repeated. Interrupted and pending runs are simulated."""
    wild = {"algorithm": {"kind": "gossip_sgd", "step": 1e6}, "schedule.horizon": 400}
    given = {**EVENTS, "variants": {"wild": wild, "cut": {}, "waits": {}}}

    def stop(name, now, horizon, row):
        if name.startswith("cut") and now == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(given, folder=tmp_path / "out", progress=stop)
    assert [run.status for run in fedsim.load(tmp_path / "out").runs] == ["failed", "interrupted", "waiting"]
    played = set()
    for _ in range(2):  # the second time nothing is left to play
        with pytest.raises(Diverged, match=r"wild-seed0: .*diverges"):
            fedsim.resume(tmp_path / "out", progress=lambda name, *rest: played.add(name))
    assert played == {"cut-seed0", "waits-seed0"}
    assert [run.status for run in fedsim.load(tmp_path / "out").runs] == ["failed", "finished", "finished"]


def test_every_run_that_diverged_is_named(tmp_path):
    """A study in one process reports all of them with variant and seed, as one in several processes does."""
    wild = {"algorithm": {"kind": "gossip_sgd", "step": 1e6}, "schedule.horizon": 400}
    with pytest.raises(Diverged, match=r"a-seed0: .*; b-seed0: .*the other runs are in"):
        fedsim.run({**EVENTS, "variants": {"a": wild, "b": wild, "c": {}}}, folder=tmp_path / "out")


@pytest.mark.slow
def test_an_error_in_one_variant_leaves_the_others_to_be_played(tmp_path):
    """The study ends with the error itself; the table says that this was no divergence."""

    def trouble(name, now, horizon, row):
        if name.startswith("b-") and now == 3:
            raise ValueError("trouble of one's own")

    given = {**EVENTS, "variants": {"a": {}, "b": {}, "c": {}}}
    with pytest.raises(ValueError, match="trouble of one's own") as failure:
        fedsim.run(given, folder=tmp_path / "out", progress=trouble)
    assert failure.value.folder == tmp_path / "out"  # type: ignore[attr-defined]
    found = fedsim.load(tmp_path / "out")
    assert [run.status for run in found.runs] == ["finished", "failed", "finished"]
    assert any("1 of 3 runs failed by an error" in note for note in found.compare().attrs["notes"])
    assert fedsim.resume(tmp_path / "out").status == "finished"


@pytest.mark.slow
def test_a_run_killed_at_any_moment_is_read_and_resumed(tmp_path, monkeypatch):
    """Whatever the disk held when the process died, the folder loads, and resume ends with the same digest.

    While the process lives the run is running; what it left behind was interrupted, on another host who knows.
    """
    from fedsim.results.journal import Journal

    seen = set()

    def keep(name):
        shutil.copytree(tmp_path / "run", tmp_path / "killed" / name)
        seen.add(fedsim.load(tmp_path / "run").status)

    begin = Journal.begin
    monkeypatch.setattr(Journal, "begin", lambda *given: (keep("before"), begin(*given))[1])
    whole = fedsim.run(EVENTS, folder=tmp_path / "run", progress=lambda name, now, *rest: keep(f"at {now:g}"))
    monkeypatch.setattr(Journal, "begin", begin)
    assert seen == {"waiting", "running"}
    for moment, rows in (("before", 0), ("at 0", 1), ("at 4", 5), ("at 12", 13)):
        found = fedsim.load(tmp_path / "killed" / moment)
        assert (found.status, len(found.metrics)) == ("waiting" if moment == "before" else "interrupted", rows)
        if moment != "before":
            with monkeypatch.context() as elsewhere:
                elsewhere.setattr("platform.node", lambda: "another host")
                assert found.status == "running"
        assert fedsim.resume(found.folder).digest == whole.digest


@pytest.mark.slow
def test_a_damaged_checkpoint_is_noticed_and_the_one_before_it_serves(tmp_path, capfd):
    """A flipped bit, a cut file, a missing one: said by name, and the same bits in the end; never used in silence."""

    def kill(name, now, horizon, row):
        if now == 9:
            raise KeyboardInterrupt

    scenario = EVENTS | {"checkpoint": {"every": 2}}
    whole = fedsim.run(scenario, folder=tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        fedsim.run(scenario, folder=tmp_path / "killed", progress=kill)
    states = sorted((tmp_path / "killed/checkpoint").glob("state-*"))
    assert len(states) == 2
    for damage in (lambda b: b[:200] + bytes([b[200] ^ 1]) + b[201:], lambda b: b[: len(b) // 2], None):
        shutil.copytree(tmp_path / "killed", tmp_path / "copy")
        place = tmp_path / "copy/checkpoint" / states[-1].name
        place.unlink() if damage is None else place.write_bytes(damage(place.read_bytes()))
        assert fedsim.resume(tmp_path / "copy").digest == whole.digest
        assert f"{place} is damaged" in capfd.readouterr().err
        shutil.rmtree(tmp_path / "copy")
    for state in states:
        state.write_bytes(b"")
    with pytest.raises(InputError, match=r"is damaged .*Remove .*checkpoint to start the run again"):
        fedsim.resume(tmp_path / "killed")


@pytest.mark.slow
def test_a_full_disk_ends_the_run_with_a_readable_result(tmp_path, monkeypatch):
    """After a full disk, all written data are readable, the run is marked as failed, and can be resumed."""
    whole, message = fedsim.run(EVENTS, folder=tmp_path / "whole"), Recorder._serialised

    def full(self, row):
        if row["time"] == 7:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return message(self, row)

    monkeypatch.setattr(Recorder, "_serialised", full)
    with pytest.raises(fedsim.RunError, match="results cannot be written: No space left on device") as failure:
        fedsim.run(EVENTS, folder=tmp_path / "run")
    assert failure.value.folder == tmp_path / "run"
    found = fedsim.load(tmp_path / "run")
    assert (found.status, len(found.metrics)) == ("failed", 7)
    monkeypatch.setattr(Recorder, "_serialised", message)
    assert fedsim.resume(found.folder).digest == whole.digest


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [EVENTS, ROUNDS], ids=lambda s: s["name"])
def test_checkpoints_come_as_often_as_they_are_asked_for(tmp_path, monkeypatch, scenario):
    """A run that is killed between two observations continues with the same digest and metrics."""
    from fedsim.results.journal import Journal

    given = scenario | {"record": {"every": 6}, "checkpoint": {"every": 2}}
    whole, save, times = fedsim.run(given, folder=tmp_path / "whole"), Journal.checkpoint, []

    def checkpoint(self, arrays, wall):
        save(self, arrays, wall)
        times.append(float(arrays["now"] if "now" in arrays else arrays["round"][0]))
        if times[-1] == 10:
            raise KeyboardInterrupt

    monkeypatch.setattr(Journal, "checkpoint", checkpoint)
    with pytest.raises(KeyboardInterrupt):
        fedsim.run(given, folder=tmp_path / "run")
    assert times == [2, 4, 6, 8, 10]
    monkeypatch.setattr(Journal, "checkpoint", save)
    resumed = fedsim.resume(tmp_path / "run")
    assert resumed.digest == whole.digest
    assert resumed.metrics.drop(columns="wall_seconds").equals(whole.metrics.drop(columns="wall_seconds"))


@pytest.mark.parametrize("every", [0.7, 0.35, 1.9])
def test_checkpoints_go_on_where_a_multiple_is_rounded(tmp_path, monkeypatch, every):
    """3 times 0.7 divided by 0.7 is less than 3: the checkpoint after it is the fourth, not the same one for ever."""
    from fedsim.results.journal import Journal

    save, times = Journal.checkpoint, []

    def checkpoint(self, arrays, wall):
        save(self, arrays, wall)
        times.append(float(arrays["now"]))
        assert len(times) < 100

    monkeypatch.setattr(Journal, "checkpoint", checkpoint)
    fedsim.run(EVENTS | {"record": {"every": 12}, "checkpoint": {"every": every}}, folder=tmp_path / "run")
    assert times == [*(k * every for k in range(1, math.ceil(12 / every))), 12]


def interrupted(given, folder):
    def stop(name, now, horizon, row):
        if now == 7:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(given, folder=folder, progress=stop)


@pytest.mark.slow
def test_results_moved_with_the_files_that_they_name_are_played_there(tmp_path):
    """A run's own scenario, and resume, find a data file where the run did, or else in a folder above the results."""
    here, there = tmp_path / "here", tmp_path / "there"
    here.mkdir()
    (here / "lab.csv").write_text("a,b,y\n" + "".join(f"{k % 7},{k * k % 5},{k / 8}\n" for k in range(30)))
    problem = {"kind": "ridge", "l2": 1.0, "data": {"kind": "csv", "file": "lab.csv", "label": "y"}}
    (here / "s.yaml").write_text(json.dumps(EVENTS | {"problem": problem}))
    interrupted(here / "s.yaml", here / "out" / "run")
    digest = fedsim.run(here / "out/run/scenario.yaml", folder=tmp_path / "whole").digest
    here.rename(there)
    assert fedsim.run(there / "out/run/scenario.yaml", folder=tmp_path / "again").digest == digest
    assert fedsim.resume(there / "out/run").digest == digest


@pytest.mark.slow
def test_a_run_whose_scenario_code_or_data_changed_is_not_resumed(tmp_path):
    """If a file has changed, `resume` reports an error that names it. With the old file, the run continues."""
    (tmp_path / "own.py").write_text(
        "from dataclasses import dataclass\nfrom fedsim.algorithms.dadao import DADAO\n\n\n"
        "@dataclass(frozen=True)\nclass Mine(DADAO):\n    pass\n"
    )
    (tmp_path / "lab.csv").write_text("a,b,y\n" + "".join(f"{k % 7},{k * k % 5},{k / 8}\n" for k in range(30)))
    problem = {"kind": "ridge", "l2": 1.0, "data": {"kind": "csv", "file": "lab.csv", "label": "y"}}
    given = EVENTS | {"algorithm": {"kind": "own.py:Mine"}, "problem": problem}
    (tmp_path / "s.yaml").write_text(json.dumps(given))
    interrupted(tmp_path / "s.yaml", tmp_path / "run")
    for file, words in (
        (tmp_path / "own.py", "own.py changed since the run started"),
        (tmp_path / "lab.csv", "lab.csv changed since the run started"),
        (tmp_path / "run" / "scenario.yaml", r"scenario.yaml \(its content\) changed"),
    ):
        before = file.read_text()
        file.write_text(before.replace("horizon: 12.0", "horizon: 14.0") if file.suffix == ".yaml" else before + "\n")
        with pytest.raises(InputError, match=words):
            fedsim.resume(tmp_path / "run")
        file.write_text(before)
    file = tmp_path / "run" / "scenario.yaml"
    file.write_text(file.read_text().replace("every: 1.0", "every: 2.0"))
    with pytest.raises(InputError, match="its record section"):
        fedsim.resume(tmp_path / "run")
    file.write_text(file.read_text().replace("every: 2.0", "every: 1.0"))
    assert fedsim.resume(tmp_path / "run").digest == fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "whole").digest


def test_settings_that_a_variant_lost_with_the_kind_are_named(tmp_path):
    """If a variant drops keys that both methods have, a note says so, also for a run from its folder."""
    local = {"epochs": 2, "participants": 3, "optimiser": {"kind": "sgd", "step": 0.05}}
    given = {
        "topology": {"kind": "server", "n": 6},
        "problem": {"kind": "logistic", "data": {"kind": "breast_cancer"}, "l2": 0.1},
        "algorithm": {"kind": "fedavg", "batch": {"size": 10}, **local},
        "schedule": {"horizon": 1},
        "variants": {"one": {}, "two": {"algorithm.kind": "scaffold", "algorithm.optimiser": local["optimiser"]}},
    }
    note = (
        "scaffold: a new algorithm.kind removes the other keys: batch, epochs, participants. Repeat them in the variant"
    )
    one, two = fedsim.check(given)
    assert note not in one["warnings"]
    assert note in two["warnings"]
    scenario = load_study(given).runs[1]
    write_pending_run(scenario, tmp_path)
    assert read_pending_run(tmp_path).warnings == scenario.warnings


@pytest.mark.slow
def test_a_run_of_objects_goes_on_once_they_are_handed_back(tmp_path):
    """It is loaded like any other; resume names the call, refuses other objects, and ends as an uninterrupted run."""
    given = {"topology": nx.cycle_graph(12), "problem": quadratic()}
    study = {"algorithm": {"kind": "dadao"}, "schedule": {"horizon": 9}, "checkpoint": {"every": 3}, **given}
    interrupted(study, tmp_path / "run")
    assert fedsim.load(tmp_path / "run").scenario.startswith("# topology, problem: given as objects from Python")
    call = r"fedsim.resume\('.*run', topology=..., problem=...\)"
    with pytest.raises(InputError, match=f"topology, problem were objects from Python, .*{call}"):
        fedsim.resume(tmp_path / "run")
    with pytest.raises(InputError, match=f"already contains results.*{call}"):
        fedsim.run(study, folder=tmp_path / "run")
    with pytest.raises(InputError, match=r"started with other objects, which differ in topology.edges"):
        fedsim.resume(tmp_path / "run", **{**given, "topology": nx.complete_graph(12)})
    with pytest.raises(InputError, match=f"algorithm was not an object. Remove it. .*{call}"):
        fedsim.resume(tmp_path / "run", algorithm=study["algorithm"], **given)
    digest = fedsim.run(study, folder=tmp_path / "whole").digest
    assert fedsim.resume(tmp_path / "run", **given).digest == digest


@pytest.mark.slow
def test_variants_may_be_objects(tmp_path):
    """Each is played as if it were given alone; resume takes them back by variant, to the same digest."""
    graphs = {"ring": nx.cycle_graph(9), "torus": nx.grid_2d_graph(3, 3, periodic=True)}
    own = {**{name: {"topology": graph} for name, graph in graphs.items()}, "mine": {"algorithm": Tracking(0.05)}}
    study = ROUNDS | {"topology": {"kind": "path", "n": 9}, "algorithm": {"kind": "gradient_tracking", "eta": 0.1}}
    whole = fedsim.run(study, variants=own, folder=tmp_path / "whole")
    alone = [fedsim.run({**study, **sections}, folder=tmp_path / name) for name, sections in own.items()]
    assert [run.digest for run in whole.runs] == [run.digest for run in alone]
    assert [run.facts["objects"] for run in whole.runs] == [["topology"], ["topology"], ["algorithm"]]
    assert len({run.facts["scenario_digest"] for run in whole.runs}) == 3
    interrupted(study | {"variants": own}, tmp_path / "part")
    with pytest.raises(InputError, match=r"variants=\{'ring': \{'topology': ...\}, 'torus': .*, 'mine': \{'algorithm"):
        fedsim.resume(tmp_path / "part", variants={"ring": own["ring"]})
    assert fedsim.resume(tmp_path / "part", variants=own).digest == whole.digest


@pytest.mark.slow
def test_a_folder_is_played_by_one_process_at_a_time(tmp_path):
    """A resume of what is being played is rejected: both would write the same files."""
    words = []

    def again(name, now, horizon, row):
        if now == 3:
            with pytest.raises(InputError) as refusal:
                fedsim.resume(tmp_path / "run")
            words.append(str(refusal.value))

    fedsim.run(EVENTS, folder=tmp_path / "run", progress=again)
    assert words == [f"{tmp_path / 'run'}: another process is simulating this run. Wait until it ends"]


def test_sections_beside_a_file_override_its_own(tmp_path):
    """In `fedsim.run("s.yaml", schedule=..., topology=...)`, the arguments replace the sections of the file."""
    (tmp_path / "s.yaml").write_text(json.dumps(EVENTS))
    result = fedsim.run(
        tmp_path / "s.yaml", schedule={"horizon": 4}, topology={"kind": "path", "n": 5}, folder=tmp_path / "run"
    )
    assert result.metrics["time"].iloc[-1] == 4
    assert result.facts["topology"]["n"] == 5
    with pytest.raises(InputError, match=r"override: schedul: unknown|no section 'schedul'"):
        fedsim.run(tmp_path / "s.yaml", schedul={"horizon": 4}, folder=tmp_path / "no")


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"algorithm": Tracking}, r"algorithm: got the class Tracking. Give a section .* or an Algorithm object"),
        ({"algorithm": "dadao"}, r"got 'dadao'. .* such as algorithm: {kind: dadao}"),
        ({"problem": len}, "problem: got builtin_function_or_method"),
        ({"problem": torch.nn.Linear(2, 2)}, r"For a module, use fedsim.Network\(module, train\)"),
        ({"topology": np.ones((3, 3))}, "topology: got ndarray. Give a networkx graph"),
    ],
)
def test_what_is_no_object_of_the_kind_is_refused(tmp_path, given, message):
    """For a class, a name, a function or an array instead of an object, the error explains what is needed."""
    with pytest.raises(InputError, match=message):
        fedsim.run(**(EVENTS | given), folder=tmp_path / "run")


@pytest.mark.usefixtures("without_certificates")
def test_a_dictionary_may_hold_objects():
    """What `run` takes is checked as it is."""
    scenario = EVENTS | {"topology": nx.cycle_graph(12), "problem": quadratic()}
    assert fedsim.check(scenario)[0]["topology"]["n"] == 12


def test_a_folder_that_cannot_be_used_is_refused_before_anything_is_played(tmp_path):
    """A file in place of the folder, or of one above it, is a mistake in the input."""
    (tmp_path / "file").write_text("")
    for folder in (tmp_path / "file", tmp_path / "file" / "deeper"):
        with pytest.raises(InputError, match=r"is not a folder|cannot be used"):
            fedsim.run(EVENTS, folder=folder)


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
    assert "results  out" in done.stderr


def test_the_bar_shows_what_playing_alone_took():
    """Events per second are those of the run itself, also where another process played it; metrics follow."""
    from fedsim.cli.progress import _observation_text

    row = {"time": 5.0, "distance": 0.5, "loss": 2.0, "gradients": 300, "dual_gradients": 0, "communications": 700}
    shown = "t=5  500 events/s  distance 5.00e-01  loss 2.00e+00"
    assert _observation_text(5.0, row | {"wall_seconds": 2.0}) == shown
    assert "events/s" not in _observation_text(0.0, row | {"wall_seconds": 0.0})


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


def test_a_run_that_ends_far_away_is_finished_and_says_so(tmp_path):
    """A step that is too long for so few rounds leaves finite numbers; the result's notes tell a reader."""
    given = {
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "dim": 3},
        "schedule": {"horizon": 12},
    }
    notes = []
    for eta in (0.1, 10.0):
        scenario = {**given, "algorithm": {"kind": "decentralized_sgd", "eta": eta, "batch": None}}
        notes.append(fedsim.run(scenario, folder=tmp_path / str(eta)).facts["notes"])
    assert notes[0] == []
    assert re.fullmatch(r"distance grew from \S+ to \S+: the run diverges\. The growth began .* Try .*", notes[1][-1])


@pytest.mark.slow
def test_fifty_damaged_folders_are_mended_or_named():
    """Whatever file is cut, changed or gone: the bits of an unbroken run, or an error that names it; no traceback."""
    import damage

    assert damage.play(50, seed=26) == []


def test_perplexity_is_the_exponential_of_the_test_loss(tmp_path):
    """It is recorded on request, and has the loss of the same model."""
    result = fedsim.run(
        topology={"kind": "server", "n": 3},
        problem={
            "kind": "multinomial",
            "l2": 0.1,
            "data": {"kind": "synthetic_classification", "samples": 40, "dim": 3, "classes": 4, "held_out": 0.2},
        },
        algorithm={"kind": "fedavg", "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.1}},
        schedule={"horizon": 2},
        record={"metrics": ["test_loss", "test_perplexity"]},
        folder=tmp_path / "run",
    )
    assert np.allclose(result.metrics.test_perplexity, np.exp(result.metrics.test_loss), rtol=1e-12)


@pytest.mark.slow
def test_tokens_are_the_positions_of_all_processed_sequences(tmp_path):
    """Tables and figures compute them on request."""
    (tmp_path / "t.txt").write_text("ababba" * 10)
    result = fedsim.run(
        topology={"kind": "server", "n": 2},
        problem={
            "kind": "module",
            "model": "transformer",
            "arguments": {"width": 4, "heads": 1, "layers": 1},
            "data": {"kind": "text", "file": str(tmp_path / "t.txt"), "sequence": 5},
        },
        algorithm={"kind": "fedavg", "local_steps": 1, "batch": {"size": 2}, "optimiser": {"kind": "sgd", "step": 0.1}},
        schedule={"horizon": 3},
        folder=tmp_path / "run",
    )
    assert result.has("tokens")
    assert result.metrics.tokens.tolist() == [5 * 2 * 2 * k for k in range(4)]
