"""Apps that fail, keep files, or send their messages in unusual ways get right numbers, a note or an error."""

from importlib.util import find_spec
from textwrap import dedent, indent

import pytest

import fedsim
from fedsim.errors import InputError, RunError
from fedsim.flower.app_folder import read
from fedsim.scenario.from_app import scenario_of

needs_flwr = pytest.mark.skipif(find_spec("flwr") is None, reason="flwr is not installed")
APP = """
import logging, sys, time
from pathlib import Path

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client, server = ClientApp(), ServerApp()


@client.evaluate()
@client.query()
@client.train()
def train(message, context):
    me, metrics, records = context.node_config["partition-id"], {{"num-examples": 1}}, {{}}
{client}
    return Message(RecordDict({{"metrics": MetricRecord(metrics), **records}}), reply_to=message)


@server.main()
def main(grid, context):
    def to_all(kind="train"):
        return [Message(RecordDict(), node, kind) for node in grid.get_node_ids()]

{server}
"""
PROJECT = """
[tool.flwr.app.components]
serverapp = "unusual:server"
clientapp = "unusual:client"
[tool.flwr.app.config]
share = 1
local.name = "a"
"""
TWO_ROUNDS = "for _ in range(2):\n    grid.send_and_receive(to_all())"
CLUSTER = {"compute": {"sample_seconds": 1}, "links": {"upload": 1e6, "download": 1e6}}


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs an app with this code in its client and its server, in a folder of its own."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text(PROJECT)

    def result(client="pass", server=TWO_ROUNDS, processes=1, **changes):
        parts = {"client": client, "server": server}
        code = APP.format(**{name: indent(dedent(part), "    ") for name, part in parts.items()})
        (tmp_path / "unusual.py").write_text(code)
        return fedsim.run(scenario_of(tmp_path, [], 2, 0, processes), overrides=changes, folder=tmp_path / "run")

    return result


@needs_flwr
def test_a_client_that_exits_has_failed(run):
    """The server sees Flower's code for an exception in a client, and the run continues."""
    result = run("if me: sys.exit()", "assert grid.send_and_receive(to_all())[1].error.code == 2")
    assert result.facts["notes"] == ["client 1 failed 1 time: SystemExit:  (see app.log)"]


@needs_flwr
@pytest.mark.parametrize(
    ("client", "server", "message"),
    [
        ("1 / 0", TWO_ROUNDS, "every call of a client has failed. Client 0 failed with ZeroDivisionError"),
        ("context.node_config['path']", TWO_ROUNDS, "KeyError: 'path'.*set problem.node_config"),
        ("pass", "logging.getLogger('flwr').error('too few')", "without a round. Flower reports: too few"),
        ("[][0]", "grid.send_and_receive(to_all())[0].content", "ServerApp failed.*Client 0 failed with IndexError"),
        ("pass", "import flwr.removed", "Install the oldest flwr"),
    ],
)
def test_a_run_without_any_result_is_an_error_with_its_cause(run, client, server, message, tmp_path):
    """Flower itself would continue, and end without an error."""
    with pytest.raises(RunError, match=message):
        run(client, server)
    assert fedsim.load(tmp_path / "run").status == "failed"


def test_settings_are_accepted_as_flower_accepts_them(run, tmp_path):
    """A whole default does not exclude fractions, another type gets a warning, and a TOML file has settings, too."""
    (tmp_path / "mine.toml").write_text('share = 0.5\n[local]\nname = "b"\n')
    config = scenario_of(tmp_path, ["mine.toml", "share=0.8"], 2, 0)["problem"]["config"]
    assert read(tmp_path, config).config == {"share": 0.8, "local.name": "b"}
    with pytest.warns(UserWarning, match="got 'all', but the default is a whole number"):
        assert read(tmp_path, {"share": "all"}).config["share"] == "all"
    with pytest.raises(InputError, match=r"other\.toml cannot be read"):
        scenario_of(tmp_path, ["other.toml"], 2, 0)


@needs_flwr
def test_clients_get_their_node_configuration(run):
    """`{node}` stands for the number of the client."""
    result = run("assert context.node_config['path'] == f'part{me}'", **{"problem.node_config": {"path": "part{node}"}})
    assert result.facts["totals"]["failures"] == 0


@needs_flwr
@pytest.mark.slow
def test_a_state_in_files_does_not_depend_on_the_processes(run, tmp_path):
    """The second process repeats the first call of client 0, which must not count twice."""
    client = """
    with open(f"calls{me}", "a") as file:
        file.write("x")
    weights = Path(f"weights{me}")
    torch.save(torch.load(weights) + 1 if weights.exists() else torch.ones(1), weights)
    """
    run(client, processes=2)
    assert [(tmp_path / f"calls{me}").read_text() for me in range(2)] == ["xx", "xx"]


@needs_flwr
def test_a_step_that_calls_another_one_counts_once(run):
    """Both classes of optimisers report their steps."""
    client = """
    class Child(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    x = torch.zeros(1, requires_grad=True)
    torch.optim.SGD([x], 0.1)
    Child([x], 0.1).step()
    """
    assert run(client).facts["totals"]["gradients"] == 2 * 2


@needs_flwr
def test_every_start_of_a_strategy_has_new_rounds(run):
    """The strategy calls each of them round 1."""
    client = """
    x = message.content["arrays"].to_numpy_ndarrays()[0] + 1
    metrics["x"], records["arrays"] = float(x[0]), ArrayRecord([x])
    """
    server = """
    arrays = ArrayRecord([np.zeros(1)])
    for _ in range(3):
        arrays = FedAvg(fraction_evaluate=0.0).start(grid, arrays, num_rounds=1).arrays
    """
    assert run(client, server).metrics["train.x"].tolist()[1:] == [1, 2, 3]


@needs_flwr
@pytest.mark.parametrize(
    ("client", "server", "seconds"),
    [
        (
            "metrics['num-examples'] = 5 if me == len(context.state) else 1\ncontext.state['seen'] = ConfigRecord()",
            "grid.send_and_receive(to_all() + to_all())",
            6,
        ),
        (
            "metrics['num-examples'] = 8 * me",
            "sent = to_all()\nsent[0].content['a'] = ConfigRecord({'a': bytes(10**6)})\ngrid.send_and_receive(sent)",
            8,
        ),
    ],
    ids=["two messages for each client", "messages of different lengths"],
)
def test_clients_work_at_the_same_time_on_their_own_messages(run, client, server, seconds):
    """No client waits for the first message of another one, or downloads its message."""
    result = run(client, server, cluster={**CLUSTER, "links": {"upload": 1, "download": 1}})
    assert result.metrics["cluster_seconds"].tolist() == pytest.approx([0, seconds], abs=0.01)


@needs_flwr
@pytest.mark.parametrize(
    ("client", "server", "note"),
    [
        ("metrics['num-examples'] = 1 + me", "grid.pull_messages(grid.push_messages(to_all()))", "runs synchronously"),
        ("time.sleep(0.02)", "grid.send_and_receive(to_all(), timeout=0.01)", "longer than the app's timeout"),
    ],
)
def test_waiting_that_differs_from_a_deployment_has_a_note(run, client, server, note):
    """fedsim delivers all replies together, and an app's timeout does not refer to real time."""
    assert any(note in text for text in run(client, server, cluster=CLUSTER).facts["notes"])


OLDER_SERVER = """
from types import SimpleNamespace
from flwr.common import Code, Status
from flwr.server import server as older

def fit(message, timeout, group_id):
    (reply,) = grid.send_and_receive([message], timeout=timeout)
    return SimpleNamespace(status=Status(Code.OK, ""))

instructions = [(SimpleNamespace(fit=fit), message) for message in to_all()]
replies, failures = older.fit_clients(instructions, max_workers=None, timeout=3, group_id=1)
"""
WITH_TTL = "[Message(RecordDict(), node, 'train', ttl=ttl) for node, ttl in zip(grid.get_node_ids(), (9, 3))]"


@needs_flwr
@pytest.mark.parametrize(
    "server",
    [
        OLDER_SERVER,
        f"replies = grid.send_and_receive({WITH_TTL})",
        f"replies = grid.pull_messages(grid.push_messages({WITH_TTL}))",
    ],
    ids=["timeout in threads of the older API", "ttl", "ttl while polling"],
)
def test_a_reply_must_come_within_the_timeout_and_the_ttl_of_its_message(run, server):
    """The clients need 1 and 5 seconds, and the server waits 3 seconds for the second one."""
    result = run("metrics['num-examples'] = 1 + 4 * me", f"{server}\nassert len(replies) == 1", cluster=CLUSTER)
    assert (result.last("late"), result.last("cluster_seconds")) == (1, 3)


@needs_flwr
def test_trainings_and_evaluations_in_one_list_have_separate_averages(run):
    """Each reply counts for the kind of its own message."""
    server = "grid.send_and_receive([to_all('train')[0], to_all('evaluate')[1]])"
    last = run("metrics['loss'] = 5.0 if message.metadata.message_type == 'train' else 2.0", server).metrics.iloc[-1]
    assert (last["train.loss"], last["evaluate.loss"]) == (5.0, 2.0)


@needs_flwr
def test_queries_before_the_first_round_take_time(run):
    """An app may consist of them."""
    assert run("time.sleep(0.05)", "grid.send_and_receive(to_all('query'))").metrics["wall_seconds"].iloc[-1] >= 0.1
