"""Counts the commands from a raw table to a useful model: `python -m benchmarks.first_result [TABLE or METHOD ...]`.

A scenario has only a graph, a CSV file, a problem with scikit-learn's penalty, a method and a horizon. Each further
command is the one that fedsim has printed. A model is useful if it is within 1 % of scikit-learn's test error, or 1
point of its accuracy. A private one has no penalty, and must have 10 % less error than a constant, or 2 points more
accuracy. Get the large tables with `fedsim data get`.

The method `perceptron` trains the default network with DProxSGT, in at most three commands. It is useful if its
predictions of the raw test rows are within 10 % of the loss of scikit-learn's perceptron of the same size, or within
2 points of its accuracy without a doubled loss.
"""

from __future__ import annotations

import io
import json
import math
import shlex
import sys
import tempfile
import warnings
from contextlib import chdir, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pandas as pd
from sklearn import datasets
from sklearn.compose import TransformedTargetRegressor
from sklearn.dummy import DummyClassifier, DummyRegressor
from sklearn.exceptions import ConvergenceWarning
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import log_loss
from sklearn.model_selection import train_test_split
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import fedsim
from fedsim.cli.main import main as command_line
from fedsim.data.catalogue import files

# The problem and the label of each table.
TABLES = {
    "diabetes": ("ridge", "target"),
    "breast_cancer": ("logistic", "target"),
    "wine": ("multinomial", "target"),
    "iris": ("multinomial", "target"),
    "digits": ("multinomial", "target"),
    "california_housing": ("ridge", "MedHouseVal"),
    "adult": ("logistic", "class"),
    "bike": ("ridge", "count"),
}
# Bounds that follow from the meaning of the columns. The categories of text columns count as public.
RANGES = {
    "california_housing": {
        **{"MedInc": [0, 15], "HouseAge": [0, 60], "AveRooms": [0, 15], "AveBedrms": [0, 5], "Population": [0, 10000]},
        **{"AveOccup": [0, 10], "Latitude": [32, 42], "Longitude": [-125, -114], "MedHouseVal": [0, 5]},
    },
    "adult": {
        **{"age": [15, 100], "fnlwgt": [0, 1000000], "education-num": [1, 16], "capital-gain": [0, 100000]},
        **{"capital-loss": [0, 5000], "hours-per-week": [0, 100]},
    },
    "bike": {
        **{"year": [2011, 2012], "month": [1, 12], "hour": [0, 23], "weekday": [0, 6], "temp": [-10, 45]},
        **{"holiday": [0, 1], "workingday": [0, 1]},
        **{"feel_temp": [-10, 50], "humidity": [0, 1], "windspeed": [0, 70], "count": [0, 1000]},
    },
}
HORIZONS = dict.fromkeys(("dadao", "nids", "dproxsgt", "cdproxsgt"), 20000) | {"diff2_gd": 500, "diff2_gossip": 500}
METHODS = (*HORIZONS, "perceptron")
PERCEPTRON_ROUNDS = 500
TEST_SHARE = 0.25
MOST_COMMANDS = 5


def raw_table(name: str) -> pd.DataFrame:
    if name in RANGES:
        (file,) = files(name).values()
        return pd.read_csv(file)
    options = {"scaled": False} if name == "diabetes" else {}
    return getattr(datasets, f"load_{name}")(as_frame=True, **options).frame


def reference(table: pd.DataFrame, kind: str, label: str, is_constant: bool) -> float:
    """Return the test error or the accuracy of scikit-learn's linear model, or of a constant."""
    features = pd.get_dummies(table.drop(columns=label)).astype(float)
    train, test, labels, truth = train_test_split(features, table[label], test_size=TEST_SHARE, random_state=0)
    if kind == "ridge":
        model = DummyRegressor() if is_constant else Ridge()
    else:
        model = DummyClassifier() if is_constant else LogisticRegression(max_iter=1000)
    predicted = make_pipeline(SimpleImputer(), StandardScaler(), model).fit(train, labels).predict(test)
    return float(((predicted - truth) ** 2 if kind == "ridge" else predicted == truth).mean())


def scenario_of(kind: str, label: str, method: str) -> dict[str, Any]:
    scenario = {
        "topology": {"kind": "server" if method == "diff2_gd" else "ring", "n": 8},
        "problem": {"kind": kind, "data": {"kind": "csv", "file": "table.csv", "label": label, "held_out": TEST_SHARE}},
        "algorithm": {"kind": method},
        "schedule": {"horizon": HORIZONS[method]},
        "record": {"every": 101},
    }
    return scenario | ({"privacy": {"epsilon": 3, "delta": 1e-5}} if method.startswith("diff2") else {})


def output_of(words: list[str]) -> str:
    output = io.StringIO()
    with patch("sys.argv", words), redirect_stdout(output), redirect_stderr(output), suppress(SystemExit):
        command_line()
    return output.getvalue()


def paste_commands(most: int, ranges: dict[str, Any]) -> tuple[int, str]:
    """Run `first.yaml` and the advised commands. Return their number, which names the last folder, and its output."""
    commands, count, output = ["fedsim run first.yaml"], 0, ""
    while commands and count < most:
        count += 1
        key = "problem.data.ranges="
        words = [key + json.dumps(ranges) if word.startswith(key) else word for word in shlex.split(commands[0])]
        output = output_of([*words, "--no-plot", "--folder", str(count)])
        commands = [line for line in output.splitlines() if line.startswith("fedsim run ")]
    return count, output


def train_perceptron(name: str, table: pd.DataFrame, label: str, is_regression: bool) -> str:
    """Follow the advice for a network in the current folder, and return a line on its predictions."""
    table.to_csv("table.csv", index=False)
    scenario = scenario_of("module", label, "dproxsgt")
    scenario["problem"]["data"]["task"] = "regression" if is_regression else "classification"
    scenario["schedule"]["horizon"] = PERCEPTRON_ROUNDS
    Path("first.yaml").write_text(json.dumps(scenario), encoding="utf-8")
    count, _ = paste_commands(3, {})

    features = pd.get_dummies(table.drop(columns=label)).astype(float)
    train, test, labelled, rows = train_test_split(features, table, test_size=TEST_SHARE, random_state=0)
    network = (MLPRegressor if is_regression else MLPClassifier)(
        hidden_layer_sizes=[16], activation="tanh", max_iter=500, random_state=0
    )
    model = TransformedTargetRegressor(network, transformer=StandardScaler()) if is_regression else network
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        pipeline = make_pipeline(SimpleImputer(), StandardScaler(), model).fit(train, labelled[label])

    def loss_and_accuracy(model: Any, inputs: pd.DataFrame) -> tuple[float, float]:
        if is_regression:
            return ((model.predict(inputs) - rows[label]) ** 2).mean(), math.nan
        return log_loss(rows[label], model.predict_proba(inputs)), (model.predict(inputs) == rows[label]).mean()

    loss, accuracy = loss_and_accuracy(fedsim.load(str(count)), rows)
    rival_loss, rival_accuracy = loss_and_accuracy(pipeline, test)
    is_useful = loss <= 1.1 * rival_loss or (accuracy >= rival_accuracy - 0.02 and loss < 2 * rival_loss)
    scores = f"test_loss {loss:.4g}, scikit-learn {rival_loss:.4g}"
    scores += "" if is_regression else f"; accuracy {accuracy:.3f} and {rival_accuracy:.3f}"
    return f"{name:<19}perceptron   {count} commands, {scores}: {'useful' if is_useful else 'MISSED'}"


def follow_advice(name: str, method: str) -> str:
    """Paste commands in the current folder until fedsim prints none, and return a line on the last run."""
    table = raw_table(name)
    kind, label = TABLES[name]
    if method == "perceptron":
        return train_perceptron(name, table, label, is_regression=kind == "ridge")
    scenario = scenario_of(kind, label, method)
    is_private = "privacy" in scenario
    if not is_private:
        scenario["problem"]["l2"] = (2 if kind == "ridge" else 1) / math.floor((1 - TEST_SHARE) * len(table))
    table.to_csv("table.csv", index=False)
    Path("first.yaml").write_text(json.dumps(scenario), encoding="utf-8")
    texts = table.select_dtypes(exclude="number")
    ranges = {column: sorted(map(str, texts[column].dropna().unique())) for column in texts} | RANGES.get(name, {})

    count, _ = paste_commands(MOST_COMMANDS, ranges)
    metric = "test_loss" if kind == "ridge" else "test_accuracy"
    value = fedsim.load(str(count)).runs[0].last(metric) if Path(str(count), "run.json").exists() else math.nan
    target = reference(table, kind, label, is_constant=is_private)
    if is_private and kind == "ridge":
        low, high = RANGES[name][label]
        value *= ((high - low) / 2) ** 2  # The ranges map the target to [-1, 1].
    error_factor, points = (0.9, 0.02) if is_private else (1.01, -0.01)
    is_useful = value <= error_factor * target if kind == "ridge" else value >= target + points
    verdict = "useful" if is_useful else "MISSED"
    rival = "a constant" if is_private else "scikit-learn"
    return f"{name:<19}{method:<13}{count} commands, {metric} {value:.4g}, {rival} {target:.4g}: {verdict}"


def main() -> None:
    names = [name for name in TABLES if name in sys.argv] or TABLES
    methods = [method for method in METHODS if method in sys.argv] or METHODS
    for name in names:
        for method in methods:
            if name in RANGES or not method.startswith("diff2"):
                with tempfile.TemporaryDirectory() as folder, chdir(folder):
                    print(follow_advice(name, method), flush=True)


if __name__ == "__main__":
    main()
