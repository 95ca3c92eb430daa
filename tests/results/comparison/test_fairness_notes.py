"""A comparison names the conditions that only some of its methods have."""

import pytest

import fedsim
from fedsim.results.comparison.tables import latex

STUDY = {
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 2},
    "baselines": ["dgd"],
    "select": {"metric": "distance", "trials": 1},
    "schedule": {"horizon": 3},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "common", "key"),
    [
        ({"mixing.chebyshev": 2}, {}, "mixing.chebyshev"),
        ({"mixing.chebyshev": 2}, {"report": {"topology.n": [5, 6]}}, "mixing.chebyshev"),
        ({"channel.drop": 0.1}, {"channel": {"drop": 0.3}}, "channel.drop"),
        (
            {"problem.gradient_noise": 0},
            {"problem": {"kind": "quadratic", "gradient_noise": 0.1}},
            "problem.gradient_noise",
        ),
        ({"mixing": {"kind": "metropolis", "lazy": False}}, {}, None),
        ({}, {"mixing": {"chebyshev": 2}}, None),
        ({}, {"report": {"channel.drop": [0.1, 0.2]}}, None),
    ],
)
def test_a_note_names_the_key_in_which_a_variant_differs_from_the_baselines(tmp_path, own, common, key):
    """Defaults that are written out, and keys that the baselines also get, need none."""
    variants = {"mine": {"algorithm": {"kind": "atc"}, **own}}
    study = fedsim.run(STUDY | common, variants=variants, folder=tmp_path / "study")
    for notes in fedsim.answer(study).caveats, fedsim.compare(study).attrs["notes"]:
        named = [note.partition(" differs between mine and")[0] for note in notes if "and the baselines" in note]
        assert named == ([key] if key else [])
    assert ("and the baselines" in latex(fedsim.compare(study))) == bool(key)
    assert all((f"no fair comparison, because {key}" in text) == bool(key) for text in fedsim.answer(study).sentences)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variants", "is_fair"),
    [
        ({"a": {}, "b": {"algorithm": {"kind": "extra", "eta": 0.02}, "problem.gradient_noise": 1}}, False),
        ({"a": {"mixing.lazy": True}, "b": {"algorithm.kind": "extra"}}, False),
        ({"a": {}, "b": {"problem.gradient_noise": 1}}, True),
        ({"a": {}, "b": {"mixing.lazy": True}, "c": {"algorithm.kind": "extra"}}, True),
        ({"a": {"mixing.lazy": True}, "b": {"algorithm": {"kind": "dadao"}}}, True),
    ],
)
def test_methods_under_unequal_conditions_have_no_winner(tmp_path, variants, is_fair):
    """A study may compare the conditions of one method, and mixing does not concern a method without it."""
    sections = STUDY | {
        "baselines": None,
        "select": None,
        "algorithm": {"kind": "nids", "eta": 0.02},
        "schedule": {"horizon": 30},
    }
    answer = fedsim.answer(fedsim.run(sections, variants=variants, seeds=3, folder=tmp_path / "study"))
    assert ("no fair comparison, because" in answer.sentences[0]) != is_fair
    assert is_fair or answer.views[0].winner is None


@pytest.mark.slow
@pytest.mark.parametrize("returned", ["best", "last"])
def test_a_note_says_that_only_some_methods_return_their_best_point(tmp_path, returned):
    """It appears in a study, and in a comparison of single runs."""
    sections = {
        "topology": {"kind": "server", "n": 2},
        "problem": {"kind": "function", "function": lambda x, node: float(x @ x), "dim": 2},
        "schedule": {"horizon": 1},
    }
    methods = {"a": {"kind": "fzoos", "preset": "few_queries", "returned": returned}, "b": {"kind": "fedzo"}}
    variants = {name: {"algorithm": method} for name, method in methods.items()}
    study = fedsim.run(sections, variants=variants, folder=tmp_path / "study")
    for notes in fedsim.answer(study).caveats, fedsim.compare(list(study.runs)).attrs["notes"]:
        assert ("belong to the best point so far" in str(notes)) == (returned == "best")
        assert ("set returned: last for a." in str(notes)) == (returned == "best")


@pytest.mark.long
def test_an_axis_of_epsilon_names_delta(tmp_path):
    """This holds for both axes of curves, and for a figure across privacy budgets."""
    study = fedsim.run(
        topology={"kind": "server", "n": 2},
        problem={"kind": "logistic", "data": {"kind": "synthetic_classification", "samples": 12, "dim": 3}},
        variants={str(eta): {"algorithm": {"kind": "dp_gd", "eta": eta, "clip_grad": 1}} for eta in (0.1, 0.2)},
        privacy={"epsilon": 1.0, "delta": 1e-3},
        report={"privacy.epsilon": [1.0, 2.0]},
        schedule={"horizon": 2},
        folder=tmp_path / "study",
    )
    for options in {"against": "epsilon"}, {"metric": "epsilon"}, {"across": "privacy.epsilon"}:
        figure = fedsim.plot(study, **options).figure
        labels = [figure.get_supylabel(), *(axis.get_xlabel() + axis.get_ylabel() for axis in figure.axes)]
        assert "delta = 0.001" in " ".join(" ".join(labels).split())
