"""A run protects the user's data by default, refuses what would void its guarantee, and shares only what it covers."""

import json
import re
import stat
import sys
from dataclasses import fields
from pathlib import Path
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.launching import cli
from support.runs import prepared_run

import fedsim
from fedsim.components import registry
from fedsim.data.files import Arrays
from fedsim.data.partition import Iid
from fedsim.privacy.statement import statement
from fedsim.report.page import write
from fedsim.results.folder import RunFolder
from fedsim.scenario.load import load_study

N = 48
RANGES = {"age": [0, 100], "ward": ["east", "west", "north"]}
DATA = {"kind": "csv", "file": "t.csv", "label": "ill", "drop": ["site"], "ranges": RANGES}
RUN = {
    "topology": {"kind": "server", "n": 3},
    "problem": {"kind": "logistic", "data": DATA},
    "algorithm": {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1.0},
    "privacy": {"epsilon": 1, "delta": 1e-5},
    "schedule": {"horizon": 3},
}
AUTOMATIC = {"kind": "diff2_gd", "eta": "auto", "restart_period": 2, "clip_grad": 1.0, "clip_diff": 1.0}
SIMULATED = RUN["privacy"] | {"secure_noise": False}
X, Y = np.random.default_rng(0).random((N, 2)), np.arange(N) % 2


def patients(**cells):
    """Return a table whose row 5 has these cells."""
    rng = np.random.default_rng(0)
    columns = {"age": rng.uniform(20, 80, N), "ward": rng.choice(["east", "west"], N), "ill": rng.integers(2, size=N)}
    table = pd.DataFrame(columns | {"site": np.arange(N) % 3}).astype(object)
    for name, cell in cells.items():
        table.loc[5, name] = cell
    return table


@pytest.fixture(autouse=True)
def in_folder_with_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    patients().to_csv("t.csv", index=False)


def on(data=None, kind="logistic", **keys):
    return RUN | {"problem": {"kind": kind, "data": DATA | (data or {}), **keys}}


def refusal(scenario):
    """Return the error of a run that starts as a simulation, and that the error names as a way out."""
    with pytest.raises(fedsim.InputError, match=r"set privacy\.secure_noise: false") as caught:
        fedsim.run(scenario, folder="refused")
    assert not Path("refused/ledger.jsonl").exists()
    prepared_run(scenario | {"privacy": scenario["privacy"] | {"secure_noise": False}}).runner()
    return caught.value


# The default


@pytest.mark.parametrize(
    ("problem", "protects"),
    [
        (RUN["problem"], True),
        ({"kind": "logistic", "data": (X, Y)}, True),
        (fedsim.Network(torch.nn.Linear(2, 2), (X, Y)), True),
        ({"kind": "quadratic", "centres": [[0], [1], [2]]}, True),
        ({"kind": "logistic", "data": {"kind": "own.py:Own"}}, True),
        ({"kind": "logistic", "data": "breast_cancer"}, False),
        ({"kind": "logistic", "data": "synthetic_classification"}, False),
        ({"kind": "shared_curvature"}, False),
        ({"kind": "test_function", "function": "rosenbrock", "dim": 2}, False),
    ],
)
def test_the_default_follows_from_the_data(problem, protects):
    Path("own.py").write_text("from fedsim.data.known import Iris\n\n\nclass Own(Iris):\n    pass\n")
    (run,) = load_study(RUN | {"problem": problem}).runs
    assert run.privacy["secure_noise"] is protects


def test_only_a_simulation_is_repeatable_and_it_claims_no_guarantee():
    first, second = (fedsim.run(RUN) for _ in range(2))
    assert not np.allclose(first.model(), second.model())
    assert statement(first.facts)[0] == "(1, 1e-05)-DP, if one record is replaced by another one"
    assert {json.loads(line).get("key") for line in (first.folder / "ledger.jsonl").read_text().splitlines()[1:]} == {
        "system"
    }
    first, second = (fedsim.run(RUN, privacy=SIMULATED) for _ in range(2))
    assert first.digest == second.digest
    assert "simulation that protects nobody" in statement(first.facts)[0]
    assert "(1, 1e-05)-DP" in statement(first.facts)[1]


# Every key that reads records declares here whether a guarantee covers it.

COVERED_KEYS = {
    "normalise": ["none", "rows"],
    "bias": [False, True],
    "held_out": [0.0, 0.25],
    "validation": [None, 0.25],
    "held_out_seed": [0, 1],
    "constant": ["refuse", "keep"],
    "missing": ["refuse", "mean", "mark"],  # The ranges leave no cell for the mean.
    "missing_values": [None, [-999, "unknown"]],
    "gap_fill": ["auto", "middle"],
    "task": ["auto", "classification"],
    "header": [None, True],
    "gap_features": [False, "auto"],
    "categorical": [None, ["ward"]],
    "test_file": [None, "other.csv"],
    "validation_file": [None, "other.csv"],
    "ranges": [RANGES, RANGES | {"ill": [1, 0]}],
}
UNCOVERED_KEYS = {  # the keys, the cells of one row, and the step in the error
    "normalise": ({"normalise": "columns"}, {}, "data.normalise: columns"),
    "target": ({"target": "max", "task": "regression"}, {}, "data.target: max"),
    "constant": ({"constant": "drop"}, {}, "data.constant: drop"),
    "drop_redundant": ({"drop_redundant": True}, {}, "data.drop_redundant"),
    "missing": ({"missing": "mean", "ranges": {"ward": RANGES["ward"]}}, {"age": None}, "missing: mean"),
    "ranges": ({"ranges": {"age": [0, 100]}}, {}, "the categories of 'ward'"),
    "categorical": ({"categorical": ["site"], "drop": []}, {}, "the categories of 'site'"),
    "keep_classes": ({"keep_classes": [0, 1]}, {}, "the rows that data.keep_classes removes"),
    "held_out": ({"missing": "drop", "held_out": 0.25}, {"age": None}, "the rows that missing: drop removes"),
    "validation": ({"missing": "drop", "validation": 0.25}, {"ill": None}, "the rows that missing: drop removes"),
}
# These only say where the cells of each record are, or have their own tests below.
OTHER_KEYS = {
    "file",
    "label",
    "drop",
    "features",
    "test",
    "inputs",
    "shape",
    "given",
    "dim",
    "sequence",
    "allow",
    "folder",
}
COVERED_PARTITIONS = {
    "iid": {},
    "round_robin": {},
    "dirichlet_sizes": {"alpha": 5, "min_size": 4},
    "column": {"column": "site"},
    "listed": {"records": [list(range(node, N, 3)) for node in range(3)]},
}
UNCOVERED_PARTITIONS = {
    "sorted": {},
    "shards": {},
    "dirichlet": {"alpha": 1},
    "dirichlet_labels": {"alpha": 1},
    "fixed_labels": {"labels": 1},
}
PARTITION_KEYS = {"seed": [None, 3], "held_out": [0.0, 0.2], "validation": [0.0, 0.2], "noise": [0.0, 0.5]}


def test_every_key_of_own_data_and_every_partition_declares_whether_it_is_covered():
    """No private method supports `unseen`, and `node` is a column of sites."""
    sources = [registry.find("data", kind, Path()) for kind in registry.kinds("data")]
    keys = {member.name for source in (*sources, Arrays) if not source._is_public for member in fields(source)}
    assert keys == {*COVERED_KEYS, *UNCOVERED_KEYS, *OTHER_KEYS}
    assert {*registry.kinds("partition")} == {*COVERED_PARTITIONS, *UNCOVERED_PARTITIONS, "node"}
    assert {member.name for member in fields(Iid)} == {*PARTITION_KEYS, "unseen"}


@pytest.mark.parametrize("key", UNCOVERED_KEYS)
def test_an_uncovered_key_of_the_data_is_refused(key):
    keys, cells, step = UNCOVERED_KEYS[key]
    patients(**cells).to_csv("t.csv", index=False)
    assert step in str(refusal(on(keys, "least_squares" if key == "target" else "logistic")))


class Custom(Iid):
    pass


@pytest.mark.parametrize(
    "partition",
    [
        *({"kind": kind, **keys} for kind, keys in UNCOVERED_PARTITIONS.items()),
        {"kind": "column", "column": "age"},
        {"kind": "column", "column": "ill"},
        {"kind": "column", "column": "site"},  # It has three values for two nodes.
        Custom(),
    ],
)
def test_a_partition_that_reads_records_is_refused(partition):
    error = refusal(on(partition=partition) | {"topology": {"kind": "server", "n": 2}})
    assert error.advice["problem.partition.kind"] == "iid"


@pytest.mark.parametrize("ending", ["csv", "npz"])
def test_sites_may_not_drop_rows(ending):
    """Their sizes are public, and would show whether one cell is empty."""
    for node in range(3):
        features = np.where((np.arange(N) == N - 1)[:, None] & (node == 1), np.nan, X)
        pd.DataFrame(features, columns=["a", "b"]).assign(y=Y).to_csv(f"{node}.csv", index=False)
        np.savez(f"{node}.npz", X=features, y=Y)
    problem = {
        "kind": "logistic",
        "data": {"kind": ending, "file": f"{{node}}.{ending}", "label": "y", "missing": "drop", "normalise": "none"},
    }
    assert "the rows that missing: drop removes" in str(refusal(RUN | {"problem": problem}))


@pytest.mark.parametrize(("first", "keys", "step"), [(1, {}, "the largest index"), (0, {"dim": 2}, "the index 0")])
def test_no_record_decides_the_indices_of_a_libsvm_file(first, keys, step):
    Path("t.svm").write_text("".join(f"{y} {first}:{a} {first + 1}:{b}\n" for (a, b), y in zip(X, Y, strict=True)))
    assert step in str(
        refusal(RUN | {"problem": {"kind": "logistic", "data": {"kind": "libsvm", "file": "t.svm", **keys}}})
    )


def test_a_vocabulary_is_refused():
    Path("t.txt").write_text("the quick brown fox " * 20)
    problem = {"kind": "module", "model": "transformer", "data": {"kind": "text", "file": "t.txt", "sequence": 4}}
    by_users = {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0}
    scenario = RUN | {"problem": problem, "algorithm": by_users, "privacy": RUN["privacy"] | {"unit": "user"}}
    assert "the vocabulary" in str(refusal(scenario))


@pytest.mark.parametrize(
    ("sections", "step"),
    [
        ({"stop": {"loss": 0.1}}, "stop.loss"),
        ({"keep": {"best": "loss"}}, "keep.best"),
        ({"adversary": {"nodes": [0], "kind": "sign_flip"}}, "adversary"),
        ({"algorithm": AUTOMATIC}, "needs L, which would follow from the protected records"),
        (
            {"algorithm": RUN["algorithm"] | {"kind": "dp_sgd", "batch_rate": 0.5}, "stop": {"samples": 50}},
            "stop.samples",
        ),
        (
            {
                "problem": {"kind": "consensus", "values": [[0], [1], [2]]},
                "start": {"kind": "problem"},
                "algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0},
                "privacy": RUN["privacy"] | {"unit": "user"},
            },
            "start.kind: problem",
        ),
    ],
)
def test_constants_starts_and_decisions_from_the_records_are_refused(sections, step):
    assert step in str(refusal(RUN | sections))


def test_public_constants_costs_and_built_in_data_are_allowed():
    result = fedsim.run(on(L=4), algorithm=AUTOMATIC, stop={"round": 2, "epsilon": 1})
    assert result.facts["parameters"]["eta"] == 0.25
    problem = {"kind": "multinomial", "data": {"kind": "iris", "normalise": "columns"}, "partition": "sorted"}
    secure = RUN["privacy"] | {"secure_noise": True}
    result = fedsim.run(RUN, problem=problem, algorithm=AUTOMATIC, privacy=secure, keep={"best": "loss"})
    assert statement(result.facts)[0].startswith("(1, 1e-05)-DP")


@pytest.mark.parametrize("variants", [{}, {"variants": {"private": {}, "plain": {"privacy": None}}}])
def test_one_command_turns_a_raw_table_into_a_protected_model(variants):
    """The user only fills in its ranges."""
    patients(age=None).replace({"ill": {0: "no", 1: "yes"}}).to_csv("t.csv", index=False)
    raw = {"ranges": None, "normalise": "columns", "missing": "drop", "constant": "drop"}
    scenario = on(raw, partition={"kind": "dirichlet", "alpha": 1}) | variants
    with pytest.raises(fedsim.InputError) as caught:
        fedsim.run(scenario)
    assert caught.value.advice["problem.data.ranges"] == {"age": [], "ward": [], "ill": []}
    overrides = {**caught.value.advice, "problem.data.ranges": RANGES | {"ill": ["no", "yes"]}}
    assert fedsim.run(scenario, overrides=overrides).runs[0].facts["non_private"]["steps"] == []


@pytest.mark.parametrize(
    "study",
    [
        {"sweep": {"algorithm.eta": [0.1, 1]}, "select": {"metric": "loss"}},
        {"baselines": [], "select": {"metric": "loss"}},
    ],
)
def test_a_selection_is_refused_before_any_run(study):
    with pytest.raises(fedsim.InputError, match=r"(?s)Cause: select, .* set privacy\.secure_noise: false"):
        fedsim.run(RUN | study | {"algorithm": {"kind": "dp_gd", "clip_grad": 1.0}}, folder="out")
    assert not list(Path().rglob("ledger.jsonl"))


def test_add_remove_is_refused_in_favour_of_zero_out():
    scenario = RUN | {"privacy": RUN["privacy"] | {"relation": "add_remove"}}
    assert refusal(scenario).advice == {"privacy.relation": "zero_out"}


# Classes


@pytest.mark.parametrize("classes", [(0, 1), (-1, 1), (False, True), (0.0, 1.0)])
def test_usual_binary_labels_need_no_list(classes):
    patients().assign(ill=[classes[y] for y in Y]).to_csv("t.csv", index=False)
    prepared_run(RUN).runner()
    prepared_run(RUN | {"problem": {"kind": "logistic", "data": (X, np.array(classes)[Y])}}).runner()


@pytest.mark.parametrize("classes", [["well", "ill", "rare"], [0, 1, 2], [7, 3, 5]])
def test_listed_classes_decide_the_outputs_in_their_order(classes):
    """A class without a record has an output, too, and one that is not listed is a gap, or in a simulation an error."""
    table = patients().assign(ill=[classes[y] for y in Y], age=10 + 80 * Y)
    table.to_csv("t.csv", index=False)
    listed = on({"ranges": RANGES | {"ill": classes}}, "multinomial")
    result = fedsim.run(listed, privacy={"epsilon": 1000, "delta": 1e-5})
    assert (result.classes, len(result.model())) == ([*map(str, classes)], 3 * 5)
    assert result.predict(table).tolist() == table.ill.tolist()

    table.loc[5, "ill"] = classes[2]
    table.to_csv("t.csv", index=False)
    assert refusal(on(kind="multinomial")).advice["problem.data.ranges"]["ill"] == []
    shorter = on({"ranges": RANGES | {"ill": classes[:2]}}, "multinomial")
    assert np.flatnonzero(~prepared_run(shorter).problem.data.is_labelled).tolist() == [5]
    with pytest.raises(fedsim.InputError, match=f"the label 'ill' also has '{classes[2]}'"):
        fedsim.run(shorter, privacy=SIMULATED)


@pytest.mark.parametrize("as_frame", [False, True])
def test_whole_labels_may_index_the_outputs_of_an_own_network(as_frame):
    """Its export does not show which of them occur. A model whose size follows from the labels is refused."""

    def network(model, labels):
        frame = pd.DataFrame(X, columns=["a", "b"]).assign(y=labels)
        return RUN | {
            "problem": fedsim.Network(model, frame, label="y") if as_frame else fedsim.Network(model, (X, labels))
        }

    def exported(labels):
        folder = fedsim.run(network(torch.nn.Linear(2, 6), labels)).folder
        assert cli("export", folder, "m.pt", cwd=Path()).returncode == 0
        return {file.name: file.read_text() for file in Path().glob("m.pt.*.json")}

    assert exported(np.arange(N) % 3) == exported(np.arange(N) % 2 * 4)
    for model, labels in (("mlp", np.arange(N) % 3), (torch.nn.Linear(2, 2), np.array(["a", "b"])[Y])):
        assert "the classes of the label" in str(refusal(network(model, labels)))


# One record


def releases(scenario):
    """Return the values that the first round releases, without their noise."""
    runner = prepared_run(scenario).runner()
    guard, seen = runner.feature("guard"), []
    guard.noise.common_normal = lambda purpose, step, count: np.zeros((1, count))
    guard.noise.normal = lambda purpose, step, count, nodes: np.zeros((len(nodes), count))
    guard.audit_callbacks.append(lambda request, rows: seen.append(rows.copy()))
    runner.start()
    runner.advance(1)
    return seen[0]


def one_of_each(choices):
    return st.fixed_dictionaries({key: st.sampled_from(values) for key, values in choices.items()})


@pytest.mark.slow
@settings(max_examples=60, derandomize=True, deadline=None, database=None)
@given(
    keys=one_of_each(COVERED_KEYS),
    uncovered=st.sampled_from([{}] * 12 + [keys for keys, *_ in UNCOVERED_KEYS.values() if "target" not in keys]),
    kind=st.sampled_from([*COVERED_PARTITIONS] * 3 + [*UNCOVERED_PARTITIONS]),
    partition=one_of_each(PARTITION_KEYS),
    trust=st.sampled_from(["central", "local"]),
    weights=st.sampled_from(["uniform", "samples"]),
    cells=one_of_each({"age": [-1e6, 0, 1e6, None], "ward": ["north", "isolation", None], "ill": [0, 1]}),
)
def test_one_record_moves_no_release_by_more_than_its_sensitivity(
    keys, uncovered, kind, partition, trust, weights, cells
):
    """Under random keys, a run is either refused, or only the term of the changed record differs."""
    keys = {key: value for key, value in (keys | uncovered).items() if value is not None}
    for key, file in (("held_out", "test_file"), ("validation", "validation_file")):
        if keys.get(key):
            keys.pop(file, None)
    partition = {"kind": kind, **partition, **(COVERED_PARTITIONS | UNCOVERED_PARTITIONS)[kind]}
    scenario = on(keys, partition=partition, weights=weights) | {"privacy": RUN["privacy"] | {"trust": trust}}
    scenario |= {"algorithm": RUN["algorithm"] | {"clip_grad": 0.1}}
    patients().to_csv("other.csv", index=False)
    seen = []
    for table in (patients(), patients(**cells)):
        table.to_csv("t.csv", index=False)
        try:
            seen.append(releases(scenario))
        except fedsim.InputError:
            assert uncovered or kind in UNCOVERED_PARTITIONS
            return
    first, second = seen
    sizes = prepared_run(scenario).problem.records
    shares = sizes / sizes.sum() if weights == "samples" else np.full(3, 1 / 3)
    sensitivities = 2 * 0.1 * (1 / sizes if trust == "local" else (shares / sizes).max())
    assert (np.linalg.norm(first - second, axis=1) / sensitivities).sum() <= 1 + 1e-9


# What is meant for others


def text_of(page):
    return re.sub(r"<(script|style).*?</\1>|<[^>]*>", " ", page.read_text(encoding="utf-8"), flags=re.DOTALL)


@pytest.mark.skipif(sys.platform == "win32", reason="folders have no such modes")
@pytest.mark.parametrize("study", [{}, {"seeds": 2}, {"sweep": {"algorithm.eta": [0.1, 1]}}])
def test_the_folder_is_only_for_its_owner(study):
    for name, privacy, mode in (("protects", RUN["privacy"], 0o700), ("simulates", SIMULATED, 0o755)):
        Path(name).mkdir()
        Path(name).chmod(0o755)
        result = fedsim.run(RUN | study, privacy=privacy, folder=name)
        assert stat.S_IMODE(Path(name).stat().st_mode) == mode
        assert result.runs[0].has("loss")
        assert "the choice of hyper-parameters" in " ".join(statement(result.facts))


@pytest.mark.parametrize("study", [{}, {"variants": {"private": {}, "plain": {"privacy": None}}}])
def test_neighbouring_tables_have_equal_pages_and_exports_apart_from_the_model(study):
    """This holds although their secret samples, their seeds and their spellings of numbers differ."""
    sampling = {"kind": "dp_sgd", "eta": 0.5, "clip_grad": 1.0, "batch_rate": 0.5}
    shared = []
    for seed, cells in enumerate([{"ill": 0}, {"ill": "1.0", "age": 1e4, "ward": "isolation"}]):
        patients(**cells).to_csv("t.csv", index=False)
        result = fedsim.run(on({"held_out_seed": seed}) | study, algorithm=sampling, seed=seed, name="a")
        page = write(result.folder).read_text(encoding="utf-8")
        assert cli("export", result.runs[0].folder, "m.pt", cwd=Path()).returncode == 0
        without_model = re.sub(r"<tr><th scope=\"row\">(coefficient of |intercept).*", "", page)
        shared.append([without_model, *(file.read_text() for file in sorted(Path().glob("m.pt.*.json")))])
    assert shared[0] == shared[1]
    for text in (
        "1e-05)-DP",
        "coefficient of ward=north",
        "differential privacy",
        "2.719 times as likely",
        "gradients",
        "algorithm.clip_grad",
    ):
        assert text in page
    exported = json.loads(Path("m.pt.privacy.json").read_text())
    assert (exported["settings"]["algorithm"], exported["costs"]["gradients"]) == (sampling, 9)
    assert exported["privacy"]["epsilon"] == pytest.approx(1, rel=0.01)


@pytest.mark.slow
def test_the_page_says_that_a_run_has_failed_but_not_its_metrics():
    with pytest.raises(fedsim.Diverged) as caught:
        fedsim.run(RUN, algorithm=RUN["algorithm"] | {"eta": 1e308})
    text = text_of(write(caught.value.result.folder))
    assert "The run diverged, so its model is left out." in text
    assert caught.value.result.facts["error"][:30] not in text


@pytest.mark.slow
def test_the_page_names_the_class_of_its_coefficients():
    patients().replace({"ill": {0: "no", 1: "yes"}}).to_csv("t.csv", index=False)
    for classes in ["no", "yes"], ["yes", "no"]:
        result = fedsim.run(on({"ranges": RANGES | {"ill": classes}}))
        assert f"the log-odds that ill is {classes[1]}" in text_of(write(result.folder))
    for keys in {"kind": "multinomial"}, {"kind": "module", "model": "softmax"}:
        softmax = fedsim.run(on({"ranges": RANGES | {"ill": ["no", "yes", "maybe"]}}, **keys))
        assert "coefficient of age, for maybe" in text_of(write(softmax.folder))
        slopes = softmax.coefficients()
        scores = 50 * slopes.loc["age"] + slopes.loc["ward=west"] + slopes.loc["intercept"]
        expected = softmax.predict_proba(pd.DataFrame({"age": [50], "ward": ["west"]}))
        np.testing.assert_allclose(np.exp(scores) / np.exp(scores).sum(), np.asarray(expected)[0], rtol=1e-5)


@pytest.mark.slow
def test_the_page_of_a_study_begins_with_its_unprotected_variant():
    result = fedsim.run(RUN | {"variants": {"private": {}, "plain": {"privacy": None}}})
    page = write(result.folder).read_text(encoding="utf-8")
    assert "<h1>no guarantee for the whole study, because 1 run is not private" in page
    assert "any result of the private runs" in page


def test_the_page_shows_no_inline_data():
    by_users = {"algorithm": {"kind": "dp_fedavg", "eta": 0.1, "clip_model": 1.0}}
    by_users["privacy"] = RUN["privacy"] | {"unit": "user"}
    result = fedsim.run(RUN | by_users, problem={"kind": "consensus", "values": [[0], [1], [98765]]})
    assert "98765" not in text_of(write(result.folder))


@pytest.mark.slow
def test_metrics_and_the_partition_are_only_shown_on_request():
    Path("s.yaml").write_text(json.dumps(RUN))
    assert cli("run", "s.yaml", "--folder", "out", cwd=Path()).returncode == 0
    assert not list(Path("out/plots").glob("partition*"))
    shared = write("out").read_bytes()
    assert cli("report", "out", "--metrics", cwd=Path()).returncode == 0
    assert "may be shared" in cli("report", "out", "--metrics", "--out", "out/report.html", cwd=Path()).stderr
    assert Path("out/report.html").read_bytes() == shared
    text = text_of(Path("out/report-not-private.html"))
    assert text.split(maxsplit=1)[1].startswith("This page is not private")
    assert "Final" in text
    assert "send these" not in text


# Stored runs


def test_a_stored_run_continues_but_claims_no_guarantee_that_a_step_has_voided():
    """Its facts had a text on the noise."""

    def interrupt(_name, now, *_):
        if now == 2:
            raise InterruptedError

    with mock.patch("fedsim.runtime.protection.refuse_uncovered_steps"), pytest.raises(InterruptedError):
        fedsim.run(on(partition="sorted"), checkpoint={"every": 1}, folder="out", progress=interrupt)
    facts = RunFolder(Path("out")).read_run()
    for owner, key in (
        (facts, "format"),
        (facts, "protects"),
        (facts["non_private"], "steps"),
        (facts["privacy"], "secure_noise"),
    ):
        del owner[key]
    facts["privacy"]["noise"] = "from the operating system's entropy"
    Path("out/run.json").write_text(json.dumps(facts))
    for result in (fedsim.load, fedsim.resume):
        facts = result("out").facts
        assert (facts["protects"], statement(facts)[0]) == (True, "no guarantee, because of partition: sorted")
