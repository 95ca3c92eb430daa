"""Published names and the user's labels in figures, tables for papers and the page."""

import json

import pytest
from matplotlib.text import Text
from support import written_results
from support.launching import cli

import fedsim
from fedsim.algorithms.spaces import PRESETS
from fedsim.components import registry
from fedsim.results.comparison.tables import latex
from fedsim.results.labels import PUBLISHED_NAMES, published_name

pytestmark = pytest.mark.slow
TASK = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 3, "condition": 2},
    "algorithm": {"kind": "extra"},
    "baselines": ["gradient_tracking"],
    "select": {"metric": "distance", "seeds": [100], "trials": 4},
    "schedule": {"horizon": 20},
    "seeds": 2,
}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    folder = tmp_path_factory.mktemp("labels")
    (folder / "task.yaml").write_text(json.dumps(TASK))
    done = cli("run", "task.yaml", "--folder", "study", cwd=folder)
    assert done.returncode == 0, done.stderr
    return fedsim.load(folder / "study")


def texts_of(study, **options):
    drawing = fedsim.plot(study, out=study.folder.parent / "figure.png", **options)
    return "\n".join(text.get_text() for text in drawing.figure.findobj(Text))


def test_every_method_has_a_published_name_of_its_own():
    """The table has no stale entry, and no two methods would share a legend's entry."""
    kinds = {*registry.KINDS["algorithm"], *registry.ALIASES["algorithm"], *PRESETS}
    assert PUBLISHED_NAMES.keys() <= kinds
    assert len(set(map(published_name, kinds))) == len(kinds)
    assert not [kind for kind in kinds if "_" in published_name(kind)]
    assert list(map(published_name, ["extra", "dadao", "nids", "a.py:Mine"])) == ["EXTRA", "DADAO", "NIDS", "a.py:Mine"]


@pytest.mark.long
def test_figures_latex_and_the_page_have_published_names(study):
    """This includes the scenario's own method, if fedsim has named it by its kind."""
    [table] = study.folder.rglob("*.tex")
    for text in texts_of(study), latex(study.compare()), table.read_text():
        assert "EXTRA" in text
        assert "Gradient tracking" in text
        assert "gradient_tracking" not in text.replace("\\", "")
    assert '"Gradient tracking' in (study.folder / "report.html").read_text()


def test_frames_and_files_keep_the_keys(study):
    """Programs select variants by them, also after a figure was drawn."""
    texts_of(study, labels={"extra": "Ours"})
    keys = {"extra", "gradient_tracking"}
    assert {name.rstrip(" †") for name in study.compare().index} == keys
    assert {run.variant for run in study.runs} == set(study.metrics.variant) == keys


def test_names_that_the_user_gave_stay(tmp_path):
    """This holds even if such a name is the key of a method."""
    variants = {"nids": {"algorithm.kind": "extra"}}
    texts = texts_of(fedsim.sweep(TASK | {"variants": variants, "seeds": 1}, folder=tmp_path / "study"))
    assert "nids" in texts
    assert "NIDS" not in texts
    assert "Gradient tracking" in texts


@pytest.mark.parametrize("name", ["extra", "EXTRA"])
def test_a_label_replaces_a_name_and_changes_no_number(study, name):
    """The variant may be given by its key or by its published name."""
    texts = texts_of(study, labels={name: "Ours"})
    assert "Ours" in texts
    assert "EXTRA" not in texts
    plain, labelled = study.compare(), study.compare(labels={name: "Ours"})
    assert list(labelled.index) == [name.replace("extra", "Ours") for name in plain.index]
    assert labelled.reset_index(drop=True).equals(plain.reset_index(drop=True))


def test_the_commands_accept_labels_and_a_reference_by_its_key(study):
    """A label may contain an equals sign."""
    label = "--label", "extra=Ours (k=1)"
    done = cli("compare", study.folder, *label, "--reference", "extra", "--format", "latex", cwd=study.folder.parent)
    assert "Ours (k=1)" in done.stdout, done.stderr
    assert "Gradient tracking" in done.stdout
    done = cli("plot", study.folder, *label, "--out", "labelled.svg", cwd=study.folder.parent)
    assert "Ours (k=1)" in (study.folder.parent / "labelled.svg").read_text(), done.stderr
    done = cli("report", study.folder, *label, "--out", "labelled.html", cwd=study.folder.parent)
    assert '"Ours (k=1)' in (study.folder.parent / "labelled.html").read_text(), done.stderr


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ({"firts": "A"}, "no variant 'firts'.*first"),
        ({"first": "second"}, "would have the same label"),
        (["first"], "Give a text, as in first=Ours"),
    ],
)
def test_wrong_labels_are_refused(labels, message, tmp_path):
    """None is ignored, and no two curves are merged."""
    study = written_results.study(tmp_path, [("first", 0, [3, 2]), ("second", 0, [3, 1])])
    with pytest.raises(fedsim.InputError, match=message):
        fedsim.compare(study, labels=labels)
