"""Hooks get the configuration, every row of metrics and the final files of a run."""

import json
import sys
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

import fedsim
from fedsim.errors import InputError
from fedsim.runtime.user_hooks import hooks

TINY = {
    "name": "tiny",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "extra", "eta": 0.1},
    "schedule": {"horizon": 3},
}
HOOKS = """
import json, sys

class Log:
    def start(self, run, configuration):
        self.lines = [["start", run, configuration["algorithm"]["kind"]]]
    def __call__(self, run, now, horizon, row):
        self.lines.append(["row", run, now, horizon, row["loss"]])
    def end(self, run, files):
        self.lines.append(["end", run, [file.name for file in files]])
        with open("log.jsonl", "a") as log:
            log.write(json.dumps(self.lines) + "\\n")

def broken(run, now, horizon, row):
    raise ConnectionError("no network")

def leaves(run, now, horizon, row):
    sys.exit(3)

number = 3
"""


EXAMPLES = Path(__file__).parents[2] / "docs" / "examples" / "trackers"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(HOOKS)
    return tmp_path


def test_a_named_hook_sees_every_run_of_a_study(folder):
    """Each run has a separate object, in any process."""
    with hooks(["mine.py:Log"]):
        study = fedsim.run({**TINY, "seeds": 2}, folder="out")
    logs = [json.loads(line) for line in (folder / "log.jsonl").read_text().splitlines()]
    assert [log[0] for log in logs] == [["start", run.folder.name, "extra"] for run in study.runs]
    for log, run in zip(logs, study.runs, strict=True):
        assert [line[2:] for line in log[1:-1]] == [[now, 3, loss] for now, loss in enumerate(run.metrics["loss"])]
        assert {"metrics.parquet", "model.npz", "run.json"} <= set(log[-1][2])


def test_progress_may_have_the_same_methods():
    """A function only receives metrics. An object also receives the configuration and the files."""
    seen = []

    class Watch:
        def start(self, run, configuration):
            seen.append(configuration["name"])

        def __call__(self, run, now, horizon, row):
            seen.append(now)

        def end(self, run, files):
            seen.append(len(files) > 2)

    fedsim.run(TINY, folder="out", progress=Watch())
    assert seen == ["tiny", 0, 1, 2, 3, True]


def test_errors_in_hooks_are_reported_and_lose_nothing(capsys):
    """The run ends as it does without them, and its notes name the first error of each."""
    with hooks(["mine.py:broken", "mine.py:leaves"]):
        run = fedsim.run(TINY, folder="out")
    assert run.digest == fedsim.run(TINY, folder="plain").digest
    notes = run.facts["notes"]
    assert [note.partition(" failed")[0] for note in notes] == ["the hook mine.py:broken", "the hook mine.py:leaves"]
    assert "ConnectionError: no network" in notes[0]
    assert capsys.readouterr().err.count("no network") == 1


@pytest.mark.parametrize("name", ["mine.py", "mine.py:nothing", "mine.py:number", "other.py:Log"])
def test_hooks_that_are_not_there_are_refused_before_the_run(name):
    """The error names the option."""
    with pytest.raises(InputError, match=f"--hook {name}: "), hooks([name]):
        raise AssertionError


def stand_in(monkeypatch, name, **functions):
    """Put a module with these functions in the place of a package that the test environment does not have."""
    module = ModuleType(name)
    vars(module).update(functions)
    monkeypatch.setitem(sys.modules, name, module)


def play_example(folder, name):
    """Write an example of the guide to its file, run it as `--hook` does, and return the run."""
    file, _, _ = name.partition(":")
    (folder / file).write_text((EXAMPLES / file).read_text())
    with hooks([name]):
        run = fedsim.run(TINY, folder="out")
    assert run.facts["notes"] == []
    return run


@pytest.mark.filterwarnings("default")  # of TensorBoard's own packages
def test_the_example_for_tensorboard_logs_every_metric(folder, monkeypatch):
    """It uses the real package if that is installed, and otherwise a stand-in with the same calls."""
    values, real = [], find_spec("tensorboard") is not None
    if not real:

        class SummaryWriter:
            def __init__(self, logs):
                self.logs = logs

            def add_text(self, tag, text):
                assert "extra" in text

            def add_scalar(self, tag, value, step):
                values.append((self.logs, tag, value, step))

            def close(self):
                values.append("closed")

        stand_in(monkeypatch, "torch.utils.tensorboard", SummaryWriter=SummaryWriter)
    run = play_example(folder, "to_tensorboard.py:TensorBoard")
    if real:
        assert list(folder.glob("logs/tiny/events*"))
    else:
        assert ("logs/tiny", "loss", run.metrics["loss"].iloc[-1], 3) in values
        assert values[-1] == "closed"


def test_the_example_for_weights_and_biases_passes_on_everything(folder, monkeypatch):
    """It runs with a stand-in, because the package is large and contacts its makers."""
    rows, files, begun = [], [], []

    def init(project, name, config):
        begun.append((project, name, config["algorithm"]["kind"]))
        save = lambda file, base_path, policy: files.append(Path(file).relative_to(base_path).name)
        return SimpleNamespace(log=lambda row, step: rows.append((step, row["loss"])), save=save, finish=begun.clear)

    stand_in(monkeypatch, "wandb", init=init)
    run = play_example(folder, "to_wandb.py:WandB")
    assert rows == list(enumerate(run.metrics["loss"]))
    assert "model.npz" in files
    assert begun == []


def test_the_example_for_mlflow_passes_on_everything(folder, monkeypatch):
    """It runs with a stand-in, because the package is large and contacts its makers."""
    calls = []
    names = ("set_experiment", "start_run", "log_dict", "log_params", "log_metrics", "log_artifact", "end_run")
    note = lambda name: lambda *given, **keys: calls.append((name, given, keys))
    stand_in(monkeypatch, "mlflow", **{name: note(name) for name in names})
    run = play_example(folder, "to_mlflow.py:MLflow")
    losses = [(keys["step"], given[0]["loss"]) for name, given, keys in calls if name == "log_metrics"]
    assert losses == list(enumerate(run.metrics["loss"]))
    assert {name for name, _, _ in calls} == set(names)
    assert calls[-1][0] == "end_run"


@pytest.mark.slow
def test_a_live_run_shows_its_default_interval(tmp_path):
    """The examples for trackers divide by it."""
    intervals = []

    class Tracker:
        def start(self, run, configuration):
            intervals.append(configuration["record"]["every"])

        def __call__(self, *_):
            pass

    live = {"algorithm": {"kind": "dadao"}, "schedule": {"kind": "live", "horizon": 2}, "record": {}}
    result = fedsim.run(TINY | live, folder=tmp_path / "live", progress=Tracker())
    assert intervals == [result.settings["record"]["every"]] == [1]
