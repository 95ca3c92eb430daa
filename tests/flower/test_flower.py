"""Flower apps run without a changed line."""

import json
import shutil
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest
from support.launching import MPIRUN, launch
from support.threads import in_ranks

import fedsim
from fedsim.cli.describe import describe
from fedsim.errors import FedsimError, InputError, RunError
from fedsim.flower.app_folder import read
from fedsim.flower.scenario import FlowerProblem
from fedsim.scenario.from_app import scenario_of
from fedsim.scenario.load import load_study

APPS = Path(__file__).parent / "apps"
needs_flwr = pytest.mark.skipif(find_spec("flwr") is None, reason="flwr is not installed")


def play(folder, app="newer", *config, clients=4, seed=0, **changes):
    return fedsim.run(scenario_of(APPS / app, config, clients, seed), overrides=changes, folder=folder)


def expected(clients, rounds=3, rate=0.5, broken=-1):
    """Return the mean model after each round, computed without Flower."""
    x, numbers = 0.0, [number for number in range(clients) if number != broken]
    models = [x]
    for k in range(rounds):
        x = np.average([x + rate / (1 + k) * (i - x) for i in numbers], weights=[i + 1 for i in numbers])
        models.append(x)
    return models


@needs_flwr
@pytest.mark.parametrize("app", ["newer", "older"])
def test_both_apis_compute_what_the_formulas_say(app, tmp_path):
    """The models after each round, with a state at every client, are those of a few lines of NumPy."""
    run = play(tmp_path / "run", app)
    np.testing.assert_allclose(run.metrics["server.x"], expected(4), rtol=1e-14)
    assert run.facts["totals"]["messages"] == 3 * 4 * 2
    assert run.facts["stopped_by"] == "the app has ended"
    with pytest.raises(InputError, match="only the Flower app knows its model"):
        run.model()


@needs_flwr
@pytest.mark.parametrize("app", ["newer", "older"])
def test_a_failed_client_is_left_out_and_reported(app, tmp_path):
    """The strategy averages the other clients, and the result names the error."""
    run = play(tmp_path / "run", app, "broken=1")
    np.testing.assert_allclose(run.metrics["server.x"], expected(4, broken=1), rtol=1e-14)
    assert run.facts["totals"]["failures"] == 3
    assert "client 1 failed 3 times: ValueError: this client has no data" in run.facts["notes"][0]
    assert "this client has no data" in (tmp_path / "run" / "app.log").read_text()


@needs_flwr
def test_bytes_are_those_of_the_arrays(tmp_path):
    """A hundred further numbers make each of the 24 messages longer by 800 bytes."""
    short, long = (play(tmp_path / str(dim), "newer", f"dim={dim}").facts["totals"] for dim in (200, 300))
    assert long["bytes_up"] - short["bytes_up"] == long["bytes_down"] - short["bytes_down"] == 12 * 800


@needs_flwr
@pytest.mark.parametrize("app", ["newer", "older"])
def test_a_run_can_end_before_its_app_and_has_simulated_seconds(app, tmp_path):
    """The slowest of four clients reports four examples, each of which takes a tenth of a second."""
    links, compute = {"upload": 1e9}, {"sample_seconds": 0.1}
    changes = {"schedule.horizon": 2, "cluster": {"links": links, "compute": compute}}
    horizons = set()
    run = fedsim.run(
        scenario_of(APPS / app, ["rounds=50"], 4, 0),
        overrides=changes,
        folder=tmp_path / "run",
        progress=lambda name, now, horizon, row: horizons.add(horizon),
    )
    assert horizons == {np.inf}, "only the app knows when it ends"
    assert run.facts["stopped_by"] == "horizon"
    np.testing.assert_allclose(run.metrics["cluster_seconds"], [0, 0.4, 0.8], atol=1e-5)


@needs_flwr
@pytest.mark.parametrize("stop", [{"messages": 16}, {"messages": 9}, {"cluster_seconds": 0.5}])
def test_an_app_ends_after_the_round_that_reaches_a_limit(stop, tmp_path):
    """A round has 8 messages and takes 0.4 s. The run does not continue to the next observation."""
    cluster = {"links": {"upload": 1e9}, "compute": {"sample_seconds": 0.1}}
    run = play(tmp_path / "run", "newer", "rounds=50", stop=stop, cluster=cluster, record={"every": 5})
    assert run.metrics["round"].tolist() == [0, 2]
    assert run.last("server.x") == pytest.approx(expected(4)[2], rel=1e-14)


@needs_flwr
def test_an_app_is_timed_over_a_network_of_sites(tmp_path):
    """The clients are a quarter of a second from the server, in each direction."""
    (tmp_path / "links.csv").write_text("from,to,mbit,latency_ms\na,b,1e9,250\na,c,1e9,250\na,d,1e9,250\na,e,1e9,250\n")
    network = {"file": str(tmp_path / "links.csv"), "server": "a", "sites": ["b", "c", "d", "e"]}
    changes = {"schedule.horizon": 1, "cluster": {"network": network, "compute": {"sample_seconds": 0.1}}}
    run = fedsim.run(scenario_of(APPS / "newer", ["rounds=50"], 4, 0), overrides=changes, folder=tmp_path / "run")
    assert run.last("cluster_seconds") > 0.4 + 2 * 0.25 - 1e-5


@needs_flwr
@pytest.mark.parametrize("app", ["newer", "older"])
def test_equal_seeds_give_equal_digests(app, tmp_path):
    """Clients may use the global random generators."""
    digests = [play(tmp_path / str(k), app, "noise=0.1", seed=seed).digest for k, seed in enumerate((0, 0, 1))]
    assert digests[0] == digests[1] != digests[2]


@needs_flwr
@pytest.mark.slow
def test_results_do_not_depend_on_the_number_of_processes(tmp_path):
    """All processes see the same data, although the app samples them when they are first used."""
    one, three = (
        fedsim.run(scenario_of(APPS / "cached", [], 5, 0, processes), folder=tmp_path / str(processes))
        for processes in (1, 3)
    )
    kind = "mpi" if MPIRUN and find_spec("mpi4py") else "torch"
    job = launch(kind, 2, "flower", APPS / "cached", "--clients=5", "--folder=job", "--json", cwd=tmp_path, fresh=True)
    assert job.returncode == 0, job.stderr
    assert one.digest == three.digest == json.loads(job.stdout)["digest"]
    assert one.facts["totals"]["failures"] == 0


@needs_flwr
@pytest.mark.slow
def test_clients_that_never_reply_are_left_out(tmp_path):
    """A client that hangs, and one whose process ends, are reported. The run continues with the others."""
    scenario = scenario_of(APPS / "cached", ["rounds=1", "silent=0", "exits=2"], 4, 0, client_timeout=5)
    run = fedsim.run(scenario, folder=tmp_path / "run")
    assert run.facts["totals"]["failures"] == 2
    assert run.facts["notes"] == [
        "client 0 failed 1 time: no reply within 5 s (see app.log)",
        "client 2 failed 1 time: its process has ended with exit code 3 (see app.log)",
    ]


def test_a_sweep_repeats_runs_of_an_app_with_other_code(tmp_path):
    """The key of a run, by which sweeps find finished ones, contains the code of the app."""
    folder = Path(shutil.copytree(APPS / "newer", tmp_path / "app"))
    (run,) = load_study(scenario_of(folder, [], 4, 0)).runs
    before = run.key()
    (folder / "further.py").write_text("RATE = 1\n")
    assert run.key() != before


@needs_flwr
@pytest.mark.parametrize(
    ("app", "changes"), [("newer", {}), ("newer", {"checkpoint": {"every": 1}}), ("cached", {}), ("secure", {})]
)
def test_an_interrupted_run_continues(app, changes, tmp_path, monkeypatch):
    """A resumed run gets the replies that clients have already sent, and ends like an uninterrupted one."""
    whole = play(tmp_path / "whole", app)
    monkeypatch.setenv("FAIL_IN_ROUND", "2")
    with pytest.raises(RunError, match=r"_(app|server).py, line \d+: RuntimeError: no space left"):
        play(tmp_path / "run", app, **changes)
    monkeypatch.delenv("FAIL_IN_ROUND")
    before = (tmp_path / "run" / "replies.log").stat().st_size
    assert before > 0
    calls = []
    from fedsim.flower.client_calls import ClientCalls

    replies = ClientCalls.replies
    monkeypatch.setattr(ClientCalls, "replies", lambda self, new, *rest: calls.extend(new) or replies(self, new, *rest))
    run = fedsim.resume(tmp_path / "run")
    assert run.digest == whole.digest
    assert run.metrics["server.x"].tolist() == whole.metrics["server.x"].tolist()
    # In the last round, clients train and perhaps evaluate. Secure aggregation has four steps.
    assert len(calls) == 4 * {"newer": 1, "cached": 2, "secure": 4}[app]
    assert not (tmp_path / "run" / "replies.log").exists()


@needs_flwr
@pytest.mark.parametrize("app", ["newer", "older"])
def test_an_app_does_not_wait_for_clients_that_do_not_exist(app, tmp_path):
    """Flower's strategies would wait for a second client for hours."""
    with pytest.raises(InputError, match=r"topology.n: got 1, but the app waits for"):
        play(tmp_path / "run", app, clients=1)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"rat": 1}, "problem.config.rat: the app has no such key .did you mean 'rate'... It has broken, dim, noise"),
        ({"rate": [1]}, r"problem.config.rate: got \[1\]. Use a number"),
        ({"rate": {"first": 1}}, "problem.config.rate.first: the app has no such key"),
    ],
)
def test_wrong_configurations_are_reported(changes, message):
    """The error names the key, and what the app accepts."""
    with pytest.raises(InputError, match=message):
        read(APPS / "newer", changes)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({}, "problem.app: this key is missing"),
        ({"app": "newer", "process": 2}, "problem.process: .*did you mean 'processes'"),
        ({"app": "newer", "processes": 0}, "problem.processes: .*0"),
        ({"app": "newer", "client_timeout": -1}, "problem.client_timeout: .*-1"),
        ({"app": "newer", "config": 3}, "problem.config: .*3"),
    ],
)
def test_wrong_keys_of_the_section_are_reported(keys, message):
    """The messages are those of all other sections."""
    with pytest.raises(InputError, match=message):
        FlowerProblem.from_scenario(keys, 2, 0, APPS)


@needs_flwr
def test_files_of_the_user_are_kept(tmp_path):
    """The results may be in a folder with a log of the app. A file that would be overwritten is an error."""
    (tmp_path / "app.log").write_text("earlier messages\n")
    play(tmp_path)
    assert (tmp_path / "app.log").read_text().startswith("earlier messages\n")
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "replies.log").write_text("of the user")
    with pytest.raises(InputError, match=r"replies.log.*Choose another folder"):
        play(tmp_path / "other")


@needs_flwr
def test_an_app_on_a_cluster_can_be_checked():
    """Other methods are simulated for a few rounds to predict their costs. An app would have to run."""
    changes = {"cluster": {"links": {"upload": 10}, "compute": {"sample_seconds": 0.1}}}
    (facts,) = fedsim.check(scenario_of(APPS / "newer", [], 4, 0), overrides=changes, ranks=2)
    assert facts["warnings"] == ["the costs and the simulated time of an app are only known after its run"]
    assert "spread" not in facts


@needs_flwr
def test_metrics_that_need_the_model_are_reported(tmp_path):
    """The error names the key to remove."""
    with pytest.raises(FedsimError, match=r"record.metrics: .* Remove this key"):
        play(tmp_path / "run", **{"record.metrics": ["loss"]})


def test_the_command_line_describes_the_keys_of_an_app():
    """They are those that the section accepts."""
    assert "client_timeout: number > 0" in describe("problem", "flower")


def test_an_app_has_its_own_algorithm_and_number_of_clients(tmp_path):
    """Older apps give the number in their project file. Another algorithm in the scenario is an error."""
    federations = (
        '[tool.flwr.federations]\ndefault = "local"\n[tool.flwr.federations.local]\noptions.num-supernodes = 7\n'
    )
    (tmp_path / "pyproject.toml").write_text((APPS / "newer/pyproject.toml").read_text() + federations)
    scenario = scenario_of(tmp_path, [], None, 0)
    assert scenario["topology"]["n"] == 7
    with pytest.raises(InputError, match="algorithm: a Flower app has its own algorithm"):
        fedsim.run(scenario, algorithm={"kind": "fedavg"}, folder=tmp_path / "run")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "has no pyproject.toml. Give the folder of a Flower app"),
        ("[project]\nname = 'x'\n", "does not define serverapp and clientapp"),
        ("[project\n", "is not valid TOML"),
    ],
)
def test_folders_without_an_app_are_reported(content, message, tmp_path):
    """The error says what is missing."""
    if content:
        (tmp_path / "pyproject.toml").write_text(content)
    with pytest.raises(InputError, match=message):
        read(tmp_path, {})


@needs_flwr
@pytest.mark.parametrize(
    ("entry", "code", "message"),
    [
        ("app:none", "", r"AttributeError: .*has no attribute 'none'. Correct this entry in .*pyproject.toml"),
        ("ap:server", "", "ModuleNotFoundError: No module named 'ap'. Correct this entry"),
        ("app:server", "import absent", "No module named 'absent' in .*app.py, line 1. Install the dependencies that"),
        ("app:server", "1 / 0", "ZeroDivisionError: division by zero in .*app.py, line 1"),
        ("app:server", "server = lambda *_: open('data.csv')", r"app.py, line 1: .* Start fedsim in /"),
    ],
)
def test_apps_that_cannot_start_are_reported(entry, code, message, tmp_path):
    """The error names the line of the app, and what to do."""
    (tmp_path / "app.py").write_text(f"{code}\nclient = None\n")
    (tmp_path / "data.csv").write_text("1")
    components = f'serverapp = "{entry}"\nclientapp = "app:client"\n'
    (tmp_path / "pyproject.toml").write_text(f"[tool.flwr.app.components]\n{components}")
    with pytest.raises(FedsimError, match=f"problem.app: .*{message}"):
        fedsim.run(scenario_of(tmp_path, [], 2, 0), folder=tmp_path / "run")


@pytest.mark.skipif(find_spec("flwr") is not None, reason="flwr is installed")
def test_without_flwr_the_error_says_how_to_install_it(tmp_path):
    """Nothing else of fedsim needs flwr."""
    with pytest.raises(InputError, match=r'pip install "\.\[flower\]"'):
        play(tmp_path / "run")


@needs_flwr
def test_an_error_in_any_process_reaches_rank_0():
    """After the error, rank 0 can still send the other ranks something, such as this error."""
    from fedsim.flower.client_calls import Call
    from fedsim.flower.ranks import Ranks

    class Failing:
        def replies(self, calls, openers):
            raise RunError(f"client {calls[0].client} has no memory")

    class Working:
        def replies(self, calls, openers):
            return [(call.client, "") for call in calls]

    def play(transport, failing):
        ranks = Ranks(transport, Failing() if transport.rank == failing else Working())
        if transport.rank > 0:
            return str(ranks.serve_until_broadcast())
        with pytest.raises(RunError) as caught:
            ranks.replies([Call(client, "train", 0, {}, b"", b"") for client in range(4)], [])
        ranks.broadcast(caught.value)
        return str(caught.value)

    for failing in range(2):
        messages = in_ranks(2, lambda transport, failing=failing: play(transport, failing))
        assert messages == [f"client {failing} has no memory"] * 2
