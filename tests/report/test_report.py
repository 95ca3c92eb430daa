"""The report of a run or a study: its content, and that it needs no other file."""

import base64
import json
import re
import shlex
import shutil
from functools import cache
from html.parser import HTMLParser

import pytest
from support import written_results
from support.launching import cli

import fedsim
from fedsim.errors import InputError
from fedsim.report.data import page_data
from fedsim.report.page import contents, html, write
from fedsim.report.parts import Table, median_with_quartiles, number, text_of
from fedsim.report.sweeps import axes
from fedsim.results.comparison.question import Question
from fedsim.results.comparison.tuning import cell_value
from fedsim.results.folder import write_facts
from fedsim.results.result import StudyResult, load

CLAIM = "plain <script>alert(1)</script> descent & <b>a step</b> that is too large"
RING = {
    "name": "steps",
    "claim": CLAIM,
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "decentralized_sgd", "eta": 0.05},
    "schedule": {"horizon": 60},
    "record": {"every": 5},
    "seeds": 2,
}
PRIVATE = {
    "name": "private",
    "claim": "privacy costs something",
    "topology": {"kind": "server", "n": 6},
    "problem": {
        "kind": "logistic",
        "l2": 1.0e-3,
        "data": {"kind": "breast_cancer", "normalise": "both"},
        "partition": {"kind": "sorted"},
    },
    "algorithm": {"kind": "dp_gd", "eta": 1.0, "clip_grad": 1.0},
    "privacy": {"epsilon": 1.0, "delta": 1e-5},
    "schedule": {"horizon": 8},
    "record": {"every": 2},
    "variants": {"epsilon 1": {}, "no privacy": {"privacy": None}},
}


class Page(HTMLParser):
    """The text of a page, its tables by caption (heading first), its resources, pictures and preformatted blocks."""

    def __init__(self, text):
        super().__init__()
        self.tables, self.links, self.tags, self.images, self.blocks = {}, [], [], [], []
        self._words, self._inside, self._cell, self._rows, self._caption = [], [], None, [], ""
        self.feed(text)
        self.text = " ".join(" ".join(self._words).split())

    def handle_starttag(self, tag, attrs):
        facts = dict(attrs)
        self.tags.append(tag)
        self.links += [facts[key] for key in ("src", "href", "action", "data", "srcset") if key in facts]
        if tag == "img":
            self.images.append(facts)
        if tag not in ("meta", "img", "link", "br", "input"):
            self._inside.append(tag)
        if tag == "table":
            self._rows = []
        if tag == "tr":
            self._rows.append([])
        if tag in ("th", "td", "caption", "pre"):
            self._cell = ""

    def handle_endtag(self, tag):
        self._inside.pop()
        if tag in ("th", "td"):
            self._rows[-1].append(self._cell)
        if tag == "caption":
            self._caption = self._cell
        if tag == "pre":
            self.blocks.append(self._cell)
        if tag == "table":
            self.tables[self._caption] = self._rows

    def handle_data(self, data):
        if self._cell is not None:
            self._cell += data
        if self._inside[-1:] == ["script"] and data.startswith("{"):
            self.data = json.loads(data)
        if not {"style", "script"} & {*self._inside}:
            self._words.append(data)


@cache
def written(folder):
    """Return the file of a study that no test changes."""
    return write(folder)


def page_of(folder):
    return Page(written(folder).read_text())


@pytest.fixture(scope="module")
def steps(tmp_path_factory):
    """A study of which one variant diverges."""
    folder = tmp_path_factory.mktemp("steps") / "study"
    fedsim.run({**RING, "variants": {"small": {}, "<i>huge</i>": {"algorithm.eta": 1e4}}}, folder=folder)
    return folder


@pytest.fixture(scope="module")
def private(tmp_path_factory):
    """A study with a partition, of which one variant is private."""
    folder = tmp_path_factory.mktemp("private") / "study"
    fedsim.run(PRIVATE, folder=folder)
    return folder


@pytest.fixture(scope="module")
def tuned(tmp_path_factory):
    """A tuned study made by hand: two reporting runs; two axes, four cells of which one failed before its first row."""
    folder = tmp_path_factory.mktemp("tuned") / "study"
    cells = [{"algorithm.eta": eta, "problem.dim": dim} for eta in (0.01, 0.1) for dim in (3, 4)]
    fedsim.run({**RING, "variants": {"D-PSGD": {"algorithm.eta": 0.1}}}, folder=folder)
    labels = {f"D-PSGD, eta={c['algorithm.eta']:g}, dim={c['problem.dim']}": c for c in cells}
    fedsim.run({**RING, "seed": 100, "seeds": 1, "variants": labels}, folder=folder / "tuning")
    axes = {"sweep": {"axes": {"D-PSGD": {"algorithm.eta": [0.01, 0.1], "problem.dim": [3, 4]}}}}
    for run in StudyResult(folder / "tuning").runs:
        _edit(run.folder / "run.json", {"of": "D-PSGD", "cell": labels[run.variant]})
    for run in StudyResult(folder).runs:
        _edit(run.folder / "run.json", {"of": "D-PSGD", "cell": cells[2]})
    last = StudyResult(folder / "tuning").runs[-1]
    (last.folder / "metrics.parquet").unlink()
    _edit(
        last.folder / "run.json",
        {"status": "failed", "error": "its process ended with code -9", "digest": None, "metrics_sha256": None},
    )
    choice = {"variant": "D-PSGD", "cell": cells[2], "value": 0.0123, "cells": 4, "failed": 1}
    choice["edges"] = ["algorithm.eta at its upper end 0.1"]
    select = {"metric": "distance", "best": "lowest", "at": {"communications": 200}, "seeds": [100]}
    select |= {"unequal": "the rival <has> one knob", "choices": [choice]}
    _edit(folder / "tuning" / "study.json", {"name": "steps, tuning", "claim": "", **axes})
    _edit(folder / "study.json", {**axes, "select": select})
    return folder


def _edit(file, facts):
    write_facts(file, {**json.loads(file.read_text()), **facts})


def test_a_budget_per_node_can_be_plotted(tmp_path):
    """Runs record counts of all nodes together. `select.at: {gradients_per_node: 1}` is computed from them."""
    written_results.run(tmp_path, "A", 0, [9, 5, 3, 1], topology={"n": 2})
    question = Question.stored({"metric": "loss", "best": "lowest", "at": {"gradients_per_node": 1}})
    assert cell_value(question, [load(tmp_path)]) == 3


def test_all_values_of_a_reported_axis_have_their_curves(tmp_path):
    """Two methods for four values are eight variants, but each view has two, in the same colours."""
    names = [(method, str(value)) for method in "AB" for value in range(4)]
    runs = [(f"{m}, {v}", 0, [9, 1], {"reported_as": {"method": m, "value": v}}) for m, v in names]
    data = page_data(fedsim.answer(written_results.study(tmp_path, runs, reported="topology.n")), None, {})
    looks = [[(one["name"], one["look"]) for one in view["variants"]] for view in data["views"]]
    assert looks == [[("A", 0), ("B", 1)]] * 4


@pytest.mark.slow
def test_the_tables_of_a_large_study_have_every_variant(tmp_path):
    """The comparisons, the settings and the constants of thirty variants name the worst one, too."""
    runs = [(f"v{k}", 0, [99, k + 1], {"constants": [{"name": "L", "value": k, "formula": ""}]}) for k in range(30)]
    study = written_results.study(tmp_path, runs)
    for k, run in enumerate(study.runs):
        (run.folder / "scenario.yaml").write_text(f"algorithm: {{eta: {k}}}")
    details = contents(fedsim.answer(study))
    for table in (*details["compared"], details["settings"][1]):
        assert [row[0] for row in table.rows] == [run.variant for run in study.runs]
    assert [name for table in details["constants"] for name in table.columns[1:-1]] == [f"v{k}" for k in range(30)]


def test_runs_of_a_variant_without_axes_are_counted_once(tmp_path):
    """The table of the grid has two runs of the swept variant and one of the other."""
    runs = [(f"A, eta={eta}", 0, [9, 1], {"of": "A", "cell": {"algorithm.eta": eta}}) for eta in (1, 2)]
    swept = {"axes": {"A": {"algorithm.eta": [1, 2]}, "B": {}}}
    table = axes(written_results.study(tmp_path, [*runs, ("B", 0, [9, 1])], sweep=swept))
    assert [row[-2:] for row in table.rows] == [["2", "2 finished"], ["1", "1 finished"]]


@pytest.mark.slow
def test_page_says_what_was_run_and_what_came_out(private):
    """Claim, settings, comparison, costs, constants with formulas, versions and digests are those of the folder."""
    page, study = page_of(private), load(private)
    assert "privacy costs something" in page.text
    assert ["problem.partition.kind", "sorted"] in page.tables["Settings of all runs"]
    for run in study.runs:
        row = next(row for row in page.tables["Totals of each variant"] if row[0] == run.variant)
        for name, total in run.facts["totals"].items():
            assert not total or f"{total:,}" in row, name
        assert any(
            run.digest in row and run.facts["scenario_digest"] in row for row in page.tables["Runs and their digests"]
        )
        constants = page.tables["Constants of the problems and algorithms"]
        assert all(any(c["name"] == row[0] and c["formula"] == row[-1] for row in constants) for c in run.constants)
    assert study.digest in page.text
    assert ["torch", study.runs[0].facts["versions"]["torch"]] in page.tables["Versions and machine"]
    assert any(caption.startswith("Cost to loss") or caption.startswith("Value at") for caption in page.tables)


def test_page_draws_figures_and_partition_with_words_for_them(private):
    """The partition has a caption, and a bar for each node that names its records. Private runs show no node."""
    page = page_of(private)
    assert {"loss", "distance", "epsilon"} <= set(page.data["metrics"])
    assert not any(one["graph"] or one["clients"] for one in page.data["views"][0]["variants"])
    assert "6 nodes hold 569 records" in page.text
    bars = re.findall(r'<i title="node \d: (\d+) records', written(private).read_text())
    assert [*map(int, bars)] == [row[1] for row in load(private).runs[0].facts["problem"]["partition"]["counts"]]
    assert "All 6 nodes communicate only with a server" in page.text


def test_page_says_who_is_protected_from_what(private):
    """Epsilon per observer, unit, relation, trust model, what all runs spend together, and what is not covered."""
    page = page_of(private)
    promises = {row[0]: row[1:] for row in page.tables["Privacy guarantees"]}
    assert promises[""] == ["epsilon 1"]
    assert promises["ε against an observer of the broadcasts"] == ["1"]
    assert promises["ε against the server"] == ["∞"]
    assert (promises["unit"], promises["relation"], promises["trust model"]) == (
        ["record"],
        ["replace_one"],
        ["central"],
    )
    assert "1 private run is (1, 1e-05)-DP" in page.text
    assert "Runs without privacy: 1." in page.text
    assert "which were computed from the data without noise: " in page.text


@pytest.mark.slow
def test_page_says_where_algorithms_come_from(steps, tmp_path):
    """The page has the paper, provenance, differences, notes, and the violated assumptions of a guarantee."""
    page, run = page_of(steps), load(steps).runs[0]
    assert run.facts["paper"] in page.text
    assert "written from the paper" in page.text
    _copied(steps, tmp_path / "s")
    for one in load(tmp_path / "s").runs:
        bound = {
            "metric": "distance",
            "rate": 0.1,
            "prefactor": 2.0,
            "source": "Theorem 4",
            "broken": ["f is not convex"],
        }
        facts = {"algorithm": "dadao", "provenance": "reconstruction", "guarantee": bound, "notes": ["c is 1.5"]}
        _edit(one.folder / "run.json", facts)
    text = page_of(tmp_path / "s").text
    assert "written without access to the paper" in text
    assert "Differences from the paper: Lemma 12 prints" in text
    assert "Theorem 4; a slope only, since these hypotheses are broken: f is not convex" in text
    assert "Note: c is 1.5" in text


@pytest.mark.slow
def test_graph_is_drawn_with_its_rates(tmp_path):
    """Events on edges have rates: without frames, as in old folders, each kind gets a drawing."""
    scenario = {**RING, "algorithm": {"kind": "dadao"}, "schedule": {"horizon": 3}, "record": {"every": 1}, "seeds": 1}
    variants = {"uniform": {"rates.kind": "uniform"}, "degree": {"rates.kind": "degree"}}
    fedsim.run({**scenario, "variants": variants}, engine={"frames": False}, folder=tmp_path / "s")
    alts = [image["alt"] for image in page_of(tmp_path / "s").images]
    drawn = [alt for alt in alts if alt.startswith("Drawing of the graph")]
    assert len(drawn) == 2
    assert "6 nodes, 6 edges; every node has 2 neighbours; edge widths show the uniform gossip rates" in drawn[0]
    assert "degree gossip rates" in drawn[1]


@pytest.mark.slow
def test_graph_that_cannot_be_made_again_is_named(steps, tmp_path):
    """A graph file that is gone leaves a sentence, not an error."""
    _copied(steps, tmp_path / "s")
    for run in load(tmp_path / "s").runs:
        (run.folder / "frames.npz").unlink()
        file = run.folder / "scenario.yaml"
        file.write_text(file.read_text().replace("  kind: ring\n  n: 6\n", "  file: gone.yaml\n"))
    assert "is not drawn: " in page_of(tmp_path / "s").text


def _copied(source, to):
    shutil.copytree(source, to)


@pytest.mark.slow
def test_runs_that_did_not_finish_are_named(steps, tmp_path):
    """Diverged runs are listed at the top with their message, their lines end, and the study has no digest."""
    page = page_of(steps)
    assert "The 4 runs: 2 finished, 2 diverged." in page.text
    rows = page.tables["Runs that did not finish"][1:]
    assert [row[:3] for row in rows] == [["<i>huge</i>", "0", "diverged"], ["<i>huge</i>", "1", "diverged"]]
    assert all("the run diverges" in row[3] for row in rows)
    huge = page.data["views"][0]["variants"][-1]
    assert (huge["final"]["distance"][1], len(huge["curves"]["distance"]["round"]["broken"])) == ("2 diverged", 2)
    reached = next(rows for caption, rows in page.tables.items() if caption.startswith("Cost to distance"))
    huge = next(column for column in zip(*reached, strict=True) if column[0] == "<i>huge</i>")  # a row where it fits
    assert any(cell.startswith("not reached (2 of 2") for cell in huge)
    assert "none until all runs have finished." in page.text
    _copied(steps, tmp_path / "s")
    for name, status in zip(load(steps).facts["runs"], ("interrupted", "running", "failed", "waiting"), strict=True):
        elsewhere = {"status": status, "diverged": False, "machine": {"host": "another"}}
        _edit(tmp_path / "s" / name / "run.json", elsewhere)
    _edit(tmp_path / "s" / name / "run.json", {"metrics_sha256": None})
    (tmp_path / "s" / name / "metrics.parquet").unlink()
    assert "The 4 runs: 1 interrupted, 1 running, 1 failed, 1 waiting." in page_of(tmp_path / "s").text


def test_study_that_has_not_begun_has_a_page(tmp_path):
    """Runs that wait, without constants or metrics, give a page that says so."""
    from fedsim.scenario.load import load_study
    from fedsim.study.execution.pending import write_pending_run

    study = load_study(RING)
    for run in study.runs:
        write_pending_run(run, tmp_path / run.folder)
    names = [run.folder for run in study.runs]
    (tmp_path / "study.json").write_text(json.dumps({"name": "steps", "claim": CLAIM, "runs": names}))
    page = page_of(tmp_path)
    assert "The 2 runs: 2 waiting." in page.text
    assert "There is no answer until all runs have ended." in page.text
    assert "There are no costs yet." in page.text


@pytest.mark.parametrize(("n_live", "n_lines"), [(0, 1), (1, 13)])
def test_commands_that_promise_equal_digests_leave_out_live_runs(tmp_path, n_live, n_lines):
    """Many runs are repeated by a loop over their folders, unless it would include a live run."""
    from fedsim.report.reproduce import instructions
    from fedsim.scenario.load import load_study
    from fedsim.study.execution.pending import write_pending_run

    scenario = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "algorithm": {"kind": "dadao"}}
    variants = {f"simulated{k}": {"schedule": {"horizon": k + 1}} for k in range(13)}
    variants |= {f"real{k}": {"schedule": {"kind": "live", "horizon": 1}} for k in range(n_live)}
    study = load_study(scenario | {"variants": variants})
    for run in study.runs:
        write_pending_run(run, tmp_path / run.folder)
    (tmp_path / "study.json").write_text(json.dumps({"name": "mixed", "runs": [run.folder for run in study.runs]}))
    lines = dict(instructions(load(tmp_path)).commands)["With two MPI processes"]
    assert len(lines) == n_lines
    assert not any("real0" in line for line in lines)


def test_run_alone_has_a_page(steps):
    """A run's folder gives the page of this run."""
    page = page_of(load(steps).runs[0].folder)
    assert "The run finished." in page.text
    assert "Final squared distance to optimum: " in page.text


@pytest.mark.slow
def test_tuning_is_shown_with_its_doubts(tuned):
    """Axes, cells, failed cells with their message, choices, the dagger of an edge, and the words for unequal cells."""
    page = page_of(tuned)
    assert page.tables["The grid"][1] == ["D-PSGD", "0.01, 0.1", "3, 4", "4", "3 finished, 1 failed"]
    assert page.tables["Selected cells"][1] == [
        "D-PSGD†",
        "algorithm.eta: 0.1, problem.dim: 3",
        "distance: 0.0123",
        "4",
        "1",
        "algorithm.eta at its upper end 0.1",
    ]
    assert page.text.count("† D-PSGD: algorithm.eta at its upper end 0.1 of its grid; the best may lie beyond") == 3
    assert "Reason: the rival <has> one knob" in page.text
    assert (
        "lowest squared distance to optimum at 200 communications (median over seeds) was selected. Only the tuning"
        in page.text
    )
    assert page.tables["Tuning runs that did not finish"][1][-1] == "its process ended with code -9"
    tuning = page.data["tuning"]
    assert tuning["value"]["label"] == "squared distance to optimum at 200 communications"
    assert [(cell["selected"], cell["value"] is None) for cell in tuning["cells"]][2:] == [(True, False), (False, True)]
    assert "2 of 2 runs finished. Tuning: The 4 runs: 3 finished, 1 failed." in page.text


@pytest.mark.slow
def test_sweep_without_selection_draws_few_of_many(tmp_path):
    """Of more cells than a picture can tell apart the best get colours, and all are drawn."""
    etas = [round(0.01 * k, 2) for k in range(1, 11)]
    variants = {f"D-PSGD, eta={eta:g}": {"algorithm.eta": eta} for eta in etas}
    fedsim.run({**RING, "seeds": 1, "variants": variants}, folder=tmp_path / "s")
    for run, eta in zip(load(tmp_path / "s").runs, etas, strict=True):
        _edit(run.folder / "run.json", {"of": "D-PSGD", "cell": {"algorithm.eta": eta}})
    _edit(tmp_path / "s" / "study.json", {"sweep": {"axes": {"D-PSGD": {"algorithm.eta": etas}}}})
    page = page_of(tmp_path / "s")
    variants = page.data["views"][0]["variants"]
    assert [one["look"] for one in variants] == list(range(10))
    assert sorted(variants, key=lambda one: one["final"]["distance"][0]) == variants
    assert page.tables["The grid"][1][-2:] == ["10", "10 finished"]
    assert [cell["values"]["algorithm.eta"] for cell in page.data["tuning"]["cells"]] == etas


@pytest.mark.slow
def test_page_needs_nothing_else(steps, private, tuned):
    """No link out, no font or style from elsewhere, in the page and in its pictures."""
    for folder in (steps, private, tuned):
        text = written(folder).read_text()
        page = Page(text)
        assert not {"iframe", "object", "embed", "base"} & set(page.tags)
        assert all(link.startswith(("data:", "#")) for link in page.links)
        style = text[text.index("<style>") : text.index("</style>")]
        assert "url(" not in style
        assert "@import" not in style
        for image in page.images:
            svg = base64.b64decode(image["src"].partition(",")[2]).decode()
            assert all(link.startswith("#") for link in re.findall(r'href="([^"]*)"', svg))
            assert "<script" not in svg


@pytest.mark.slow
def test_page_shows_markup_as_text(steps, tuned):
    """A claim, a variant or words of a scenario that hold markup are shown, never obeyed."""
    page = page_of(steps)
    assert CLAIM in page.text
    assert [page.tags.count(tag) for tag in ("script", "i", "b")] == [3, 1, 0]  # the page's own
    assert "has" not in page_of(tuned).tags


@pytest.mark.slow
def test_equal_folders_give_equal_pages(steps):
    """The page does not depend on the date or on the process that writes it."""
    assert html(load(steps)) == html(load(steps))


@pytest.mark.slow
def test_sweep_comes_again_from_its_page(tmp_path):
    """study.yaml and the command of the page, with axes that were given on the command line, end with its digest."""
    from fedsim.study.sweep import sweep

    given = {"sweep.algorithm.eta": [0.01, 0.1], "record.every": 20}
    first = sweep({**RING, "seeds": 1}, overrides=given, folder=tmp_path / "first")
    page = page_of(tmp_path / "first")
    scenario = next(block for block in page.blocks if block.startswith("# Without the results"))
    line = scenario.splitlines()[0].partition("run: ")[2]
    (tmp_path / "study.yaml").write_text(scenario)
    done = cli(*shlex.split(line)[1:], "--json", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["digest"] == first.digest is not None


def test_folder_that_is_no_study_is_refused(tmp_path):
    """The message names the folder and what is needed; the command ends with 2."""
    with pytest.raises(InputError, match=r"neither a run \(run.json\) nor a study \(study.json\)\. Give a folder that"):
        write(tmp_path)
    done = cli("report", tmp_path, cwd=tmp_path)
    assert done.returncode == 2
    assert "neither a run" in done.stderr
    assert not list(tmp_path.iterdir())


def test_out_names_the_file(steps, tmp_path):
    """`out` is where the page goes; its folder is made."""
    file = write(steps, tmp_path / "new" / "page.html")
    assert file == tmp_path / "new" / "page.html"
    assert file.read_text().startswith("<!doctype html>")


def test_values_are_written_as_one_reads_them():
    """Large numbers have thousands, small ones exponents; infinity, nothing and yes are words or signs."""
    values = [1234567, 0.1, 1.5e-7, 3.0, float("inf"), float("nan"), None, True, [0.1, 2], {"a": 1}]
    assert [text_of(v) for v in values] == ["1,234,567", "0.1", "1.5e-07", "3", "∞", "–", "–", "yes", "0.1, 2", "a: 1"]
    assert number(1234.5) == "1,234"
    assert median_with_quartiles([1.0, 1.0]) == "1"
    assert median_with_quartiles([1.0, 2.0, 3.0]) == "2 [1.5, 2.5]"
    table = Table("t", ["name", "a", "formula"], [["x", "1", "1 / (4L)"]], text_columns=("formula",))
    assert [table.is_number(k, cell) for k, cell in enumerate(table.rows[0])] == [False, True, False]


def test_wide_tables_are_seen_whole():
    """Tables with many columns are transposed or split. Their notes appear once, below the last table."""
    heads = ["variant", *(f"cost {k}" for k in range(12))]
    for variants, shapes in ((2, [(3, 12)]), (9, [(5, 12), (5, 12), (2, 12)]), (40, [(5, 40)] * 3)):
        rows = [[f"variant {k}", *["1,234,567 [1,234,000, 1,235,000]"[:24]] * 12] for k in range(variants)]
        parts = Table("Totals", heads, rows, ["a note"]).fitted()
        assert [(len(part.columns), len(part.rows)) for part in parts] == shapes
        assert [part.notes for part in parts] == [[]] * (len(parts) - 1) + [["a note"]]
