"""Every reader tells every outcome of a run, alone and in a study."""

import re
import shutil
from html import unescape

import pytest
import yaml
from support.launching import cli

import fedsim
from fedsim.cli.printing import print_result
from fedsim.report.watch import Watch
from fedsim.results.ending import OUTCOMES
from fedsim.results.folder import RunFolder

pytestmark = pytest.mark.slow

TASK = {"topology": {"kind": "ring", "n": 3}, "problem": {"kind": "quadratic", "dim": 2}, "algorithm": {"kind": "nids"}}
REAL = {
    "converged": {},
    "stopped": {"stop": {"distance": 0.01}},
    "diverged": {"algorithm": {"kind": "dgd", "eta": 1e3}},
    "gave up": {"algorithm": {"kind": "dgd", "eta": 0.02}},
}
# These outcomes need a signal, a search or another machine, so a copy of a real run gets their facts.
EDITED = {
    "waiting": {"status": "waiting"},
    "running": {"status": "running", "machine": {"host": "another"}},
    "interrupted": {"status": "interrupted"},
    "pruned": {"status": "pruned"},
    "failed": {"status": "failed", "error": "KeyError: 'mine'"},
    "killed": {"status": "killed", "error": "its task was lost"},
    "refused": {"status": "failed", "refused": True, "error": "algorithm.eta: too large"},
}
# For each case: the top of its page, and what `export` says.
EXPECTED = {
    "converged": (r"converged Method.* Converged after \d+ rounds\.", "^$"),
    "stopped": (r"stopped before convergence .* Stopped at distance ≤ 0.01, before convergence\.", "^$"),
    "diverged": (r"The run diverged\. .*eta", "no model, since the run diverged"),
    "gave up": (r"The run gave up\. .*not known to reach the minimiser", "no solution, since the run gave up"),
    "waiting": ("The run has not started", "no model yet"),
    "running": ("The run is running", "no model yet"),
    "interrupted": ("The run was interrupted", "no model yet"),
    "pruned": ("The run was pruned", "no model, since the run was pruned"),
    "failed": (r"The run failed by an error\. KeyError: 'mine'", "no model, since the run failed"),
    "killed": (r"The run was killed\. Its task was lost", "no model yet"),
    "refused": (r"The run had invalid settings\. algorithm.eta: too large", "since the run had invalid settings"),
}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """Return a study with a variant for each case, and the output of `fedsim run` for its real runs."""
    folder = tmp_path_factory.mktemp("outcomes")
    (folder / "s.yaml").write_text(yaml.safe_dump(TASK | {"variants": REAL}, sort_keys=False))
    done = cli("run", "s.yaml", "--folder", "study", cwd=folder)
    assert done.returncode == 0, done.stderr
    result = fedsim.load(folder / "study")
    for name, facts in EDITED.items():
        copy = shutil.copytree(result.runs[0].folder, result.folder / name, ignore=shutil.ignore_patterns("model.npz"))
        unfinished = {key: value for key, value in result.runs[0].facts.items() if key not in ("ending", "digest")}
        RunFolder(copy).write_run(unfinished | facts | {"variant": name})
    listed = result.facts | {"runs": [*result.facts["runs"], *EDITED]}
    fedsim.results.folder.write_facts(result.folder / "study.json", listed)
    return fedsim.load(result.folder), done.stdout


def output_of(*arguments, cwd):
    done = cli(*arguments, cwd=cwd)
    assert done.returncode == 0, done.stderr
    return done.stdout


def top_of(page):
    header = page.partition("<header>")[2].partition("</header>")[0] or page
    return " ".join(unescape(re.sub("<[^>]*>", " ", header)).split())


@pytest.mark.long
def test_every_outcome_has_a_case(study):
    """A new outcome fails here until the readers below are tried on it."""
    assert {run.outcome for run in study[0].runs} == set(OUTCOMES)
    assert [run.variant for run in study[0].runs] == list(EXPECTED)


@pytest.mark.parametrize("case", EXPECTED)
def test_every_reader_tells_the_outcome_of_a_single_run(study, case, tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.report.pictures.topologies", lambda _: ([], []))  # They take most of the time.
    (run,) = (run for run in study[0].runs if run.variant == case)
    on_page, of_export = EXPECTED[case]
    words = OUTCOMES[run.outcome]
    output_of("report", run.folder, "--out", "page.html", cwd=tmp_path)
    assert re.search(on_page, top_of((tmp_path / "page.html").read_text(encoding="utf-8")))
    assert re.search(on_page, top_of(Watch(run.folder).data()["html"]["top"]))
    assert re.search(of_export, cli("export", run.folder, "model.pt", cwd=tmp_path).stderr)

    table = output_of("compare", run.folder, cwd=tmp_path)
    assert run.outcome in ("finished", "pruned") or words.of_one in table
    figure = fedsim.plot(run).figure
    texts = [text.get_text() for text in figure.findobj(lambda artist: hasattr(artist, "get_text"))]
    assert not words.mark or f"{case} ({run.outcome})" in texts
    print_result(run, as_json=False, with_figures=False)


def test_every_reader_tells_the_outcomes_of_a_study(study, tmp_path):
    result, printed = study
    assert re.search(r"converged .*\n(.*\n)*gave up +gave up", printed)
    assert "gave up gave up: the run has not converged" in " ".join(printed.split())

    summary = ", ".join(f"1 {OUTCOMES[case].label}" for case in ("diverged", "gave up", *EDITED))
    summary = f"11 runs: 1 converged, 1 stopped before convergence, {summary}"
    output_of("report", result.folder, "--out", "page.html", cwd=tmp_path)
    assert summary in top_of((tmp_path / "page.html").read_text(encoding="utf-8"))
    assert summary in top_of(Watch(result.folder).data()["html"]["top"])

    table = output_of("compare", result.folder, cwd=tmp_path)
    assert all(
        f"1 of 11 runs {OUTCOMES[case].of_several}" in table for case in ("gave up", *EDITED.keys() - {"pruned"})
    )
    latex = output_of("compare", result.folder, "--format", "latex", "--columns", "gradients", cwd=tmp_path)
    assert re.search(r"gave up & n\.c\.", latex)
    assert output_of("plot", result.folder, "--out", "all.png", cwd=tmp_path) == "all.png\n"
    assert "Give the folder of one of them" in cli("export", result.folder, "model.pt", cwd=tmp_path).stderr
