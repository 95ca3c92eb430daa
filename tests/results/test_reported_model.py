"""In a new process, a copied folder's predictions on the raw test rows give the run's score, or fedsim says why not.

`test_predictions.py` varies the keys of `data`. These tests vary seeds, models, losses, forms of data, and methods.
"""

import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from golden.cases import CASES
from sklearn.metrics import log_loss, mean_absolute_error, r2_score
from support import unlisted_networks
from support.predicting import Question, in_new_process
from support.unlisted_networks import Annealed, Projected, seeded_network
from torch import nn
from torch.nn import functional as F

import fedsim
from fedsim.components import registry

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X = pd.DataFrame(RNG.normal([0, 1, -1], [1, 0.5, 2], (160, 3)).round(3), columns=["dose", "age", "pulse"])
SIGNAL = X @ [0.8, -0.5, 0.2]
Y = pd.Series((SIGNAL + RNG.normal(0, 0.3, 160) > -0.7).astype(int), name="ill")
TRAIN, TEST = slice(0, 120), slice(120, None)
FILES = {"kind": "csv", "file": "train.csv", "test_file": "test.csv", "label": "ill"}


@pytest.fixture(autouse=True)
def in_folder_with_tables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    X.join(Y)[TRAIN].to_csv("train.csv", index=False)
    X.join(Y)[TEST].to_csv("test.csv", index=False)
    shutil.copy(unlisted_networks.__file__, "nets.py")


def trained(problem, name, **sections):
    method = {"kind": "fedavg", "local_steps": 3, "optimiser": {"kind": "sgd", "step": 0.05}}
    usual = {"topology": {"kind": "server", "n": 2}, "algorithm": method, "schedule": {"horizon": 3}}
    return fedsim.run({**usual, "record": {"every": 3}, **sections}, problem=problem, folder=Path(name).resolve())


def cross_entropy(answer, labels):
    """Return the loss of an answer, whose predictions must not depend on the order of columns, or on other rows."""
    assert answer.values is not None, answer.said
    np.testing.assert_array_equal(answer.permuted, answer.values)
    np.testing.assert_array_equal(answer.singly, answer.values[:3])
    return log_loss(labels, answer.probabilities, labels=[0, 1])


def assert_silent_and_right(results, answers):
    for result, answer in zip(results, answers, strict=True):
        name = result.folder.name
        assert cross_entropy(answer, Y[TEST]) == pytest.approx(result.last("test_loss"), rel=1e-5), name
        assert not answer.said, name


@pytest.mark.long
def test_a_rebuilt_network_has_the_random_numbers_of_the_trained_one():
    """This holds for each seed that can reach the model, and for each place of such numbers."""
    seeds = [({"seed": 1}, {}), ({"seed": 2, "data_seed": 5}, {}), ({"seed": 3}, {"seed": 7})]
    models = [{"model": "nets.py:Projected", "arguments": {"form": form}} for form in ("buffer", "attribute", "array")]
    models += [{"model": "nets.py:Annealed", "arguments": {"form": "buffer"}, "dtype": "float64"}, {"model": "mlp"}]
    results = []
    for k, model in enumerate(models):
        sections, keys = seeds[k % 3]
        results.append(trained({"kind": "module", "data": FILES, **model, **keys}, f"run{k}", **sections))
    assert_silent_and_right(results, in_new_process([Question(result.folder, X[TEST]) for result in results]))
    for result in results:
        assert log_loss(Y[TEST], result.predict_proba(X[TEST])) == pytest.approx(result.last("test_loss"), rel=1e-5)


@pytest.mark.long
def test_a_network_that_may_differ_from_the_trained_one_gets_a_warning():
    """The warning names the attribute. An instance with the same random numbers gets none."""
    data = (X[TRAIN], Y[TRAIN]), (X[TEST], Y[TEST])
    of_script = trained(fedsim.Network(seeded_network(), *data), "script")
    annealed = trained({"kind": "module", "data": FILES, "model": "nets.py:Annealed"}, "annealed")
    of_class = trained(fedsim.Network(Annealed, *data), "class")
    questions = [Question(of_script.folder, X[TEST], create=create) for create in (seeded_network, Projected, None)]
    questions += [Question(annealed.folder, X[TEST]), Question(of_class.folder, X[TEST], create=Annealed)]
    same, other, absent, rebuilt, given = in_new_process(questions)
    assert_silent_and_right([of_script], [same])
    assert "other values of model.waves" in other.said
    assert "module=network" in absent.said
    assert "training has given to model.scale" in rebuilt.said
    assert "training has given to model.scale" in given.said
    # The process that has trained it still knows the attribute.
    assert log_loss(Y[TEST], annealed.predict_proba(X[TEST])) == pytest.approx(annealed.last("test_loss"), rel=1e-5)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Allowing arbitrary scalar fill_value")
def test_every_form_of_named_data_is_matched_by_name():
    """The permuted columns give the same predictions, whichever way the frames have entered."""
    train, test, table = (X[TRAIN], Y[TRAIN]), (X[TEST], Y[TEST]), X.join(Y)
    parts = [(X[TRAIN][k::2], Y[TRAIN][k::2]) for k in range(2)]
    network = partial(fedsim.Network, "softmax")
    problems = {
        "pair": network(train, test),
        "splits": network({"train": train, "test": test}),
        "frame": network(table[TRAIN], table[TEST], label="ill"),
        "list": network(clients=parts, test=test),
        "dictionary": network(clients=dict(zip("ab", parts, strict=True)), test=test),
        "function": network(clients=lambda node: parts[node], test=test),
        "frames": network(clients=[table[TRAIN][k::2] for k in range(2)], test=table[TEST], label="ill"),
        "function-of-frames": network(clients=lambda node: table[TRAIN][node::2], test=table[TEST], label="ill"),
    }
    results = [trained(problem, name, seed=1) for name, problem in problems.items()]
    questions = [Question(result.folder, X[TEST]) for result in results]

    sparse = X.assign(age=X.age.round()).astype(pd.SparseDtype(float, 0))
    options = [{}, {"missing": "mean"}, {"ranges": {"*": [-9, 9]}}, {"categorical": [1]}]
    linear = [trained({"kind": "logistic", "data": (sparse, Y, keys)}, f"sparse{k}") for k, keys in enumerate(options)]
    answers = in_new_process(questions + [Question(result.folder, sparse) for result in linear])
    assert_silent_and_right(results, answers[: len(results)])
    for result, answer in zip(linear, answers[len(results) :], strict=True):
        assert cross_entropy(answer, Y) == pytest.approx(result.last("loss")), result.folder.name
        assert not answer.said


@pytest.mark.long
def test_a_regression_predicts_the_mean_of_its_labels_under_each_loss():
    """The reference applies the inverse link to the outputs of `model()`. The run's `mae` and `r2` agree with it."""
    counts = pd.Series(np.random.default_rng(1).poisson(np.exp(1 + SIGNAL / 2)).astype(float))
    share = 1 / (1 + np.exp(-SIGNAL))
    shares = np.column_stack([share, 1 - share])
    same, sigmoid = lambda z: z, lambda z: 1 / (1 + np.exp(-z))
    softmax = lambda z: np.exp(z) / np.exp(z).sum(axis=1, keepdims=True)
    cases = [
        (counts, nn.PoissonNLLLoss(), np.exp),
        (counts, "poisson_nll_loss", np.exp),
        (counts, partial(F.poisson_nll_loss, full=True), np.exp),
        (counts, nn.PoissonNLLLoss(log_input=False), same),
        (counts, partial(F.poisson_nll_loss, log_input=False), same),
        (counts, nn.HuberLoss(), same),
        (counts, None, same),
        (share, nn.BCEWithLogitsLoss(), sigmoid),
        (share, "binary_cross_entropy_with_logits", sigmoid),
        (shares, nn.MultiLabelSoftMarginLoss(), sigmoid),
        (shares, nn.CrossEntropyLoss(), softmax),
        (shares, nn.KLDivLoss(reduction="batchmean"), np.exp),
        (2.0 * Y - 1, nn.SoftMarginLoss(), lambda z: 2 * sigmoid(z) - 1),
    ]
    record = {"every": 3, "metrics": ["test_mae", "test_r2"]}
    results, questions = [], []
    for k, (labels, loss, _) in enumerate(cases):
        create = partial(nn.Linear, 3, labels[:1].size, dtype=torch.float64)
        module = create()
        nn.init.constant_(module.weight, 0.1), nn.init.constant_(module.bias, 2.0)  # The outputs stay positive.
        problem = fedsim.Network(module, (X[TRAIN], labels[TRAIN]), (X[TEST], labels[TEST]), loss=loss)
        results.append(trained(problem, f"loss{k}", record=record))
        questions.append(Question(results[-1].folder, X[TEST], create=create))
    for (labels, loss, link), result, answer in zip(cases, results, in_new_process(questions), strict=True):
        expected = link(result.model()(torch.tensor(X[TEST].to_numpy())).detach().numpy()).reshape(labels[TEST].shape)
        for values in (answer.values, answer.permuted, answer.singly):
            np.testing.assert_allclose(values, expected[: len(values)], err_msg=str(loss))
        assert mean_absolute_error(labels[TEST], expected) == pytest.approx(result.last("test_mae")), loss
        assert r2_score(labels[TEST], expected) == pytest.approx(result.last("test_r2")), loss
        assert not answer.said


def on_table(kind):
    """Return a run of a method's golden case on the table, if possible with a network, or None if it refuses it."""
    cases = (case[0] if isinstance(case, list) else case for case in CASES.values())
    case = next(case for case in cases if case["algorithm"]["kind"] == kind)
    data = FILES | {"normalise": "none"} if "privacy" in case else FILES
    table = {"data": data, "partition": {"kind": "iid", "held_out": 0.3}}
    network = case["problem"] if case["problem"]["kind"] == "module" else {"kind": "module", "hidden": [4]}
    linear = {"kind": "logistic", "l2": 0.1}
    # The reference averages over all nodes, whereas a run leaves out Byzantine ones.
    sections = {key: case[key] for key in case.keys() - {"problem", "checkpoint", "start", "record", "adversary"}}
    # The golden client function computes with vectors.
    for problem in (linear,) if kind == "own_client" else (network, linear):
        with suppress(fedsim.InputError):
            return trained(problem | table, f"{kind}-{problem['kind']}", seed=1, **sections)
    return None


PERSONAL = {
    "fedavg_ft",
    "ditto",
    "pfedme",
    "fedper",
    "fedbn",
    "fedrep",
    "moon",
    "fedproto",
    "ifca",
    "local_only",
    "cbo",
}
# These need two levels, a shared constraint, or experts.
WITHOUT_TABLES = {
    "fednest",
    "dual_diffusion",
    "moe_training",
    "router_replay",
}
USUAL = ["dproxsgt", "fedrep", "ifca", "local_only"]
OTHERS = [kind for kind in registry.kinds("algorithm") if kind not in USUAL]


@pytest.mark.long
@pytest.mark.parametrize(
    "kinds",
    [USUAL, *(pytest.param(OTHERS[k::4], marks=pytest.mark.long) for k in range(4))],
    ids=lambda kinds: kinds[0],
)
def test_every_method_predicts_with_the_model_whose_score_it_reports(kinds):
    """The mean has the test loss, and the nodes their own. Only a personal run needs a choice."""
    results = {kind: result for kind in kinds if (result := on_table(kind))}
    assert set(kinds) - results.keys() == WITHOUT_TABLES & set(kinds)
    questions = []
    for result in results.values():
        questions += [Question(result.folder, X[TEST]), Question(result.folder, X[TEST], ("mean",))]
        questions += [Question(result.folder, X.iloc[result.held_out(k)], (k,)) for k in range(len(result.clients))]
    answers = iter(in_new_process(questions))
    for kind, result in results.items():
        default, mean = next(answers), next(answers)
        assert cross_entropy(mean, Y[TEST]) == pytest.approx(result.last("test_loss"), rel=1e-5), kind
        np.testing.assert_array_equal(default.values, None if kind in PERSONAL else mean.values)
        assert ("--node" in default.said) == (kind in PERSONAL), kind
        nodes = [next(answers) for _ in range(len(result.clients))]
        losses = [cross_entropy(answer, Y.iloc[result.held_out(k)]) for k, answer in enumerate(nodes)]
        assert np.mean(losses) == pytest.approx(result.last("own_test_loss"), rel=1e-5), kind
        assert not any(answer.said for answer in (mean, *nodes)), kind
