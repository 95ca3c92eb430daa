"""Does federation help each client?"""

import json

import numpy as np
import pytest
from support import written_results

import fedsim
from fedsim.cli.presenting import compare as command
from fedsim.errors import InputError
from fedsim.results.client_metrics import HELD_OUT_PREFIX, write_clients
from fedsim.results.result import Subset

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


def made(folder, variant, values, metric="own_test_loss", arrays=(), first_seed=0, **facts):
    """Return a written run for each row of `values [seeds, clients]`. Clients have 400 test records."""
    kind = "local_only" if variant.startswith("alone") else "fedavg"
    runs = []
    for seed, row in enumerate(values, first_seed):
        place = folder / f"{variant}-{seed}"
        written_results.run(place, variant, seed, [1, 0.5], algorithm=kind, **facts)
        write_clients(place, {"records": [9] * len(row), "tests": [400] * len(row), metric: row, **dict(arrays)})
        runs.append(fedsim.load(place))
    return runs


def compared(runs, **options):
    """Return the table of runs as one study."""
    return fedsim.compare_clients(Subset(runs[0].folder.parent, tuple(runs), runs[0]), **options)


def test_each_reported_value_has_its_own_baseline(tmp_path):
    """A method is compared with training alone on the same problem."""
    runs = []
    for name, loss in {"F a": 0.25, "F b": 2.5, "alone a": 0.5, "alone b": 3.0}.items():
        runs += made(tmp_path, name, [[loss]] * 2, reported_as={"method": name[:-2], "value": name[-1]})
    table = compared(runs)
    assert [table["F a_vs"][0], table["F b_vs"][0]] == [-0.25, -0.5]
    assert table.attrs["notes"][-1].startswith("F b: 1 of 1 clients benefit, compared with alone b;")


def test_few_seeds_need_a_larger_lead(tmp_path):
    """With three seeds, 3.5 standard errors are below Student's 4.3, and 5.2 are above. One seed proves nothing."""
    runs = made(tmp_path, "F", [[0.9, 0.8], [0.8, 0.7], [0.7, 0.6]]) + made(tmp_path, "alone", [[1.0, 1.0]] * 3)
    assert compared(runs).attrs["benefits"]["F"] == {"gain": 1, "lose": 0, "open": 1, "seeds": 3}
    assert compared(runs[::3]).attrs["benefits"]["F"]["open"] == 2


@pytest.mark.parametrize("metric", ["own_validation_accuracy", "server.own_validation_accuracy"])
def test_a_validation_score_has_the_chance_of_its_own_records(tmp_path, metric):
    """One more correct record of ten is no evidence, but 40 of 400 are."""
    options = {"metric": metric, "arrays": {f"{HELD_OUT_PREFIX}validation ends": [0, 10, 410]}}
    runs = made(tmp_path, "F", [[0.8, 0.8]], **options) + made(tmp_path, "alone", [[0.7, 0.7]], **options)
    assert compared(runs, metric=metric).attrs["benefits"]["F"] == {"gain": 1, "lose": 0, "open": 1, "seeds": 1}


def test_notes_name_lost_runs_and_other_records(tmp_path):
    """A diverged seed is not dropped silently, and equal numbers of records do not prove equal clients."""
    runs = made(tmp_path, "F", [[0.5]], arrays={f"{HELD_OUT_PREFIX}test": [3]})
    runs += made(tmp_path, "F", [[9.0]], first_seed=1, status="diverged")
    runs += made(tmp_path, "alone", [[1.0]], arrays={f"{HELD_OUT_PREFIX}test": [4]})
    lost, mixed, *_ = compared(runs).attrs["notes"]
    assert lost == "F: runs that did not finish are left out (1 diverged of 2)"
    assert "a row may mix different clients" in mixed
