"""One file or data set for each node, in one process. `tests/distributed/test_node_data.py` has the jobs."""

import json
import shutil
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import log_loss, roc_auc_score
from support.launching import cli
from support.node_cases import DAYS, METHODS, NPZ, PRIVATE, RING, SGT, TABLE, N, arrays, frame, on, run, write
from support.runs import prepared_run

import fedsim
from fedsim.errors import InputError
from fedsim.problems.build import build


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    write(folder)
    return folder


@pytest.fixture(autouse=True)
def _among_the_files(files, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(files, tmp_path / "sites"))


def problem_of(*arguments, n=N, **keys):
    return build(on(*arguments, **keys)["problem"], n, 0, Path.cwd())


def by_pandas(table, training=None):
    """Return the features of `TABLE`, filled and scaled by the training records."""
    training = table if training is None else training

    def encoded(records):
        wards = [records.ward == ward for ward in ("east", "north", "west")]
        return np.column_stack([records.age, records.dose.fillna(training.dose.mean()), *wards, records.days])

    scaled = (encoded(table) - encoded(training).mean(axis=0)) / encoded(training).std(axis=0)
    return np.column_stack([scaled, np.ones(len(table))])


def by_sklearn(X, y):
    model = LogisticRegression(fit_intercept=False, solver="newton-cg", tol=1e-12)
    # The weights stand for the penalty, whose argument differs between versions of scikit-learn.
    return model.fit(X, y, sample_weight=np.full(len(y), 1 / (0.1 * len(y)))).coef_.ravel()


JOINED = pd.concat(map(frame, range(N)))


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_the_tables_are_prepared_like_the_joined_one(kind):
    """Columns go by name, and one site may lack a class or a category, or have a constant or an empty column."""
    problem = problem_of(data=TABLE | {"kind": kind, "file": f"{{node}}.{kind}"}, weights="samples")
    np.testing.assert_allclose(problem.features, by_pandas(JOINED), atol=1e-13)
    np.testing.assert_allclose(problem.optimum(), by_sklearn(by_pandas(JOINED), JOINED.y), atol=1e-8)
    assert problem.facts()["partition"]["counts"][-1] == [4, 45, 0, 45]
    assert problem.data.statistics == ("the categories of 'ward'", "missing: mean", "data.normalise: columns")


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_the_methods_reach_the_model_of_scikit_learn(name):
    """This needs `weights: samples`, the same penalty, and neither noise nor clipping."""
    result = run(
        on(weights="samples", penalise_bias=True) | METHODS[name], schedule={"horizon": 800}, record={"every": 800}
    )
    np.testing.assert_allclose(result.model(), by_sklearn(by_pandas(JOINED), JOINED.y), rtol=0, atol=1e-6)


def test_other_optima_equal_those_of_scikit_learn():
    """Least squares uses the nodes' triangular factors, and softmax regression sums of Hessian products."""
    squares = problem_of("least_squares", DAYS | {"drop": ["ward", "y"]}, weights="samples")
    fit = LinearRegression(fit_intercept=False).fit(by_pandas(JOINED)[:, [0, 1, -1]], JOINED.days / JOINED.days.max())
    np.testing.assert_allclose(squares.optimum(), fit.coef_, atol=1e-12)
    X, y = map(np.concatenate, zip(*map(arrays, range(N)), strict=True))
    np.testing.assert_allclose(problem_of("multinomial", NPZ, weights="samples").optimum(), by_sklearn(X, y), atol=1e-8)


def test_libsvm_files_share_their_numbering():
    """One index 0 makes all files start at 0, and the widest one gives the dimension."""
    Path("a0").write_text("1 1:2 3:4\n")
    Path("a1").write_text("-1 0:5\n-1 1:6\n")
    problem = problem_of(data={"kind": "libsvm", "file": "a{node}"}, n=2)
    assert problem.features.tolist() == [[0, 2, 0, 4], [5, 0, 0, 0], [0, 6, 0, 0]]
    assert problem.labels.tolist() == [1, -1, -1]


@pytest.mark.parametrize(
    ("codes", "categories", "places"),
    [
        (["10 9", "9.0 2.0"], ["2", "9", "10"], [2, 1, 1, 0]),
        (["1.1 01", "1.10 A"], ["01", "1.1", "1.10", "A"], [1, 0, 2, 3]),
    ],
)
def test_codes_are_matched_between_sites(codes, categories, places):
    """Whole numbers may be written as floats, but different codes never merge."""
    for node, cells in enumerate(codes):
        Path(f"{node}.csv").write_text("c,y\n{},yes\n{},no\n".format(*cells.split()))
    data = problem_of(data={"kind": "csv", "file": "{node}.csv", "label": "y", "categorical": ["c"]}, n=2).data
    assert data.feature_names == tuple(f"c={name}" for name in categories)
    np.testing.assert_array_equal(data.features, np.eye(len(categories))[places])


def test_public_ranges_use_no_statistic():
    """They fill, clip and encode the records of every node."""
    ranges = {"*": [0, 8], "ward": ["west", "south"]}
    data = problem_of(
        data={"kind": "csv", "file": "{node}.csv", "label": "y", "ranges": ranges, "gap_fill": "middle"}
    ).data
    np.testing.assert_allclose(data.features[:, 1], (JOINED.dose.fillna(4) / 4 - 1).clip(-1, 1))
    assert data.features[:, 2:4].sum(axis=0).tolist() == [(JOINED.ward == "west").sum(), 0]
    assert data.statistics == ()


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"test_file": "test{node}.csv"}, {"held_out": 0.3}])
def test_held_out_records_of_nodes_are_scored_together(keys):
    """They do not affect the scaling, and the result has their rows in each file, which may have removed ones."""
    tables = [frame(node).assign(y=lambda table: table.y.mask(table.index == 1)) for node in range(N)]
    for node, table in enumerate(tables):
        table.to_csv(f"{node}.csv", index=False)
    result = run(on(data=TABLE | keys), record={"metrics": ["test_loss", "test_accuracy", "test_auc"]})
    tests = [frame(node, seed=1) for node in range(N)]
    if "held_out" in keys:
        tests = [table.iloc[result.held_out(node)] for node, table in enumerate(tables)]
        tables = [table.drop(test.index) for table, test in zip(tables, tests, strict=True)]
    logits = by_pandas(pd.concat(tests), pd.concat(tables).dropna(subset="y")) @ np.asarray(result.model())
    y = pd.concat(tests).y == "well"
    expected = log_loss(y, 1 / (1 + np.exp(-logits))), np.mean((logits > 0) == y), roc_auc_score(y, logits)
    np.testing.assert_allclose(result.metrics[["test_loss", "test_accuracy", "test_auc"]].iloc[-1], expected)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["{node}/a.csv", "s*/a.csv", ["s10/a.csv", "s9/a.csv", "s1/a.csv"]])
def test_each_file_is_on_the_node_of_its_name(file):
    """A pattern has the natural order."""
    for node, name in enumerate(("s1", "s9", "s10")):
        Path(name).mkdir()
        shutil.copy(f"{node}.csv", f"{name}/a.csv")
    facts = run(on(data=TABLE | {"file": file}), topology=nx.path_graph(["s9", "s10", "s1"])).facts
    sizes = [row[1] for row in facts["problem"]["partition"]["counts"]]
    assert dict(zip(facts["topology"]["nodes"], sizes, strict=True)) == {"s1": 21, "s9": 27, "s10": 33}
    assert "*" not in file or sizes == [21, 27, 33]


def test_an_existing_file_keeps_its_meaning():
    """Its name may look like a pattern."""
    shutil.copy("0.csv", "{node}.csv")
    assert problem_of().records.sum() == 21


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (None, "there is no file"),
        ("", "no records"),
        ("age,dose,ward,days,y\n", "no records"),
        ("age,dose,ward,days,y\n1,2,east,3,ill\n1,2,east,3,ill,7,8\n", ""),
        ("age,ward,days,y\n1,east,3,ill\n", "lacks 'dose'"),
        ("age,dose,ward,days,y\nold,2,east,3,ill\n", r"'age' has text, but that of node 1 \(1.csv\) has numbers"),
    ],
)
def test_a_bad_file_is_named_with_its_node_and_host(content, words):
    """This also holds for the first file, with which the others are compared."""
    Path("0.csv").unlink()
    if content is not None:
        Path("0.csv").write_text(content)
    with pytest.raises(InputError, match=rf"^data.file: node 0 \(0.csv\) on host \S+: .*{words}"):
        problem_of()


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"data": TABLE | {"file": "test*.csv"}}, "got 6 files .* for 5 nodes"),
        ({"data": TABLE | {"file": ["0.csv"] * N}}, "listed twice"),
        ({"data": TABLE | {"file": "0.csv", "test_file": "test{node}.csv"}}, "needs one training file for each node"),
        ({"data": TABLE | {"file": ["4.csv", "test4.csv"], "drop": ["dose"]}, "n": 2}, "all 90 records belong to"),
        ({"data": TABLE | {"test_file": "test*.csv"}}, "Only data.file takes a pattern"),
        ({"partition": {"kind": "iid"}}, "Use kind: node"),
        ({"data": TABLE | {"held_out": 0.1}, "partition": {"kind": "node", "held_out": 0.1}}, "such a split already"),
    ],
)
def test_settings_that_do_not_fit_are_errors(keys, words):
    """None of them is ignored."""
    with pytest.raises(InputError, match=words):
        problem_of(**keys)


@pytest.mark.slow
def test_a_changed_file_stops_all_reuse():
    """Another name of the same file changes nothing."""
    problem = on("multinomial", NPZ)
    run(problem, checkpoint={"every": 2}, folder="saved")

    def loss_and_sweep():
        sweep = run(problem, sweep={"algorithm.eta": [0.1]}, folder="sweep")
        return run(problem | PRIVATE).metrics["loss"].iloc[-1], sweep.digest

    loss, digest = loss_and_sweep()
    assert run(on("multinomial", NPZ | {"file": "./{node}.npz"}) | PRIVATE).metrics["loss"].iloc[-1] == loss
    np.savez("3.npz", X=arrays(3)[0] + 1e-9, y=arrays(3)[1])
    new_loss, new_digest = loss_and_sweep()
    assert new_loss != loss
    assert new_digest != digest
    with pytest.raises(InputError, match=r"3\.npz changed since the run started"):
        fedsim.resume("saved", overrides={"schedule.horizon": 6})


@pytest.mark.slow
def test_a_function_gives_the_run_of_a_list_of_clients():
    """It gets the nodes' names, and an error in it names the node."""
    listed = run({"problem": fedsim.Network("softmax", clients=[*map(arrays, range(N))])})
    network = fedsim.Network("softmax", clients=lambda name: arrays("abcde".index(name)))
    called = run({"problem": network}, topology=nx.cycle_graph("abcde"))
    np.testing.assert_allclose(called.metrics[["loss", "accuracy"]], listed.metrics[["loss", "accuracy"]], rtol=1e-12)
    with pytest.raises(InputError, match=r"node x on host .* ValueError"):
        run({"problem": network}, topology=nx.cycle_graph("abx"))


@pytest.mark.slow
def test_recordings_of_hosts_equal_the_joined_one():
    """They only get the optimum on request."""
    scores = np.random.default_rng(0).random((3, 2, 8 * N, 5))
    for name, part in (*enumerate(np.split(scores, N, axis=2)), ("all", scores)):
        np.save(f"{name}.npy", part)
    method = {"kind": "router_replay", "oracle": "each", "bias_sync": "local"}
    own, whole = (
        run({"problem": {"kind": "router_scores", "file": f"{name}.npy"}, "algorithm": method})
        for name in ("{node}", "all")
    )
    assert own.digest == whole.digest


def test_each_host_trains_on_its_own_text():
    """Its last sequences are only for validation."""
    problem = build({"kind": "byte_language", "corpus": "{node}.txt", "sequence": 8, "validation": 3}, 2, 0, Path.cwd())
    text = Path("1.txt").read_bytes()
    first, last = problem.sequences(1, torch.tensor([0, problem.records[1] - 1])).tolist()
    assert (bytes(first), bytes(last)) == (text[:9], text[-27:-18])
    assert bytes(problem.held_out[1].flatten().tolist()) == text[-18:]


@pytest.mark.slow
@pytest.mark.parametrize("folder", [".", "elsewhere"])
def test_check_lists_the_files_of_each_rank(folder):
    """They need not be on this host."""
    scenario = on(data=TABLE | {"file": f"{folder}/{{node}}.csv"}) | {"topology": RING, "algorithm": SGT}
    Path("s.yaml").write_text(json.dumps(scenario | {"schedule": {"horizon": 2}}))
    done = cli("check", "s.yaml", "--ranks", 2, cwd=".")
    assert done.returncode == 0, done.stderr
    assert f"rank 1     needs {folder}/3.csv, {folder}/4.csv\n" in done.stdout
    assert ("are not checked" in done.stdout) == (folder == "elsewhere")


@pytest.mark.slow
def test_a_study_of_variants_resumes_until_a_file_changes():
    """Its runs then equal those that were longer from the start."""
    study = on() | {"variants": {"slow": {}, "fast": {"algorithm": SGT | {"eta": 0.1}}}}
    run(study, checkpoint={"every": 2}, folder="saved")
    resumed = fedsim.resume("saved", overrides={"schedule.horizon": 6})
    assert [one.digest for one in resumed.runs] == [one.digest for one in run(study, schedule={"horizon": 6}).runs]
    shutil.copy("test3.csv", "3.csv")
    with pytest.raises(InputError, match=r"3\.csv changed since the run started"):
        fedsim.resume("saved", overrides={"schedule.horizon": 8})


def test_the_star_of_a_pattern_names_the_node():
    """Each node gets its own training and test file, although the graph has another order than the files."""
    for size, site in enumerate(["east", "north", "west"], start=2):
        for split, shift in ("train", 0.5), ("test", 1.5):
            pd.DataFrame({"a": range(size), "y": np.arange(size) + shift}).to_csv(f"{site}_{split}.csv", index=False)
    data = {"kind": "csv", "file": "*_train.csv", "test_file": "{node}_test.csv", "label": "y"}
    p = prepared_run(
        {
            "topology": nx.path_graph(["west", "east", "north"]),
            "problem": {"kind": "least_squares", "data": data},
            "algorithm": {"kind": "nids"},
            "schedule": {"horizon": 1},
        }
    )
    assert dict(zip(p.topology.names, p.problem.records, strict=True)) == {"east": 2, "north": 3, "west": 4}
    assert [len(records) for records in p.problem.data.own_tests] == p.problem.records.tolist()
