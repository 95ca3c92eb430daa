"""Scores on test and validation records, unseen clients, and studies that are tuned on them."""

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn import metrics
from support.written_results import conclusion
from torch import nn

import fedsim
from fedsim.columns import column_of
from fedsim.results.comparison.choices import default_metric

FEDAVG = {"kind": "fedavg", "local_steps": 3, "optimiser": {"kind": "sgd", "step": 0.3}}
SPLIT = {"kind": "dirichlet", "alpha": 1, "min_size": 8, "held_out": 0.3, "validation": 0.3}
DATA = {"kind": "synthetic_classification", "samples": 30, "dim": 4, "classes": 3}


def run(folder, problem, names=None, n=4, algorithm=FEDAVG, **sections):
    sections = {"record": {"metrics": names} if names else {}, "schedule": {"horizon": 2}, **sections}
    return fedsim.run(
        topology={"kind": "server", "n": n}, problem=problem, algorithm=algorithm, folder=folder, **sections
    )


def client(seed, labels=lambda x: x[:, :3].argmax(1)):
    draws = torch.Generator().manual_seed(seed)
    inputs = {split: torch.randn(10 + seed, 4, generator=draws).double() for split in ("train", "test", "validation")}
    return {split: (x, labels(x)) for split, x in inputs.items()}


@pytest.mark.slow
def test_scores_equal_those_of_scikit_learn_for_the_saved_models(tmp_path):
    """Every scope uses the model and the records that its name says."""
    clients, model = [client(i) for i in range(4)], nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 3)).double()
    names = [
        "own_test_f1",
        "own_test_f1.worst",
        "own_test_f1.2",
        "pooled_validation_auc",
        "validation_balanced_accuracy",
    ]
    names += ["server.own_validation_loss", "node_test_f1.spread", "pooled_test_top"]
    record = {"metrics": names, "scores": {"top": lambda outputs, labels: outputs.max() + len(labels)}}
    result = run(tmp_path, fedsim.Network(model, clients=clients, local=["1"]), record=record)

    def answers(which, split, of):
        x, y = (torch.cat([clients[i][split][k] for i in of]) for k in range(2))
        return y, result.model(which)(x).detach()

    f1 = lambda y, out: metrics.f1_score(y, out.argmax(1), average="macro")
    own = [f1(*answers(i, "test", [i])) for i in range(4)]
    y, outputs = map(torch.cat, zip(*(answers(i, "validation", [i]) for i in range(4)), strict=True))
    common = answers("mean", "validation", range(4))
    expected = [
        np.mean(own),
        min(own),
        own[2],
        metrics.roc_auc_score(y, outputs.softmax(1), multi_class="ovr"),
        metrics.balanced_accuracy_score(common[0], common[1].argmax(1)),
        np.mean([nn.functional.cross_entropy(*answers("mean", "validation", [i])[::-1]) for i in range(4)]),
        np.std([f1(*answers(i, "test", range(4))) for i in range(4)]),
        max(float(answers(i, "test", [i])[1].max()) for i in range(4)) + 46,
    ]
    assert result.metrics[names].iloc[-1].tolist() == pytest.approx(expected, abs=1e-12)
    assert result.clients["own_test_f1"].tolist() == pytest.approx(own)
    assert [column_of(name).higher_is_better for name in names] == [True] * 5 + [False] * 3


@pytest.mark.parametrize("score", ["mae", "r2", "auc"])
def test_scores_of_numbers(score, tmp_path):
    """Targets have MAE and R2. If they are 0.0 and 1.0, as binary cross-entropy needs them, they also have an AUC."""
    data = client(9, lambda x: (x[:, 0] > 0).double())
    problem = fedsim.Network(nn.Linear(4, 1).double(), data, loss=nn.BCEWithLogitsLoss())
    result = run(tmp_path, problem, [f"validation_{score}"])
    function = {"mae": metrics.mean_absolute_error, "r2": metrics.r2_score, "auc": metrics.roc_auc_score}[score]
    x, y = data["validation"]
    assert result.metrics[f"validation_{score}"].iloc[-1] == pytest.approx(
        function(y, result.model()(x).detach()[:, 0].sigmoid())
    )


def test_validation_leaves_the_test_records_alone(tmp_path):
    """At the start, linear problems have the same test metrics with and without it, by old and new code."""
    names, problem = (
        ["own_test_accuracy", "own_test_loss", "pooled_test_accuracy", "test_accuracy"],
        {"kind": "multinomial", "data": DATA, "weights": "uniform"},
    )
    start = {"start": {"kind": "normal"}}
    with_it = run(tmp_path / "with", {**problem, "partition": SPLIT}, names, **start)
    without = run(tmp_path / "without", {**problem, "partition": {**SPLIT, "validation": 0}}, names, **start)
    assert with_it.metrics[names].iloc[0].equals(without.metrics[names].iloc[0])
    assert (
        with_it.facts["problem"]["records"] + with_it.facts["problem"]["validation"]
        == without.facts["problem"]["records"]
    )
    assert with_it.metrics["pooled_test_accuracy"].tolist() == with_it.metrics["test_accuracy"].tolist()
    np.testing.assert_array_equal(with_it.model(3), with_it.model())


@pytest.mark.slow
def test_unseen_clients_have_no_influence(tmp_path):
    """Model, objective and summaries are those of a run without them, and `.unseen` is their mean."""
    clients, model, scaffold = [client(i) for i in range(5)], nn.Linear(4, 3).double(), {**FEDAVG, "kind": "scaffold"}
    names = ["loss", "own_test_loss", "own_test_accuracy.worst", "validation_loss"]
    problem = fedsim.Network(model, clients=clients, partition={"unseen": 2})
    five = run(tmp_path / "five", problem, [*names, "own_test_loss.unseen"], 5, scaffold)
    three = run(tmp_path / "three", fedsim.Network(model, clients=clients[:3]), names, 3, scaffold)
    np.testing.assert_allclose(five.metrics[[*names, "bytes"]], three.metrics[[*names, "bytes"]], rtol=1e-12)
    losses = [nn.functional.cross_entropy(three.model()(one["test"][0]), one["test"][1]).item() for one in clients[3:]]
    assert five.metrics["own_test_loss.unseen"].iloc[-1] == pytest.approx(np.mean(losses))
    with pytest.raises(fedsim.InputError, match="unseen: centralised trains on all nodes"):
        run(tmp_path / "pooled", problem, names, 5, {**FEDAVG, "kind": "centralised"})


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("own_validation_f1", r"no validation records\. Set problem\.partition\.validation"),
        ("own_test_f1.unseen", r"Set problem\.partition\.unseen"),
        ("test_mae", "mae in 'test_mae' does not fit these labels"),
        ("test_f2", r"is unknown.* record\.scores"),
        ("tuned.own_test_f1", r"has no model 'tuned'"),
    ],
)
def test_a_score_that_the_run_cannot_compute_is_rejected(name, words, tmp_path):
    """The message names the key that is missing."""
    with pytest.raises(fedsim.InputError, match=words):
        run(tmp_path, {"kind": "multinomial", "data": DATA, "partition": {**SPLIT, "validation": 0}}, [name])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("metric", "seed", "words"),
    [
        ("own_test_accuracy", 0, "select.metric: own_validation_accuracy"),
        ("own_validation_f1", "each", "Set problem.partition.seed"),
        ("own_validation_f1", None, None),
        ("own_validation_top_score", 0, None),
    ],
)
@pytest.mark.long
def test_a_study_reports_its_tuned_metric_on_the_test_records(metric, seed, words, tmp_path):
    """It says so if the tuning has seen these records. The reported runs keep their personal models."""
    problem = {
        "kind": "module",
        "hidden": [4],
        "data": DATA,
        "partition": {**SPLIT, "seed": None if seed == "each" else seed},
    }
    variants = {"FedAvg": {}, "FedPer": {"problem.local": ["2"]}}
    sections = {"sweep": {"algorithm.optimiser.step": [0.1, 0.3]}, "select": {"metric": metric, "seeds": 1}}
    sections |= {"data_seed": "each"} if seed is not None else {}
    if "top" in metric:
        sections["record"] = {
            "scores": {"top_score": lambda outputs, labels: outputs.gather(1, labels[:, None]).mean()}
        }
    study = run(tmp_path, problem, variants=variants, **sections)
    reported, table = metric.replace("validation", "test"), fedsim.compare(study)
    assert default_metric(study.runs) == reported
    assert {reported, f"{reported}.worst"} <= set(table.columns)
    notes = [note for note in table.attrs["notes"] if "records" in note]
    assert [words in note for note in notes] == ([True] if words else [])
    assert not torch.equal(study.runs[1].model(0)[2].weight, study.runs[1].model(1)[2].weight)


class Scored(fedsim.Problem):
    """Half the squared distance to 1. Its score rises from 0 to 1, and the gap of this score falls."""

    n, dim, records = 3, 1, np.zeros(3, np.int64)

    def loss(self, x, nodes):
        return (x - 1).square().sum(1) / 2

    def gradient(self, x, nodes, batch=None):
        return x - 1

    def metrics(self):
        return {"test_f1": lambda mean: float(mean[0, 0]), "test_f1_gap": lambda mean: 1 - float(mean[0, 0])}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["test_f1", "test_f1_gap"])
def test_a_metric_of_a_custom_problem_has_one_direction(tmp_path, name):
    """`keep.best`, `select` and the tables agree on the better run. A note says that the name has decided."""
    common = {"topology": {"kind": "ring", "n": 3}, "problem": Scored(), "schedule": {"horizon": 6}}
    common |= {"algorithm": {"kind": "decentralized_sgd", "eta": 0.5}, "record": {"every": 1}}
    result = fedsim.run(common, keep={"best": name}, folder=tmp_path / "run")
    assert result.model("best").tolist() == pytest.approx([1 - 0.5**6])
    assert [note.split()[0] for note in result.facts["notes"] if "named like a score" in note] == ["test_f1"]
    axes = {"sweep": {"algorithm.eta": [0.1, 0.5]}}
    tuned = fedsim.sweep(common | axes, select={"metric": name, "seeds": 1}, folder=tmp_path / "tuned")
    assert tuned.facts["select"]["choices"][0]["cell"] == {"algorithm.eta": 0.5}
    assert ", eta=0.5 has the " in conclusion(tuned.tuning, name, "round")


@pytest.mark.slow
def test_undefined_scores_are_left_out_and_counted(tmp_path):
    """One client has no labels, so it has no test score and no validation score. A note counts it."""
    clients = [client(i) for i in range(4)]
    for split in ("test", "validation"):
        clients[3][split] = clients[3][split][0], torch.full((13,), -100)
    names = [f"own_{use}_{score}" for use in ("test", "validation") for score in ("loss", "accuracy", "accuracy.worst")]
    result = run(tmp_path, fedsim.Network(nn.Linear(4, 3).double(), clients=clients), names)
    expected = []
    for split in ("test", "validation"):
        pairs = [(result.model()(one[split][0]).detach(), one[split][1]) for one in clients[:3]]
        right = [(out.argmax(1) == y).double().mean().item() for out, y in pairs]
        expected += [np.mean([nn.functional.cross_entropy(*pair) for pair in pairs]), np.mean(right), min(right)]
    assert result.metrics[names].iloc[-1].tolist() == pytest.approx(expected)
    assert "own_test_accuracy is undefined for 1 of 4 clients" in str(result.facts["notes"])


def test_a_constant_target_has_no_r2(tmp_path):
    """Such a client does not pull the mean down."""
    clients = [client(i, lambda x, i=i: x[:, 0] * (i > 0)) for i in range(4)]
    result = run(tmp_path, fedsim.Network(nn.Linear(4, 1).double(), clients=clients), ["own_test_r2"])
    own = [metrics.r2_score(one["test"][1], result.model()(one["test"][0]).detach()) for one in clients[1:]]
    assert result.last("own_test_r2") == pytest.approx(np.mean(own))


@pytest.mark.slow
def test_a_client_whose_outputs_are_nan_is_the_worst(tmp_path):
    """Its largest output would be that of class 0, which is the right one."""

    class Fragile(nn.Linear):
        def forward(self, x):
            return super().forward(x) + (9 - x[:, :1]).log()

    clients = [client(i) for i in range(4)]
    clients[2]["test"] = clients[2]["test"][0] + 20, torch.zeros(12, dtype=torch.int64)
    names = ["own_test_accuracy.2", "own_test_accuracy.worst", "own_test_f1.worst", "own_test_auc.worst"]
    result = run(tmp_path, fedsim.Network(Fragile(4, 3).double(), clients=clients), names)
    assert result.metrics[names].iloc[-1].tolist() == [0, 0, 0, 0]


@pytest.mark.slow
def test_a_score_has_its_declared_direction(tmp_path):
    """The worst client and the best model follow it, also in a loaded result. A guess from the name gets a note."""
    problem = fedsim.Network(nn.Linear(4, 3).double(), clients=[client(i) for i in range(4)])
    margin = lambda outputs, labels: -nn.functional.cross_entropy(outputs, labels)
    names, keep = ["own_test_margin.worst", "test_margin"], {"best": "test_margin"}
    scores = {"margin": {"function": margin, "best": "highest"}}
    declared = run(tmp_path / "declared", problem, record={"metrics": names, "scores": scores}, keep=keep)
    assert declared.last("own_test_margin.worst") == declared.clients["own_test_margin"].min()
    assert torch.equal(declared.model("best").weight, declared.model().weight)
    assert "margin" not in str(declared.facts["notes"])
    guessed = run(tmp_path / "guessed", problem, record={"metrics": names, "scores": {"margin": margin}}, keep=keep)
    assert "by its name, the lowest value counts as best" in str(guessed.facts["notes"])
    assert not torch.equal(guessed.model("best").weight, guessed.model().weight)
    loaded = [fedsim.load(one.folder) for one in (declared, guessed)]
    assert [one.compare(to="test_margin=-100")["reached"].item() for one in loaded * 2] == [1, 0, 1, 0]
    record = {"metrics": names, "scores": scores}
    stopped = run(tmp_path / "stopped", problem, record=record, stop={"test_margin": 100})
    assert stopped.facts["stopped_by"] == "horizon"
    assert not column_of("test_margin").higher_is_better


def test_a_client_tells_which_rows_it_has_held_out(tmp_path):
    """Its score follows from these rows of the frame, although an earlier row was dropped."""
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"a": rng.normal(size=30), "y": rng.normal(size=30), "who": ["zoe", "al", "bo"] * 10})
    frame.loc[2, "a"] = np.nan
    partition = {"kind": "column", "column": "who", "held_out": 0.3, "validation": 0.3}
    problem = fedsim.Network(nn.Linear(1, 1).double(), frame, label="y", partition=partition, missing="drop")
    result = run(tmp_path, problem, ["own_test_loss", "own_validation_loss"], n=3)
    for split in ("test", "validation"):
        rows = frame.iloc[result.held_out("zoe", split)]
        assert set(rows.who) == {"zoe"}
        errors = result.model("zoe")(torch.tensor(rows[["a"]].to_numpy()))[:, 0] - torch.tensor(rows.y.to_numpy())
        assert result.clients[f"own_{split}_loss"]["zoe"] == pytest.approx(errors.square().mean().item())


def test_unseen_clients_do_not_affect_the_scaling(tmp_path):
    """Their records differ between two runs, and the trained model does not."""
    rng, models = np.random.default_rng(0), []
    features, labels = rng.normal(size=(30, 2)), rng.normal(size=30)
    for shift in (0, 50):
        moved = shift * (np.arange(30) >= 20)
        data = features + moved[:, None], labels + moved, {"normalise": "columns", "target": "max"}
        partition = {"kind": "listed", "records": np.arange(30).reshape(3, 10).tolist(), "held_out": 0.2, "unseen": 1}
        problem = {"kind": "ridge", "l2": 0.1, "data": data, "partition": partition}
        models.append(run(tmp_path / str(shift), problem, n=3).model())
    np.testing.assert_array_equal(*models)
