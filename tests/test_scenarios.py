"""Every shipped scenario plays, as it is, in its short form."""

import json
import math
from pathlib import Path

import pytest

import fedsim

FOLDER = Path(__file__).parent.parent / "scenarios"
QUICK = {"quickstart", "averaging", "mlp", "fedbuff-phones"}  # the others play with the slow proofs
SCENARIOS = [
    pytest.param(file, id=file.stem, marks=[] if file.stem in QUICK and file.parent == FOLDER else pytest.mark.slow)
    for file in sorted(FOLDER.rglob("*.yaml"))
]


@pytest.mark.parametrize("file", SCENARIOS)
def test_the_short_form_plays_and_leaves_a_readable_result(tmp_path, file):
    """The short form ends finished, with finite metrics, a digest and a picture."""
    try:
        result = fedsim.run(file, short=True, folder=tmp_path / "out")
    except fedsim.InputError as error:
        if "fedsim data get" not in str(error):
            raise
        pytest.skip(str(error))
    assert result.status == "finished"
    assert result.digest
    for run in result.runs:
        last = run.summary()["last"]
        assert all(math.isfinite(value) for name, value in last.items() if not name.startswith("epsilon"))
        json.dumps(run.summary())
    assert all(f.stat().st_size > 0 for f in result.plot(out=tmp_path / "figure.png"))


def test_every_scenario_has_its_schema_a_claim_and_a_short_form():
    """Editors, the manual and the test above need them."""
    for file in FOLDER.rglob("*.yaml"):
        text = file.read_text(encoding="utf-8")
        comment = f"# yaml-language-server: $schema={'../' * len(file.relative_to(FOLDER).parts)}fedsim/schema.json"
        assert text.startswith(comment), f"start {file.name} with the line: {comment}"
        for key in ("claim", "short"):
            assert f"\n{key}:" in text, f"add the key {key} to {file.name}"
