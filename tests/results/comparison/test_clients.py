"""Does federation help each client?"""

import json

import numpy as np
import pytest

import fedsim
from fedsim.cli.presenting import compare as command
from fedsim.errors import InputError

LOCAL = {"epochs": 2, "batch": {"size": 10}, "optimiser": {"kind": "sgd", "step": 0.05}}
STUDY = {
    "name": "help",
    "seeds": 2,
    "topology": {"kind": "server", "n": 6},
    "problem": {
        "kind": "multinomial",
        "l2": 0.01,
        "data": {"kind": "digits", "normalise": "columns"},
        "partition": {"kind": "dirichlet", "alpha": 0.2, "held_out": 0.3, "seed": 0, "min_size": 10},
    },
    "algorithm": {"kind": "fedavg", **LOCAL},
    "schedule": {"horizon": 3},
    "variants": {
        "FedAvg": {},
        "alone": {"algorithm": {"kind": "local_only", **LOCAL}},
        "pooled": {"algorithm": {"kind": "centralised", **LOCAL}},
    },
}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    return fedsim.run(STUDY, folder=tmp_path_factory.mktemp("study") / "out")


def test_runs_keep_the_final_metrics_of_each_client(study):
    """Their mean is the last recorded value, also for runs that recorded other metrics."""
    for run in study.runs:
        assert run.clients["own_test_accuracy"].mean() == pytest.approx(run.metrics["own_test_accuracy"].iloc[-1])
        assert run.clients["records"].sum() + run.clients["tests"].sum() == 1797


def test_each_client_is_compared_with_itself_alone(study):
    """Differences are means over seeds, with their standard errors, and every client is counted once."""
    table = fedsim.compare_clients(study)
    runs = {(run.variant, run.seed): run.clients["own_test_accuracy"].to_numpy() for run in study.runs}
    pairs = np.stack([runs["FedAvg", seed] - runs["alone", seed] for seed in (0, 1)])
    np.testing.assert_allclose(table["FedAvg_vs"], pairs.mean(axis=0))
    np.testing.assert_allclose(table["FedAvg_vs_error"], np.abs(pairs[0] - pairs[1]) / 2, atol=1e-15)
    assert list(table.attrs["benefits"]) == ["FedAvg"]
    count = table.attrs["benefits"]["FedAvg"]
    assert count["gain"] + count["lose"] + count["open"] == 6


def test_the_command_prints_a_row_for_each_client(study, capsys, tmp_path):
    """The last line says how many clients benefit; every format has all of them."""
    command([study.folder], clients=True)
    lines = capsys.readouterr().out.strip().splitlines()
    assert sum(line.startswith("| ") for line in lines) == 1 + 6
    assert "of 6 clients benefit" in lines[-1]
    command([study.folder], clients=True, format="csv", out=tmp_path / "clients.csv")
    assert len((tmp_path / "clients.csv").read_text().splitlines()) == 1 + 6
    capsys.readouterr()
    command([study.folder], clients=True, as_json=True)
    assert len(json.loads(capsys.readouterr().out)) == 6
    command([study.folder], clients=True, format="latex")
    assert r"\bottomrule" in capsys.readouterr().out


def test_errors_say_what_is_missing(study, tmp_path):
    """That is a variant that trains alone, records for tests, or a metric."""
    fedavg = [run for run in study.runs if run.variant == "FedAvg"]
    with pytest.raises(InputError, match=r"Add a variant with algorithm.kind: local_only"):
        fedsim.compare_clients(fedavg)
    with pytest.raises(InputError, match="Choose own_test_accuracy or own_test_loss"):
        fedsim.compare_clients(study, "test_loss")
    with pytest.raises(InputError, match="Leave out --to"):
        command([study.folder], clients=True, to="loss=1")
    other = {**STUDY, "problem": {"kind": "multinomial", "data": "digits"}, "schedule": {"horizon": 1}, "seeds": 1}
    without = fedsim.run(other, folder=tmp_path / "out")
    with pytest.raises(InputError, match=r"set problem.partition.held_out to 0.2"):
        fedsim.compare_clients(without)
