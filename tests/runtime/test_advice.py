"""Advice: every test runs the command that fedsim has printed, or the overrides that Python has got."""

import json
import shlex
import sys
from dataclasses import dataclass
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from support.launching import launch

import fedsim
from fedsim.cli import main
from fedsim.errors import Diverged, InputError

pytestmark = pytest.mark.slow

RANGES = {"age": [20, 80], "income": [0, 90000], "town": ["a", "b c"], "price": [0, 1500]}
PRIVATE = {"privacy": {"epsilon": 3, "delta": 1e-6}}
QUADRATIC = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 200}}
ON_ARRAYS = {"problem": {"kind": "ridge", "l2": 0.01, "data": {"kind": "npz", "file": "houses.npz"}}}


@dataclass
class Models:
    x: fedsim.Rows


def houses(n=400, seed=0):
    """Return a raw table whose price is linear in its columns, with noise of the variance 400."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.uniform(20, 80, n), "income": rng.uniform(0, 9e4, n)})
    table["town"] = rng.choice(["a", "b c"], n)
    table["price"] = 700 - 4 * table.age + table.income / 200 + 90 * (table.town == "a") + rng.normal(0, 20, n)
    return table


def task(method, kind="ridge", data=(), horizon=300, **problem):
    source = {"kind": "csv", "file": "houses.csv", "label": "price", **dict(data)}
    return {
        "topology": {"kind": "server" if method in ("diff2_gd", "fedavg", "dp_fedavg") else "ring", "n": 4},
        "problem": {"kind": kind, "data": source, **problem},
        "algorithm": {"kind": method},
        "schedule": {"horizon": horizon},
        "record": {"every": 53},
    }


@pytest.fixture(autouse=True)
def in_folder_with_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    houses().to_csv("houses.csv", index=False)
    np.savez("houses.npz", X=inputs_of(houses()), y=houses().price.to_numpy())


def inputs_of(table):
    return pd.get_dummies(table.drop(columns="price")).to_numpy(float)


@pytest.fixture
def paste(capsys, monkeypatch):
    """Return a function that runs a command in a terminal of 40 columns, and returns the printed command, or None."""

    def run(line, scenario=None):
        if scenario:
            Path("my task.yaml").write_text(json.dumps(scenario))
        monkeypatch.setenv("COLUMNS", "40")
        monkeypatch.setattr(main, "_prepare_interpreter", lambda: None)
        for stream in (sys.stdout, sys.stderr):
            monkeypatch.setattr(stream, "isatty", lambda: True)
        options = ["--no-plot", "--no-progress"] if line.startswith("fedsim run") else []
        monkeypatch.setattr(sys, "argv", [*shlex.split(line), *options])
        with pytest.raises(SystemExit):
            main.main()
        commands = [line for line in "".join(capsys.readouterr()).splitlines() if line.startswith("fedsim run ")]
        assert len(commands) <= 1
        return commands[0] if commands else None

    return run


def refusal(scenario):
    with pytest.raises(InputError) as error:
        fedsim.run(scenario)
    return error.value


@pytest.mark.parametrize(
    ("scenario", "arguments"),
    [
        (task("dproxsgt"), "seeds=2"),
        (task("cdproxsgt", l2=0.01), "algorithm.eta=9"),
        (task("fedavg", "least_squares", horizon=60), ""),
        (task("dp_fedavg", "least_squares", horizon=60), ""),
        (task("dproxsgt", "least_squares"), "algorithm.eta=1.5"),
        (task("dproxsgt", "least_squares", composite={"kind": "l1", "weight": 2}), "algorithm.order=semi_atc"),
        (task("dadao", l2=0.01, horizon=1000) | ON_ARRAYS, ""),
        (task("cdproxsgt") | ON_ARRAYS, "algorithm.eta=0.1"),
        (task("cdproxsgt") | ON_ARRAYS, "algorithm.lr=1e-11"),
    ],
)
def test_the_second_command_gives_the_model_of_least_squares(scenario, arguments, paste):
    """`check` prints the same command, and the corrected run gets no advice."""
    command = paste(f"fedsim run 'my task.yaml' {arguments}", scenario)
    assert paste(f"fedsim check 'my task.yaml' {arguments}") == command
    assert paste(f"{command} --folder second") is None

    table = houses()
    a = np.c_[inputs_of(table), np.ones(len(table))]
    best = np.linalg.lstsq(a, table.price, rcond=None)[0]
    is_table = scenario["problem"]["data"]["kind"] == "csv"
    predicted = np.asarray(fedsim.load("second").runs[0].predict(table if is_table else inputs_of(table)))
    assert np.mean((predicted - table.price) ** 2) < 1.05 * np.mean((a @ best - table.price) ** 2)
    assert predicted.mean() == pytest.approx(table.price.mean(), abs=0.5)


def test_one_error_covers_missing_cells_a_constant_column_and_the_step():
    """The problem decides that three whole numbers are classes."""
    table = houses().assign(country=7, price=lambda table: pd.qcut(table.price, 3, labels=False))
    table.loc[3, "age"] = np.nan
    table.to_csv("houses.csv", index=False)
    scenario = task("dproxsgt", "multinomial", {"held_out": 0.25})
    assert fedsim.run(scenario, overrides=refusal(scenario).advice).last("test_accuracy") > 0.85


@pytest.mark.parametrize(("n", "file"), [(200, "houses.csv"), (1200, "houses.parquet"), (1200, "site-{node}.csv")])
def test_one_error_covers_dates_and_identifiers(n, file):
    """The columns that the user has dropped stay dropped."""
    table = houses(n).assign(id=[f"H{row}" for row in range(n)], day=pd.date_range("2020-01-01", periods=n))
    table["tax"] = table.price / 10
    table.loc[3, "price"] = np.nan
    table.to_csv("houses.csv", index=False)
    table.to_parquet("houses.parquet")
    for node in range(4):
        table[node::4].to_csv(f"site-{node}.csv", index=False)
    data = {"kind": Path(file).suffix[1:], "file": file, "drop": ["tax"], "held_out": 0.25}
    scenario = task("dproxsgt", "least_squares", data, horizon=60)
    advice = refusal(scenario).advice
    assert sorted(advice["problem.data.drop"]) == ["day", "id", "tax"]
    assert fedsim.run(scenario, overrides=advice).last("test_loss") < 600


def test_private_advice_covers_a_constant_column_and_missing_labels():
    """Without its range, the constant would stay unscaled, and its absence would tell of the records."""
    table = houses(4000).assign(year=2024)
    table.loc[3, "price"] = table.loc[4, "age"] = np.nan
    table.to_csv("houses.csv", index=False)
    scenario = task("diff2_gd", horizon=100) | PRIVATE
    advice = refusal(scenario).advice
    ranges = RANGES | {"year": [2000, 2030]}
    assert advice["problem.data.ranges"].keys() == ranges.keys()
    result = fedsim.run(scenario, overrides={**advice, "problem.data.ranges": ranges})
    assert result.last("loss") * 750**2 < table.price.var() / 5


def test_keys_that_the_user_has_decided_get_no_advice():
    """Neither does a table that needs no scaling and no intercept."""
    assert not fedsim.check(task("nids", data={"normalise": "none", "bias": False}, l2=0.1))[0]["advice"]
    table = houses().drop(columns="town")
    ((table - table.mean()) / table.std()).to_csv("houses.csv", index=False)
    assert fedsim.run(task("nids", l2=0.1)).facts["notes"] == []


def test_a_custom_method_gets_the_advice_on_its_table():
    """It has no kind, and its step size has another name."""

    @dataclass(frozen=True)
    class Descent(fedsim.SyncAlgorithm):
        rate: fedsim.StepSize

        async def start(self, x0, f, rng):
            return Models(x0)

        async def round(self, s, k, f, rng):
            return Models(await fedsim.Mix(s.x - self.rate * f.gradient(s.x)))

    scenario = task("nids", horizon=100) | {"problem": ON_ARRAYS["problem"] | {"l2": 1e-4}}
    with pytest.raises(Diverged) as error:
        fedsim.run(scenario, algorithm=Descent(0.1))
    advice = dict(error.value.advice)
    assert fedsim.run(scenario, algorithm=Descent(advice.pop("algorithm.lr")), overrides=advice).last("loss") < 450


def test_arrays_get_a_note_with_the_keys_of_their_data():
    """Overrides could not change them."""
    table = houses()
    arrays = table[["age", "income"]].to_numpy(), table.price.to_numpy()
    scenario = task("nids")
    raw = fedsim.run(scenario, problem={"kind": "least_squares", "data": arrays})
    assert "problem.data.normalise=columns problem.data.bias=true" in raw.facts["notes"][0]
    assert not raw.advice
    data = *arrays, {"normalise": "columns", "bias": True}
    assert fedsim.run(scenario, problem={"kind": "least_squares", "data": data}).facts["notes"] == []


@pytest.mark.long
@pytest.mark.parametrize("arguments", [["algorithm.order=semi_atc"], ["algorithm.eta=0.1"]])
def test_ranks_with_their_own_files_print_the_command_of_one_process(arguments, paste, tmp_path):
    """Only the last node has large values."""
    for node in range(4):
        table = houses(50, seed=node).drop(columns=["town", "age"])
        np.savez(f"site-{node}.npz", X=inputs_of(table) / (1 if node == 3 else 9e4), y=table.price.to_numpy())
    scenario = task("dproxsgt", "least_squares", {"kind": "npz", "file": "site-{node}.npz", "label": "y"})
    command = paste(shlex.join(["fedsim", "run", "my task.yaml", *arguments]), scenario)
    assert "normalise=columns" in command
    job = launch("torch", 2, "run", "my task.yaml", *arguments, cwd=tmp_path)
    assert command in job.stderr.splitlines()


@pytest.mark.long
def test_a_grown_imbalance_of_experts_gets_a_faster_rate():
    """It then falls."""
    scenario = {
        "topology": {"kind": "server", "n": 4},
        "problem": {"kind": "byte_language", "moe_num_experts": 8, "moe_top_k": 2, "d_model": 16, "sequence": 32},
        "algorithm": {"kind": "moe_training", "sequences": 4},
        "schedule": {"horizon": 60},
        "record": {"every": 10, "metrics": ["maxvio"]},
    }
    slow = fedsim.run(scenario)
    fast = fedsim.run(scenario, overrides=slow.advice)
    assert fast.last("maxvio") < slow.last("maxvio") / 2
    assert not fast.advice


@pytest.mark.parametrize("method", ["diff2_gd", "diff2_gossip"])
def test_private_advice_works_once_its_ranges_are_filled_in(method, paste):
    """Other records get the same command. The result beats a constant, and uses no statistic of the records."""
    other = houses(4000, seed=1).assign(age=lambda table: 1000 * table.age)
    other.loc[5, ["town", "income"]] = "secret", np.nan
    other.to_csv("houses.csv", index=False)
    command = paste("fedsim run 'my task.yaml'", task(method, horizon=100) | PRIVATE)
    houses(4000).to_csv("houses.csv", index=False)
    assert paste("fedsim run 'my task.yaml'") == command

    paste(f"{command} --folder unfilled")
    assert not Path("unfilled/run.json").exists()
    for name, values in RANGES.items():
        command = command.replace(f'"{name}": []', f'"{name}": {json.dumps(values)}')
    assert paste(f"{command} --folder filled") is None
    result = fedsim.load("filled")
    assert result.last("loss") * 750**2 < houses(4000).price.var() / 5
    assert "cover" not in str(result.facts["notes"])


def test_the_start_of_dadao_is_only_blamed_until_the_models_have_returned():
    """No note guesses at delays."""
    data = {"kind": "diabetes", "normalise": "columns", "bias": True}
    scenario = task("dadao", horizon=200) | {"topology": nx.connected_caveman_graph(3, 4)}
    scenario["problem"] = {"kind": "ridge", "l2": 0.01, "data": data}
    scenario["algorithm"] |= {"init": "theorem4", "nu": "theorem4"}
    poor = fedsim.run(scenario)
    assert poor.advice == {"algorithm.init": "centred"}
    assert "ratio" not in str(poor.facts["notes"])
    assert fedsim.run(scenario, overrides=poor.advice).last("loss") < poor.last("loss") / 3
    assert not fedsim.run(scenario, schedule={"horizon": 3000}).advice


@pytest.mark.long
@pytest.mark.parametrize("arguments", ["", "algorithm.eta=300"])
def test_a_network_gets_a_tuning_for_a_missing_or_diverging_step(arguments, paste):
    """Its L is unknown."""
    scenario = task("decentralized_sgd", "module", {"normalise": "columns", "target": "max"}, 30, loss="mean_square")
    command = paste(f"fedsim run 'my task.yaml' {arguments}", scenario)
    assert paste(command) is None
    price = houses().price
    assert fedsim.load(max(Path("runs").iterdir())).runs[0].last("loss") < (price / price.max()).var() / 2


def test_a_divergence_has_advice_only_if_it_suits_all_runs():
    """An override would change the sound variant, too."""
    scenario = QUADRATIC | {"algorithm": {"kind": "dproxsgt", "eta": 0.7}, "topology": nx.cycle_graph(4)}
    with pytest.raises(Diverged) as error:
        fedsim.run(scenario, seeds=2)
    assert fedsim.run(scenario, overrides=error.value.advice).last("distance") < 1e-8
    assert not fedsim.run(scenario, variants={"large": {}, "small": {"algorithm.eta": 0.01}}).advice


def test_a_further_error_leaves_the_first_one_without_advice():
    """The command would not work."""
    error = refusal(task("decentralized_sgd", data={"file": "absent.csv"}))
    assert "algorithm.eta: this key is missing" in str(error)
    assert not error.advice


@pytest.mark.parametrize(
    ("graph", "algorithm", "named", "unnamed"),
    [
        ("ring", {"kind": "diff2"}, "'diff2_gossip'", "diff2_gd"),
        ("server", {"kind": "diff2"}, "'diff2_gd'", "diff2_gossip"),
        ("ring", {"kind": "qqq"}, "fedsim list algorithm", "heterofl"),
        ("ring", {"kind": "dproxsgt", "eta": 0.1, "compress": {"kind": "sign"}}, "cdproxsgt", "unknown"),
    ],
)
def test_an_error_names_the_form_of_a_method_that_suits_the_scenario(graph, algorithm, named, unnamed):
    """It does not list all methods."""
    text = str(refusal(QUADRATIC | {"topology": {"kind": graph, "n": 4}, "algorithm": algorithm}))
    assert named in text
    assert unnamed not in text
