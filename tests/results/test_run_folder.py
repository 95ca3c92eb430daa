"""The folder of a run: its content, its readers, and its protection."""

import json
import sys

import pytest
from support.small_runs import BATCHES, EVENTS

import fedsim
from fedsim.errors import InputError
from fedsim.results.figures.draw import draw_partition
from fedsim.results.plots import preview
from fedsim.results.recorder import Recorder, read_metrics


def test_a_folder_holds_what_a_reader_needs(tmp_path):
    """scenario.yaml runs by itself to the same digest; run.json names versions, constants and provenance."""
    result = fedsim.run(EVENTS, folder=tmp_path / "run")
    again = fedsim.run(tmp_path / "run" / "scenario.yaml", folder=tmp_path / "again")
    assert again.digest == result.digest
    facts = json.loads((tmp_path / "run" / "run.json").read_text())
    assert facts["status"] == "finished"
    assert facts["provenance"] == "paper"
    assert facts["versions"]["torch"]
    assert {c["name"] for c in facts["constants"]} >= {"chi1", "chi2", "gamma"}
    lock = [] if sys.platform == "win32" else [".lock"]  # On Windows, releasing a lock removes its file.
    assert sorted(p.name for p in (tmp_path / "run").iterdir()) == [
        *lock,
        "checkpoint", "frames.npz", "metrics.parquet", "model.npz", "nodes.npy", "run.json", "scenario.yaml",
    ]  # fmt: skip


def test_metrics_can_be_read_while_they_are_written(tmp_path):
    """Every observation is on disk when it was made; a torn last row costs that row only."""
    recorder = Recorder(tmp_path)
    for k in range(3):
        recorder.append({"round": k, "loss": k / 2})
        recorder.flush()
        assert read_metrics(tmp_path).num_rows == k + 1
    stream = tmp_path / "metrics.arrows"
    stream.write_bytes(stream.read_bytes()[:-40])
    assert read_metrics(tmp_path).num_rows == 2
    recorder.close()


def test_results_are_never_overwritten(tmp_path):
    """A folder with results, or with files of such names, is rejected; so is a mistake in any variant, before a run."""
    fedsim.run(EVENTS, folder=tmp_path / "run")
    with pytest.raises(InputError, match="this folder already contains results"):
        fedsim.run(EVENTS, folder=tmp_path / "run")
    (tmp_path / "mine" / "plots").mkdir(parents=True)
    with pytest.raises(InputError, match=r"files with the same names \(plots\)"):
        fedsim.run(EVENTS, folder=tmp_path / "mine")
    with pytest.raises(InputError, match="strong convexity"):
        fedsim.run(
            EVENTS
            | {"variants": {"a": {}, "b": {"problem": BATCHES["problem"] | {"l2": 0.0}, "algorithm.nu": "theorem4"}}},
            folder=tmp_path / "s",
        )
    assert not (tmp_path / "s").exists()


@pytest.mark.slow
def test_the_partition_is_drawn_beside_the_metrics(tmp_path):
    """A run on data leaves a picture of records per node and class; a run without data leaves none."""
    data = {"kind": "iris", "normalise": "columns"}
    given = {
        "name": "p",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "multinomial", "l2": 0.1, "data": data, "partition": {"kind": "sorted"}},
        "algorithm": {"kind": "dadao"},
        "schedule": {"horizon": 1},
    }
    with_data = fedsim.run(given, folder=tmp_path / "data")
    assert preview(with_data)[-1].name == "partition.png"
    drawing = draw_partition(with_data, tmp_path / "partition.svg")
    assert "setosa" in drawing[0].read_text()
    # The 50 records of the second class fill node 1 after 12 of the first class, and begin node 2.
    bars = [path.get_extents() for path in drawing.figure.axes[0].collections[1].get_paths()]
    assert [(bar.y0, bar.y1) for bar in bars] == [(38, 38), (12, 38), (0, 24), (0, 0)]
    without = fedsim.run({**given, "problem": {"kind": "quadratic"}}, folder=tmp_path / "none")
    assert draw_partition(without, tmp_path / "none.svg") is None


@pytest.mark.slow
def test_a_folder_is_played_by_one_process_at_a_time(tmp_path):
    """A resume of what is being played is rejected: both would write the same files."""
    words = []

    def again(name, now, horizon, row):
        if now == 3:
            with pytest.raises(InputError) as refusal:
                fedsim.resume(tmp_path / "run")
            words.append(str(refusal.value))

    fedsim.run(EVENTS, folder=tmp_path / "run", progress=again)
    assert words == [f"{tmp_path / 'run'}: another process is simulating this run. Wait until it ends"]


def test_a_folder_that_cannot_be_used_is_refused_before_anything_is_played(tmp_path):
    """A file in place of the folder, or of one above it, is a mistake in the input."""
    (tmp_path / "file").write_text("")
    for folder in (tmp_path / "file", tmp_path / "file" / "deeper"):
        with pytest.raises(InputError, match=r"is not a folder|cannot be used"):
            fedsim.run(EVENTS, folder=folder)
