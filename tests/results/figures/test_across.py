"""The figure and the sentence that follow a study along a numeric key."""

import numpy as np
import pytest
from support.launching import cli

import fedsim
from fedsim.errors import InputError
from fedsim.report.page import html

pytestmark = pytest.mark.slow
LATENCY = "cluster.links.latency"


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """Local steps waste time on fast links, and save it on slow ones."""
    return fedsim.run(
        topology={"kind": "ring", "n": 4},
        problem={"kind": "quadratic", "dim": 2, "condition": 4},
        cluster={"compute": {"gradient_seconds": 0.1, "straggler": {"lognormal": 0.1}}, "links": {"upload": 100}},
        variants={
            "one step": {"algorithm": {"kind": "k_gt", "lr": 0.01, "local_steps": 1}},
            "local steps": {"algorithm": {"kind": "k_gt", "lr": 0.004, "local_steps": 10}},
        },
        report={LATENCY: [3.0, 0.001, 0.01], "topology.n": [3, 4]},
        select={"to": "distance=1e-2", "cost": "cluster_seconds", "budget": 200},
        stop={"distance": 1e-2},
        seeds=3,
        folder=tmp_path_factory.mktemp("across") / "study",
    )


@pytest.mark.long
def test_the_figure_has_the_answers_and_marks_missed_targets(study, tmp_path):
    """Each line has the medians of the runs' seconds in the order of the key. A missed target is only a mark."""
    first_panel, _ = study.plot(across=LATENCY, out=tmp_path / "figure.png").figure.axes
    assert first_panel.get_title() == "n = 3"
    one_step, local_steps, mark = first_panel.lines
    seconds = [run.last("cluster_seconds") for run in study.runs if run.variant == "local steps, latency = 3, n = 3"]
    assert list(local_steps.get_xdata()) == [0.001, 0.01, 3.0]
    assert local_steps.get_ydata()[2] == np.median(seconds)
    assert first_panel.collections[2].get_segments()[2][:, 1] == pytest.approx(np.quantile(seconds, [0.25, 0.75]))
    assert np.isnan(one_step.get_ydata()).tolist() == [False, False, True]
    assert (list(mark.get_xdata()), mark.get_color()) == ([3.0], one_step.get_color())


def test_the_answer_says_where_the_winner_changes(study):
    """The sentence names the two values with different clear winners. The page has it, and the figure."""
    sentence = f"With n = 3, along {LATENCY}, the winner changes from one step to local steps between 0.01 and 3."
    assert sentence in str(fedsim.answer(study))
    assert "With latency = 3, along topology.n, local steps wins at every value." in str(fedsim.answer(study))
    page = html(study)
    assert sentence in page
    assert f"against {LATENCY}</figcaption>" in page


def test_the_command_writes_the_figure_or_names_the_keys(study, tmp_path):
    """`--across` takes a reported key, and no option for curves."""
    assert f"across-{LATENCY}.pdf" in cli("plot", study.folder, "--across", LATENCY, cwd=tmp_path).stdout
    with pytest.raises(InputError, match=f"does not report several numbers for 'problem.dim'.* Use {LATENCY} or"):
        study.plot(across="problem.dim")
    with pytest.raises(InputError, match="metric is for curves"):
        study.plot("loss", across=LATENCY)


def test_zero_and_several_decades_are_evenly_spaced(tmp_path):
    """The values 0, 0.01, 0.1 and 1 get similar distances, so that their labels do not overlap."""
    values = [0, 0.01, 0.1, 1]
    study = fedsim.run(
        topology={"kind": "ring", "n": 3},
        problem={"kind": "quadratic", "dim": 2},
        algorithm={"kind": "extra"},
        cluster={"compute": {"gradient_seconds": 0.1}, "links": {"upload": 100}},
        schedule={"horizon": 2},
        report={LATENCY: values},
        folder=tmp_path / "study",
    )
    (panel,) = study.plot(across=LATENCY, out=tmp_path / "figure.png").figure.axes
    distances = np.diff(panel.xaxis.get_transform().transform(values))
    assert distances.max() < 1.5 * distances.min()
