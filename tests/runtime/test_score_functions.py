"""Scores of given predictions, compared with scikit-learn."""

import math
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from sklearn import metrics
from support.threads import in_ranks

import fedsim
from fedsim.api.problem import Predictions
from fedsim.parallel.layout import Layout
from fedsim.runtime.observing.scores import Scores
from fedsim.topology.topology import Topology

OUTPUTS = torch.tensor([[2.0, -1, 1], [-3, 0.5, 2], [1, -2, 3], [-1, 4, -2], [0.5, 1, 1]], dtype=torch.float64)
# The last question has only the answer yes, so it has no AUC.
ANSWERS = torch.tensor([[1, 1, 1], [0, 0, 1], [0, -100, 1], [1, 1, 1], [-100, 0, 1]])


def scorer(predictions=None, custom=None, layout=None, has_records=True, test_sets=()):
    problem = SimpleNamespace(
        n=3,
        unseen_clients=0,
        test_sets=test_sets,
        node_states=None,
        answer_kinds=lambda: ("classes", "scores", "numbers"),
        has_records=lambda records, own: has_records,
        predictions=lambda *_: predictions,
    )
    problem._without_added_term = lambda: problem
    return Scores(problem, layout or Layout(Topology.server(3)), custom or {}, Path())


def score(name, outputs, labels, classes=None, scores=None, loss=1.0, **options):
    """Return a score of the common model, and the notes on it."""
    losses = torch.full((len(labels),), loss)
    scores_of = scorer(Predictions(outputs, labels, classes, scores, losses, torch.ones(len(labels))), **options)
    value = scores_of(f"test_{name}", torch.zeros(3, 1), torch.zeros(1, 1), np.zeros(3, bool), {})
    return value, scores_of.notes


def test_each_column_of_several_labels_is_a_question():
    """Missing answers do not count, and a note gives the definition."""
    classes, scores = (OUTPUTS > 0).long(), torch.stack([-OUTPUTS, OUTPUTS], dim=2)
    columns = [(y[y >= 0], c[y >= 0], s[y >= 0]) for y, c, s in zip(ANSWERS.T, classes.T, OUTPUTS.T, strict=True)]
    f1, (note,) = score("f1", OUTPUTS, ANSWERS, classes, scores)
    assert f1 == pytest.approx(np.mean([metrics.f1_score(y, c) for y, c, _ in columns]))
    assert note.startswith("f1 is a mean over the columns")
    auc, _ = score("auc", OUTPUTS, ANSWERS, classes, scores)
    assert auc == pytest.approx(np.mean([metrics.roc_auc_score(y, s) for y, _, s in columns[:2]]))


def test_positions_of_a_sequence_are_no_separate_questions():
    """The outputs have an axis for the classes, so all positions form one set of answers."""
    labels, classes = torch.tensor([[0, 2], [1, 1], [2, -100]]), torch.tensor([[0, 1], [1, 1], [2, 0]])
    f1, notes = score("f1", torch.zeros(3, 2, 3), labels, classes)
    assert f1 == pytest.approx(metrics.f1_score([0, 2, 1, 1, 2], [0, 1, 1, 1, 2], average="macro"))
    assert notes == []


def test_one_output_for_each_record_is_a_single_question():
    """Both classes count in the F1 score."""
    labels, outputs = torch.tensor([1, 0, 0, 1, 0]), OUTPUTS[:, 0]
    f1, _ = score("f1", outputs, labels, (outputs > 0).long())
    assert f1 == pytest.approx(metrics.f1_score(labels, outputs > 0, average="macro"))


def test_each_target_has_its_own_known_labels():
    """The error is the mean over the targets, and a missing label leaves out only its own cell."""
    labels = torch.tensor([[1.0, math.nan, 0], [0, 2, 1], [4, 1, math.nan], [0, 3, 0], [1, 0, 5]], dtype=torch.float64)
    mae, notes = score("mae", OUTPUTS, labels)
    assert mae == pytest.approx(float((OUTPUTS - labels).abs().nanmean(dim=0).mean()))
    assert notes == []
    complete = labels.nan_to_num()
    assert score("r2", OUTPUTS, complete)[0] == pytest.approx(metrics.r2_score(complete, OUTPUTS))


@pytest.mark.parametrize(
    ("output", "loss", "has_diverged"),
    [
        (-math.inf, 1.0, False),
        (0.0, math.inf, False),
        (math.inf, math.inf, True),
        (math.nan, 1.0, True),
        (0.0, math.nan, True),
    ],
)
def test_a_diverged_model_has_the_worst_score(output, loss, has_diverged):
    """Masked classes have infinite outputs with a finite loss, and are no divergence."""
    outputs = torch.tensor([[3.0, output], [2.0, 1.0]])
    first = lambda outputs, labels: outputs[0, 0]
    custom = {"gain": {"function": first, "best": "highest"}, "cost": {"function": first, "best": "lowest"}}
    values = [score(name, outputs, torch.zeros(2).long(), loss=loss, custom=custom)[0] for name in custom]
    assert values == ([-math.inf, math.inf] if has_diverged else [3, 3])


@pytest.mark.parametrize("custom", [{"f1": max}, {"top score": max}, {"top": 3}], ids=str)
def test_a_custom_score_needs_a_new_name_and_a_function(custom):
    """Each of these faults alone is an error."""
    with pytest.raises(fedsim.InputError, match="give a function of outputs and labels"):
        scorer(custom=custom)


def test_only_scores_of_nodes_have_summaries_and_numbers():
    """The number of a node must exist."""
    known = {"own_test_f1.2": True, "node_test_f1.worst": True, "own_test_f1.3": False, "test_f1.worst": False}
    assert {name: scorer().register_if_score(name) for name in known} == known


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("test_f1", "data.held_out or problem.partition.held_out"),
        ("own_test_f1", "partition.held_out"),
        ("validation_f1", "partition.validation"),
    ],
)
def test_missing_records_are_named_by_their_key(name, key):
    """Only the common test records can come from the data."""
    with pytest.raises(fedsim.InputError, match=rf"Set problem\.{key}: 0\.2"):
        scorer(has_records=False).register_if_score(name)


def test_a_further_test_set_is_part_of_the_name():
    """It has no validation records."""
    scores = scorer(test_sets=("night",))
    assert scores.register_if_score("test_night_f1")
    with pytest.raises(fedsim.InputError, match="the score night_f1"):
        scores.register_if_score("validation_night_f1")


def test_summaries_cover_the_clients_of_all_ranks():
    """Each rank has only the values of its own clients."""
    values = torch.tensor([0.2, 0.9, 0.4], dtype=torch.float64)

    def mean(transport):
        layout = Layout(Topology.server(3), transport=transport)
        return scorer(layout=layout).summary("own_test_f1", "", values[layout.nodes], np.ones(3, bool))

    assert in_ranks(2, mean) == pytest.approx([0.5, 0.5])


def test_only_integer_targets_of_minus_100_are_missing():
    """Among real numbers, -100 is a value like any other."""
    outputs = torch.tensor([[1.0], [4.0], [-90.0]], dtype=torch.float64)
    labels = torch.tensor([[2], [7], [-100]])
    assert score("mae", outputs, labels)[0] == pytest.approx((1 + 3) / 2)
    assert score("mae", outputs, labels.double())[0] == pytest.approx((1 + 3 + 10) / 3)
