"""New rows are read like the training data, and a prediction says where it may differ from the run's scores."""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.utils.prune
from sklearn.metrics import log_loss
from support.launching import cli, launch
from support.sites import PRIVATE, RANGES, patients, save, scenario, trained
from support.unlisted_networks import Annealed, Projected

import fedsim
from fedsim.algorithms.personalised import Ditto
from fedsim.errors import InputError

NEW = patients(30, seed=9)
NUMBERS = NEW[["height", "age"]]
FEDERATED = {"topology": {"kind": "server", "n": 4}, "schedule": {"horizon": 2}}
LOCAL = {"local_steps": 2, "optimiser": {"kind": "sgd", "step": 0.1}}


@pytest.fixture(autouse=True)
def in_folder_with_sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save(patients(seed=node) for node in range(4))


def predicted(result, text, name="new.csv"):
    Path(name).write_text(text)
    return result.predict(name)


def on_file(text, kind="ridge", **keys):
    Path("all.csv").write_text(text)
    return trained(kind, file="all.csv", **{"label": "y", "drop": [], **keys})


@pytest.mark.parametrize("marks", [",.", ".,"])
def test_the_decimal_mark_of_the_training_file_decides_ambiguous_numbers_only(marks):
    """A number with only a separator of thousands keeps its value, but another file may use the other mark."""
    spelled = lambda text: text.translate(str.maketrans(",.", marks))
    other = lambda text: text.translate(str.maketrans(".,", marks))
    result = on_file(spelled("a\tb\ty\n" + "".join(f"{k},310.5\t{k % 3}\t{2 * k}.5\n" for k in range(1, 9))))
    at = lambda *values: result.predict(pd.DataFrame({"a": values, "b": 2}))
    assert predicted(result, spelled("a\tb\n1,250\t2\n")) == pytest.approx(at(1250))
    assert predicted(result, spelled("a\tb\n1.250\t2\n")) == pytest.approx(at(1.25))
    assert predicted(result, other("a\tb\n1.250\t2\n3.5\t2\n")) == pytest.approx(at(1.25, 3.5))
    assert predicted(result, other("a\tb\n" + "7\t2\n" * 1100 + "3.5\t2\n"))[-1:] == pytest.approx(at(3.5))
    assert result.predict(pd.DataFrame({"a": [spelled("1,250")], "b": "2"})) == pytest.approx(at(1250))
    # The separator of the cells suggests the other mark.
    with pytest.warns(UserWarning, match="counts as 1250"):
        assert predicted(result, "a;b\n1,250;2\n" if marks == ",." else "a,b\n1.250,2\n") == pytest.approx(at(1250))


def test_a_training_file_of_whole_numbers_has_no_decimal_mark():
    """The new file then decides alone, with the help of its ignored columns."""
    result = on_file("a,b,y\n" + "".join(f"{k},{k % 3},{200 * k}\n" for k in range(1, 9)), task="regression")
    expected = result.predict(pd.DataFrame({"a": [1.25], "b": 2}))
    assert predicted(result, "a;b\n1,250;2\n") == pytest.approx(expected)
    assert predicted(result, "a\tb\tc\n1,250\t2\t3,5\n") == pytest.approx(expected)


@pytest.mark.parametrize("rows", [1, pytest.param(40_000, marks=pytest.mark.slow)])
def test_ignored_columns_cannot_refuse_a_file(rows):
    """They may have ambiguous numbers and repeated names, but a needed column may not."""
    result = trained("ridge")
    line = '"1,250",30,old,x,F,2,y,1.5\n'
    expected = result.predict(pd.DataFrame({"age": [30], "ward": "old", "sex": "F", "height": 2}))
    found = predicted(result, "fee,age,ward,remark,sex,height,remark,fee\n" + line * rows)
    np.testing.assert_allclose(found, expected.repeat(rows))
    with pytest.raises(InputError, match="two columns have one name: 'age'"):
        predicted(result, "fee,age,ward,remark,sex,height,remark,age\n" + line)


def test_the_first_rows_of_a_file_without_names_may_be_nearly_empty():
    """A word above a column of numbers is still a title. A column with only a marker is empty, too."""
    result = on_file("".join(f"{k}.5,{k % 3},{k * k},{2 * k}.5\n" for k in range(9)), label=3, missing="mean")
    with pytest.warns(UserWarning, match="filled"):
        expected = result.predict([[np.nan] * 3, [np.nan, 2, np.nan], [1.5, 1, 4], [2.5, 0, 9]])
    for title in ("", "Patients,,\n"):
        with pytest.warns(UserWarning, match="'0' in 2, '2' in 2, '1' in 1 of 4 rows"):
            np.testing.assert_allclose(predicted(result, f"{title},,\n,2,\n1.5,1,4\n2.5,0,9\n"), expected)
    with pytest.warns(UserWarning, match="'0' in 1, '2' in 1 of 1 rows"):
        np.testing.assert_allclose(predicted(result, "-,2,-\n"), expected[1:2])


def test_a_sparse_column_and_any_name_of_a_parquet_file_are_accepted():
    """They give the predictions of the plain frame."""
    result = trained("ridge")
    NEW.to_parquet("rows.pq")
    NEW.to_parquet("rows.parquet.gzip", compression="gzip")
    for rows in ("rows.pq", "rows.parquet.gzip", NEW.astype({"age": pd.SparseDtype(int, 0)})):
        np.testing.assert_allclose(result.predict(rows), result.predict(NEW))


@pytest.mark.slow
def test_rows_without_the_names_of_the_clients_are_matched_by_position():
    """Other names get a warning, as do any names after a training on arrays."""
    network = lambda X: fedsim.Network(torch.nn.Linear(2, 2), clients=[(X, NEW.ill)] * 4)
    sections = scenario() | {"algorithm": {"kind": "allreduce_sgd", "eta": 1e-4}}
    result, unnamed = (fedsim.run(sections | {"problem": network(X)}) for X in (NUMBERS, NUMBERS.to_numpy()))
    right = result.predict_proba(NUMBERS)
    NUMBERS.to_csv("bare.csv", index=False, header=False)
    NEW.iloc[:, ::-1].to_csv("named.csv", index=False)
    for rows in (NUMBERS.to_numpy(), pd.DataFrame(NUMBERS.to_numpy()), "bare.csv", "named.csv", NEW):
        np.testing.assert_allclose(result.predict_proba(rows), right)
    with pytest.warns(UserWarning, match="'a', 'b' are matched by position.*'height', 'age'"):
        np.testing.assert_allclose(result.predict_proba(NUMBERS.set_axis(["a", "b"], axis=1)), right)
    with pytest.warns(UserWarning, match="matched by position"):
        unnamed.predict(NUMBERS)
    NEW.drop(columns="age").to_csv("short.csv", index=False)
    for rows in (NEW.drop(columns="age"), "short.csv"):
        with pytest.raises(InputError, match=r"lack the column\(s\) 'age'"):
            result.predict(rows)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"categorical": ["grade"]}])
def test_only_the_written_file_has_the_spelling_of_a_class(keys, tmp_path):
    """A class that two sites spell differently is written as a number."""
    codes = [{-1: "+1", 3: "007", 10: "010" if node and not keys else "10"} for node in range(4)]
    save(patients(seed=node).assign(grade=lambda t, node=node: t.grade.map(codes[node])) for node in range(4))
    result = trained("multinomial", horizon=30, **keys)
    assert cli("predict", result.folder, "site0.csv", "out.csv", "--proba", cwd=tmp_path).returncode == 0
    written = pd.read_csv("out.csv", dtype={"prediction": str})
    assert list(written) == ["prediction", "probability_+1", "probability_007", "probability_10"]
    assert written.prediction.tolist() == [{1: "+1", 7: "007", 10: "10"}[k] for k in result.predict("site0.csv")]
    np.testing.assert_allclose(written.iloc[:, 1:], result.predict_proba("site0.csv"))


@pytest.mark.slow
def test_a_covered_private_run_stores_no_spelling():
    """A single record could change it."""
    save(patients(seed=node).replace({"yes": "01", "no": "00"}) for node in range(4))
    data = scenario(ranges=RANGES | {"ill": [0, 1]}, normalise="rows")
    result = fedsim.run(data | PRIVATE, overrides=["privacy.secure_noise=true"])
    stored = json.loads((result.folder / "preparation.json").read_text())
    assert (stored["decimal_mark"], stored["class_spellings"]) == ("", {})


def test_a_lack_of_memory_gets_advice(monkeypatch):
    """Arrow's error must not count as a damaged file."""
    import pyarrow.csv

    def fail(*_, **__):
        raise pyarrow.ArrowMemoryError("malloc of size 64 failed")

    result = trained("ridge")
    monkeypatch.setattr(pyarrow.csv, "read_csv", fail)
    with pytest.raises(InputError, match=r"site0\.csv: the rows are too many.*Split them"):
        result.predict("site0.csv")


@pytest.mark.long
def test_a_cached_module_is_not_used_for_another_run_in_its_folder(tmp_path):
    """Another process has replaced the run."""
    result = trained("module", label="ill", folder="run", problem={"activation": "tanh"})
    shutil.copy("run/scenario.yaml", "again.yaml")
    shutil.rmtree(result.folder)
    again = "run", "again.yaml", "problem.activation=softplus", "--folder", "run", "--no-plot"
    assert launch("local", 1, *again, cwd=tmp_path).returncode == 0
    assert type(fedsim.load("run").model()[1]).__name__ == "Softplus"


@dataclass(frozen=True, kw_only=True)
class Blend(Ditto):
    def prediction(self, model, inputs, server):
        return (model(inputs) + model(inputs, at=server)) / 2


@pytest.mark.long
def test_scores_of_models_that_are_not_stored_get_a_warning(tmp_path):
    """These are a method's own prediction, its further models, and the best model's attributes."""
    sections = scenario("module", label="ill", problem={"partition": {"kind": "node", "held_out": 0.3}}) | FEDERATED
    with pytest.warns(UserWarning, match="the method `prediction`"):
        fedsim.run(sections | {"algorithm": {"kind": Blend, **LOCAL}}).predict(NEW, 0)
    record = {"metrics": ["tuned.own_test_accuracy"]}
    tuned = fedsim.run(sections | {"algorithm": {"kind": "ditto", **LOCAL}, "record": record})
    with pytest.warns(UserWarning, match=r"tuned\.\* belong to further models"):
        tuned.predict(NEW, 0)
    for command in (("predict", tuned.folder, "site0.csv", "out.csv"), ("export", tuned.folder, "model.pt")):
        assert "--node" in cli(*command, cwd=tmp_path).stderr
        assert "--node" not in cli(*command, "--node", "mean", cwd=tmp_path).stderr

    problem = fedsim.Network(Annealed(2), (NUMBERS / 100, NEW.ill))
    annealed = fedsim.run(**FEDERATED, problem=problem, algorithm={"kind": "fedavg", **LOCAL}, keep={"best": "loss"})
    with pytest.warns(UserWarning, match=r"final values of model\.scale"):
        annealed.model("best")
    with pytest.warns(UserWarning, match=r"training has given to model\.scale"):
        fedsim.load(shutil.copytree(annealed.folder, "copy")).model()


@pytest.mark.slow
def test_a_folder_of_0_10_gets_the_inverse_link_of_its_scenario(tmp_path):
    """The loss of a script is unknown, so its outputs stay raw, with a warning."""

    def as_earlier(result):
        content = json.loads((result.folder / "preparation.json").read_text())
        del content["outputs"]["inverse_link"], content["format"]
        (result.folder / "preparation.json").write_text(json.dumps(content))
        return result

    named = trained("module", target="max", problem={"loss": "poisson_nll_loss"})
    right = named.predict(NEW)
    np.testing.assert_array_equal(as_earlier(named).predict(NEW), right)
    cli("export", named.folder, "model.pt", cwd=tmp_path)
    assert json.loads(Path("model.pt.preparation.json").read_text())["outputs"]["inverse_link"] == "exp"
    problem = fedsim.Network("softmax", (NUMBERS / 100, NEW.cost / 1e4), loss=torch.nn.PoissonNLLLoss())
    of_script = fedsim.run(scenario() | {"problem": problem})
    right = of_script.predict(NUMBERS / 100)
    with pytest.warns(UserWarning, match="raw outputs"):
        np.testing.assert_allclose(as_earlier(of_script).predict(NUMBERS / 100), np.log(right))


def trained_network(module, X=NUMBERS / 100):
    problem = fedsim.Network(module, (X, NEW.ill))
    return fedsim.run(**FEDERATED, problem=problem, algorithm={"kind": "fedavg", **LOCAL})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*weight_norm. is deprecated")
def test_weights_that_torch_computes_in_each_call_get_no_warning():
    """Its hooks keep them in attributes, which a new instance computes from the `state_dict`."""

    def create():
        first, second, third = (torch.nn.Linear(2, 2) for _ in range(3))
        torch.nn.utils.prune.l1_unstructured(third, "weight", 1)
        return torch.nn.Sequential(torch.nn.utils.weight_norm(first), torch.nn.utils.spectral_norm(second), third)

    result = trained_network(create())
    assert log_loss(NEW.ill, result.predict_proba(NUMBERS / 100, module=create())) == pytest.approx(result.last("loss"))


@pytest.mark.slow
def test_a_classifier_of_transformers_gets_no_warning():
    """It notes the type of its labels in its configuration, which does not affect its outputs."""
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
    create = lambda: transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=9, **sizes))
    result = trained_network(create(), torch.arange(60).reshape(30, 2) % 9)
    copy = fedsim.load(shutil.copytree(result.folder, "copy"))
    torch.testing.assert_close(copy.model().state_dict(), result.model().state_dict())


@pytest.mark.slow
def test_export_names_the_state_that_its_file_lacks(tmp_path):
    """This is a random constant, or a trained value. A plain network gets no note."""
    modules = {"waves": Projected(2), "scale": Annealed(2, form="buffer"), "": torch.nn.Linear(2, 2)}
    for name, module in modules.items():
        notes = cli("export", trained_network(module).folder, "model.pt", cwd=tmp_path).stderr
        assert f"does not list model.{name}." in notes if name else not notes
