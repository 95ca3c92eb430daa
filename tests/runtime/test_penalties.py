"""The notes of runs and studies about penalties: on the units of bounds, and on the best strength."""

import numpy as np
import pandas as pd
import pytest

import fedsim

pytestmark = pytest.mark.slow
FREE = {"parameters": ["*weight"]}


def notes_of(folder, kind, term, shares=(0.8, 0.2), width=2, **keys):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(0.5, 2, size=(100, width))).add_prefix("g")
    table["y"] = np.repeat(np.arange(len(shares)), np.rint(100 * np.array(shares)).astype(int))
    table.to_csv(folder / "table.csv", index=False)
    data = {"kind": "csv", "file": str(folder / "table.csv"), "label": "y", "normalise": "columns", "bias": True}
    result = fedsim.run(
        topology={"kind": "ring", "n": 3},
        problem={"kind": kind, "data": data | keys, "composite": term},
        algorithm={"kind": "dproxsgt", "eta": 0.01},
        schedule={"horizon": 1},
        folder=folder / "run",
    )
    return " ".join(result.facts["notes"])


@pytest.mark.parametrize(
    ("term", "keys", "count"),
    [
        ({"kind": "box", "low": -1, "high": 1, **FREE}, {}, 1),
        ({"kind": "ball", "radius": 9}, {"normalise": "none", "target": "max"}, 1),
        ({"kind": "ball", "radius": 9}, {"normalise": "none", "ranges": {"g0": [-9, 9], "g1": [-9, 9]}}, 1),
        ({"kind": "box", "low": -1, "high": 1}, {"normalise": "none"}, 0),
        ({"kind": "box", "low": 0, "high": np.inf}, {}, 0),
    ],
)
def test_bounds_in_scaled_units_get_one_note(tmp_path, term, keys, count):
    """It names `by_column`. Signs and unscaled data need none."""
    assert notes_of(tmp_path, "least_squares", term, (0.4, 0.3, 0.3), **keys).count("by_column") == count


def path(folder, axes, kind="least_squares", as_arrays=False, sections=None, **keys):
    """Sweep a penalty on a table with many useless columns, which a weak penalty overfits."""
    rng = np.random.default_rng(0)
    X = pd.DataFrame(rng.normal(size=(60, 30))).add_prefix("g")
    y = 2 * X.g0 - X.g1 + rng.normal(size=60)
    y = (y > 0).astype(int) if kind == "logistic" else y
    X.assign(y=y).to_csv(folder / "table.csv", index=False)
    keys["bias"] = False  # The nodes then have no mu, and the runs no distance.
    data = (X, y, keys) if as_arrays else {"kind": "csv", "file": str(folder / "table.csv"), "label": "y", **keys}
    term = {"composite": {"kind": "l1", "weight": 0.01}} if kind == "least_squares" else {}
    fedsim.sweep(
        topology={"kind": "complete", "n": 3},
        problem={"kind": kind, "data": data, **term},
        algorithm={"kind": "dproxsgt", "eta": 0.5 if kind == "logistic" else 0.04},
        schedule={"horizon": 200},
        record={"every": 100},
        sweep=axes,
        seeds=2,
        folder=folder / "path",
        **sections or {},
    )
    return fedsim.answer(folder / "path")


WEIGHTS = {"problem.composite.weight": [0.001, 0.3]}


@pytest.mark.parametrize(
    ("keys", "metric"),
    [({"validation": 0.3, "held_out": 0.2}, "validation_loss"), ({"held_out": 0.4}, "test_loss")],
)
def test_a_path_is_judged_on_records_that_it_has_not_fitted(tmp_path, keys, metric):
    """Validation records come before test records, in the answer and in the table."""
    answer = path(tmp_path, WEIGHTS, **keys)
    assert answer.metric == metric
    assert list(answer.views[0].lines) == ["weight=0.3", "weight=0.001"]
    assert metric in fedsim.compare(tmp_path / "path").attrs["question"]


@pytest.mark.parametrize(
    ("axes", "kind", "as_arrays"),
    [(WEIGHTS, "least_squares", False), ({"problem.l2": [0, 0.3]}, "logistic", True)],
)
def test_a_path_without_such_records_has_no_winner(tmp_path, axes, kind, as_arrays):
    """The answer, the table and the figure agree, and a note says how to get a winner."""
    answer = path(tmp_path, axes, kind, as_arrays)
    (view,) = answer.views
    assert (view.winner, view.ahead) == (None, None)
    assert answer.sentences == ["By the final loss, there is no winner, because the variants have different penalties."]
    assert any("problem.data.validation=0.2" in note for note in answer.notes)
    table = fedsim.compare(tmp_path / "path")
    assert "winner" not in table.attrs["outcomes"]
    assert any("problem.data.validation=0.2" in note for note in table.attrs["notes"])
    assert "no winner" in str(fedsim.plot(tmp_path / "path", out=tmp_path / "loss.png").notes)


def test_a_ridge_path_is_not_judged_by_its_convergence(tmp_path):
    """A strong penalty is nearest to its own optimum, but predicts worse."""
    answer = path(tmp_path, {"problem.l2": [0.3, 10]}, "ridge", validation=0.3)
    assert all(run.has("distance") for run in answer.result.runs)
    assert answer.metric == "validation_loss"
    assert list(answer.views[0].lines) == ["l2=0.3", "l2=10"]
    assert not any("own optimum" in note for note in answer.notes)


def test_a_ridge_path_without_held_out_records_says_what_it_compares(tmp_path):
    """Convergence may be the user's question, so the ranking stays."""
    answer = path(tmp_path, {"problem.l2": [0.3, 10]}, "ridge")
    assert answer.metric == "distance"
    for notes in (answer.notes, fedsim.compare(tmp_path / "path").attrs["notes"]):
        assert sum("only compares convergence" in note for note in notes) == 1


@pytest.mark.parametrize("section", ["select", "question"])
def test_an_explicit_question_for_the_loss_stays(tmp_path, section):
    """A user may want to compare the objectives."""
    variants = {"weak": {}, "strong": {"problem.composite.weight": 0.3}}
    axes = {"algorithm.eta": [0.04]}
    answer = path(tmp_path, axes, sections={section: {"metric": "loss"}, "variants": variants}, validation=0.3)
    assert answer.metric == "loss"
    assert answer.views[0].winner.startswith("weak")


def test_rivals_with_the_same_penalty_are_judged_by_their_loss(tmp_path):
    """This also holds if each panel has another penalty."""
    answer = path(tmp_path, {"algorithm.eta": [0.04, 0.0001]}, sections={"report": WEIGHTS}, validation=0.3)
    assert answer.metric == "loss"
    assert [view.winner for view in answer.views] == ["eta=0.04"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("metrics", "select", "compared"),
    [
        (["loss", "validation_loss"], None, ""),
        (["loss", "validation_loss", "validation_mae"], None, "validation_mae"),
        (["loss", "validation_loss"], {"metric": "validation_loss"}, "tuned"),
    ],
)
def test_different_losses_are_not_ranked_by_a_loss(tmp_path, metrics, select, compared):
    """The smallest delta has the lowest losses. So another score decides, or a note says that none does."""
    data = {"kind": "diabetes", "normalise": "columns", "bias": True, "target": "max", "validation": 0.3}
    sections = {
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "linear", "loss": "huber", "data": data},
        "algorithm": {"kind": "nids"},
        "schedule": {"horizon": 20},
        "record": {"metrics": metrics},
        "sweep": {"problem.loss.delta": [0.001, 1]},
    }
    answer = fedsim.answer(fedsim.run(sections | ({"select": select} if select else {}), folder=tmp_path))
    assert any("Each loss has its own scale" in note for note in answer.notes) == (compared != "validation_mae")
    if compared == "validation_mae":
        assert answer.sentences[0].startswith("By the final validation mae, delta=1 has the lowest value")
    elif not select:
        assert answer.sentences == [
            "By the final loss, there is no winner, because the variants have different losses."
        ]
