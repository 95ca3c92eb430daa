"""The recipient of `fedsim export` gets the owner's predictions, without the run's folder."""

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from support.clinic import RANGES, patients, scenario
from support.launching import cli

import fedsim

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:predict. missing cells are filled")]


@pytest.fixture(autouse=True)
def messy_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = patients(60).assign(ward=np.tile(["None", "east", ""], 20))
    table.assign(age=table.age.astype(str).mask(table.index % 7 == 0, ">89").mask(table.index == 1, "-999")).to_csv(
        "t.csv", index=False
    )


def exported(kind="logistic", label="ill", **keys):
    run = scenario("dp_gd", kind, label, {"missing": "mark", "missing_values": [-999]}, **keys)
    run["problem"]["data"]["ranges"] |= {"ward": ["None", *RANGES["ward"]]}
    result = fedsim.run(run, schedule={"horizon": 3}, folder="run")
    assert cli("export", "run", "model.pt", cwd=Path()).returncode == 0
    return result


@pytest.mark.parametrize(
    ("kind", "label", "keys"),
    [
        ("multinomial", "stage", {}),
        ("least_squares", "days", {}),
        ("module", "ill", {"hidden": [3], "dtype": "float32"}),
    ],
)
def test_an_export_gives_the_file_of_its_run(kind, label, keys):
    exported(kind, label, **keys)
    options = ["--proba"] * (label != "days")
    assert cli("predict", "run", "t.csv", "owner.csv", *options, cwd=Path()).returncode == 0
    shutil.rmtree("run")
    done = cli("predict", "model.pt", "t.csv", "recipient.csv", *options, cwd=Path())
    assert "'ward' in 20, 'age' in 10 of 60 rows" in done.stderr
    assert Path("recipient.csv").read_bytes() == Path("owner.csv").read_bytes()


def test_the_recipient_of_another_network_passes_the_module():
    def network(width=4):
        return torch.nn.Sequential(torch.nn.Linear(2, width), torch.nn.Dropout(), torch.nn.Linear(width, 2))

    table = patients(60)[["age", "dose", "ill"]]
    problem = fedsim.Network(network(), table, label="ill", mixed_precision="bfloat16")
    method = {"topology": {"kind": "server", "n": 2}, "algorithm": {"kind": "fedavg", "lr": 1e-4}}
    result = fedsim.run(method, problem=problem, schedule={"horizon": 1}, folder="run")
    assert cli("export", "run", "model.pt", cwd=Path()).returncode == 0
    pd.testing.assert_frame_equal(
        fedsim.Predictor("model.pt", module=network()).predict_proba(table), result.predict_proba(table), rtol=1e-12
    )
    for module, words in [(None, "module=network"), (network(5), "do not fit")]:
        with pytest.raises(fedsim.InputError, match=words):
            fedsim.Predictor("model.pt", module=module)


class MakesFolder:
    def __reduce__(self):
        return os.mkdir, ("ran",)


def test_an_export_runs_no_code_and_files_that_do_not_belong_together_are_errors():
    result = exported()
    pd.testing.assert_series_equal(fedsim.Predictor("model.pt").coefficients(), result.coefficients())
    with pytest.raises(fedsim.InputError, match="only has the model that was exported"):
        fedsim.Predictor("model.pt", which=0)
    for content, words in [({"x": MakesFolder()}, "other objects than tensors"), ({"x": torch.zeros(2)}, "is not the")]:
        torch.save(content, "model.pt")
        with pytest.raises(fedsim.InputError, match=words):
            fedsim.Predictor("model.pt")

    Path("code.py").write_text("import os\nos.mkdir('ran')")
    file = Path("model.pt.preparation.json")
    content = json.loads(file.read_text())
    content["outputs"] |= {"input_shape": [2], "network": {"model": "code.py:Net"}}
    file.write_text(json.dumps(content))
    with pytest.raises(fedsim.InputError, match="module=network"):
        fedsim.Predictor("model.pt")
    assert not Path("ran").exists()

    file.unlink()
    with pytest.raises(fedsim.InputError, match=r"no model\.pt\.preparation\.json"):
        fedsim.Predictor("model.pt")


def test_an_export_of_the_previous_format_loads():
    """It lacks the keys of this version, and marks a gap by a number next to the middle."""
    run = scenario("dp_gd", "module", dtype="float32")
    rows = patients(9).assign(dose=np.nan)
    expected = fedsim.run(run, schedule={"horizon": 3}, folder="run").predict_proba(rows)
    assert cli("export", "run", "model.pt", cwd=Path()).returncode == 0
    file = Path("model.pt.preparation.json")
    content = json.loads(file.read_text()) | {"format": 3, "filled": {"dose": 1000 + 3000 * 2.0**-48}}
    for key in ("missing_values", "marked", "fills_middle", "gap_means"):
        del content[key]
    del content["outputs"]["dtype"], content["outputs"]["mixed_precision"]
    file.write_text(json.dumps(content))
    pd.testing.assert_frame_equal(fedsim.Predictor("model.pt").predict_proba(rows.assign(dose=">89")), expected)
