"""Stored results are converted in one place, while they are read."""

import json
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.formats import VERSIONS, unpack
from support.runs import interrupted_run

import fedsim
from fedsim.algorithms.a2cid2 import GossipSGD
from fedsim.report.page import write
from fedsim.results.folder import RunFolder, write_facts
from fedsim.results.inputs import of_kind
from fedsim.results.migrations import FORMAT, to_1, with_defaults_of
from fedsim.results.saved_scenarios import load_again
from fedsim.topology.rates import build as rates
from fedsim.topology.rates import cache


@pytest.mark.parametrize(("version", "name"), [("0.1.0", "study"), ("0.7.0", "tuned"), ("0.14.0", "tuned")])
def test_a_read_only_folder_opens_and_stays_unchanged(version, name, tmp_path):
    """Permissions do not bind root, so the contents and the times of all files are compared, too."""
    folder = unpack(f"{version}/{name}", tmp_path / name)
    paths = [folder, *folder.rglob("*")]

    def snapshot():
        return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in folder.rglob("*")}

    before = snapshot()
    for path in paths:
        path.chmod(0o555 if path.is_dir() else 0o444)
    try:
        study = fedsim.load(folder)
        assert {run.facts["format"] for run in study.cells} == {study.facts["format"]} == {FORMAT}
        assert len(study.metrics) > len(fedsim.compare(folder)) > 0
        write(folder, tmp_path / "page.html")
        assert snapshot() == before
    finally:
        for path in paths:
            path.chmod(0o755)


def test_only_the_migrations_name_a_release():
    """All other code knows the present format alone. The states of optimisers have their own migration."""
    package = Path(fedsim.__file__).parent
    releases = "|".join(re.escape(version) for version in VERSIONS)
    pattern = re.compile(rf"(?<![\d.])({releases})(?![\d.]*\d)|predates_\d")
    files = {file.relative_to(package).as_posix(): file for file in package.rglob("*.py")}
    naming = {name for name, file in files.items() if pattern.search(file.read_text(encoding="utf-8"))}
    allowed = {"training/stored_states.py", "__init__.py"}  # The latter has the present version.
    assert {name for name in naming if not name.startswith("results/migrations/")} <= allowed


def test_the_hashes_of_files_of_an_earlier_version_still_count(tmp_path):
    """Only those of its objects are unknown."""
    unpack("0.14.0/data", tmp_path / "data")
    run = fedsim.load(unpack("0.14.0/fitted/linear", tmp_path / "linear"))
    name = next(iter(of_kind(run.facts["inputs"], "file", "node_file")))
    fedsim.resume(run.folder, overrides=["schedule.horizon=1000"])
    unpack("0.14.0/fitted/linear", run.folder)
    with (tmp_path / name).open("a") as file:
        file.write("\n")
    with pytest.raises(fedsim.InputError, match=f"{name} changed since"):
        fedsim.resume(run.folder, overrides=["schedule.horizon=1000"])


def with_later_format(file):
    if file.name in ("run.json", "study.json"):
        write_facts(file, json.loads(file.read_text()) | {"format": FORMAT + 1})
    elif file.name == "trials.jsonl":
        trial = RunFolder(fedsim.load(file.parent).runs[0].folder)
        trial.write_run(trial.read_run() | {"format": FORMAT + 1})
    else:
        file.write_text(json.dumps(json.loads(file.read_text()) | {"format": FORMAT + 1}))


@pytest.mark.parametrize(
    ("stored", "file", "use"),
    [
        ("killed", "run.json", fedsim.resume),
        ("interrupted/rounds", "checkpoint/manifest.json", fedsim.resume),
        ("study", "study.json", fedsim.compare),
        ("tuned", "tuning/trials.jsonl", lambda folder: fedsim.load(folder).tuning.runs[0].facts),
        ("fitted/linear", "preparation.json", lambda folder: fedsim.load(folder).coefficients()),
    ],
)
def test_a_later_format_is_refused(stored, file, use, tmp_path):
    """Its entries may have another meaning."""
    folder = unpack(f"0.14.0/{stored}", tmp_path / "stored")
    with_later_format(folder / file)
    with pytest.raises(fedsim.InputError, match="Update fedsim"):
        use(folder)


@pytest.fixture
def changed_default(monkeypatch):
    """Pretend that the key `algorithm.gamma` had the default 0.25 in the format 0."""

    def with_defaults(sections, base):
        return sections | {"algorithm": {"gamma": 0.25} | sections["algorithm"]}

    monkeypatch.setattr(to_1, "with_defaults", with_defaults)


@pytest.mark.usefixtures("changed_default")
def test_a_stored_scenario_keeps_its_defaults_but_a_copy_does_not(tmp_path):
    """This also holds after the run has written its facts again, in the present format."""
    folder = unpack("0.14.0/interrupted/channel", tmp_path / "old")
    file = folder / "scenario.yaml"
    assert fedsim.resume(folder).facts["scenario_format"] == 0
    file.write_text(re.sub(r"\n  gamma: .*", "", file.read_text()))
    assert fedsim.run(file, folder=tmp_path / "again").facts["parameters"]["gamma"] == 0.25
    copy = shutil.copy(file, tmp_path / "scenario.yaml")
    assert fedsim.run(copy, folder=tmp_path / "copy").facts["parameters"]["gamma"] != 0.25


GRAPH = {"kind": "random_geometric", "n": 8, "radius": 0.7, "seed": 3}
COMMON = {"topology": GRAPH, "problem": {"kind": "quadratic", "dim": 3}, "schedule": {"horizon": 8}}
COMMON |= {"record": {"every": 2}, "checkpoint": {"every": 3}}
WITH_SOLVERS = {
    "sdp rates": {"algorithm": {"kind": "dadao"}, "rates": {"kind": "sdp"}},
    "scaled rates": {"algorithm": {"kind": "dadao"}},
    "weights": {"algorithm": {"kind": "nids", "eta": 0.05}, "mixing": {"kind": "sdp"}},
    "matcha": {"algorithm": {"kind": "dgd", "eta": 0.05}, "mixing": {"kind": "matcha"}},
    "mailboxes": {"algorithm": {"kind": "swift", "eta": 0.05}, "mixing": {"kind": "fastest_mixing"}},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_SOLVERS)
def test_a_run_resumes_with_the_results_of_its_solvers(name, tmp_path, monkeypatch):
    """Another processor gives other last digits, which the solvers here imitate."""
    scenario = COMMON | WITH_SOLVERS[name]
    whole = fedsim.run(scenario, folder=tmp_path / "whole")
    interrupted_run(scenario, at=4, folder=tmp_path / "cut")

    theory, load = rates.Rates.theory, cache.load

    def other_digits(*key):
        return {name: array * (1 + 1e-11) if array.dtype.kind == "f" else array for name, array in load(*key).items()}

    monkeypatch.setattr(rates.Rates, "theory", lambda self: theory(self).scaled(1 + 1e-11))
    monkeypatch.setattr(cache, "load", other_digits)
    assert fedsim.resume(tmp_path / "cut").digest == whole.digest
    assert fedsim.run(scenario, folder=tmp_path / "new").digest != whole.digest
    assert fedsim.resume(tmp_path / "cut", overrides=["schedule.horizon=10"]).status == "finished"


def as_of_format_0(sections):
    return load_again({"source": COMMON | sections, "scenario_format": 0}).runs[0]


def test_a_stored_table_keeps_its_columns_and_its_penalised_intercept(tmp_path):
    """A term of its least squares covers all coefficients."""
    (tmp_path / "table.csv").write_text("a,y\n1,2.5\n2,3.5\n")
    data = {"kind": "csv", "file": str(tmp_path / "table.csv"), "label": "y"}
    ridge = as_of_format_0({"problem": {"kind": "ridge", "l2": 1, "data": data}, "algorithm": {"kind": "nids"}})
    keys = ridge.components["problem"]
    assert (keys.data.normalise, keys.data.bias, keys.penalise_bias, keys.weights) == ("none", False, True, "uniform")
    lasso = {"kind": "least_squares", "data": data | {"bias": True}, "composite": {"kind": "l1", "weight": 1}}
    assert as_of_format_0({"problem": lasso, "algorithm": {"kind": "nids"}}).problem["composite"]["parameters"] == ["*"]


@dataclass(frozen=True)
class Subclass(GossipSGD):
    pass


@pytest.mark.parametrize(
    ("method", "expected"),
    [({"kind": "a2cid2", "step": 1}, False), (Subclass(1), False), (GossipSGD(1, equalise_speeds=True), True)],
)
def test_stored_gossip_only_equalises_speeds_if_it_was_told_to(method, expected):
    """This holds for a section, and for an object that a script passes again."""
    run = as_of_format_0({"algorithm": method})
    assert (run.provided.algorithm or run.components["algorithm"]).equalise_speeds is expected


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.14.0", "0.15.0"])
def test_a_stored_scenario_of_dadao_keeps_its_start_and_its_nu(version, tmp_path):
    """This also holds for a new run from its file, which restores no parameters."""
    stored = fedsim.load(unpack(f"{version}/interrupted/events", tmp_path / "events"))
    again = fedsim.run(stored.folder / "scenario.yaml", folder=tmp_path / "again")
    for name in "init", "nu":
        assert again.facts["parameters"][name] == stored.facts["parameters"][name]


@pytest.mark.parametrize(
    ("start", "init"),
    [(None, "theorem4"), ([1.0, 2.0], "theorem4"), ([[1.0], [2.0]], "auto"), ({"kind": "normal"}, "auto")],
)
def test_a_stored_dadao_only_gets_theorem4_with_a_common_start(start, init, tmp_path):
    sections = {"problem": {"kind": "quadratic"}, "algorithm": {"kind": "dadao", "init": "auto"}, "start": start}
    assert with_defaults_of(1, sections, tmp_path)["algorithm"] == {"kind": "dadao", "init": init, "nu": "theorem4"}


@pytest.mark.parametrize(("kind", "weights"), [("fedavg", "samples"), ("dproxsgt", "uniform")])
def test_a_later_default_of_a_class_does_not_change_a_stored_scenario(kind, weights, tmp_path, monkeypatch):
    """Today's classes get other defaults. A custom subclass keeps what it has inherited, too."""
    from fedsim.components.registry import find

    for name, key, value in (kind, "weighs_samples", weights != "samples"), ("dadao", "nu", 1), ("fzoos", "preset", ""):
        monkeypatch.setattr(find("algorithm", name, tmp_path), key, value)
    parent = find("algorithm", kind, tmp_path)
    text = f"from {parent.__module__} import {parent.__name__}\nclass Mine({parent.__name__}): pass\n"
    (tmp_path / "mine.py").write_text(text)
    table = {"problem": {"kind": "logistic", "data": {"kind": "csv", "file": "t.csv"}}, "privacy": {"epsilon": 1}}

    def migrated(method):
        return with_defaults_of(1, table | {"algorithm": {"kind": method}}, tmp_path)

    assert [migrated(method)["problem_defaults"]["weights"] for method in (kind, "mine.py:Mine")] == [weights] * 2
    assert (migrated("dadao")["algorithm"]["nu"], migrated("fzoos")["algorithm"]["preset"]) == ("theorem4", "default")
