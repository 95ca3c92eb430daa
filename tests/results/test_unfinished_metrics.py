"""The metrics of a run that was killed."""

import pyarrow as pa

from fedsim.results.recorder import STREAM, Recorder, read_metrics


def test_a_stream_is_read_into_few_large_batches(tmp_path):
    """All complete rows come back with their empty cells, in little more memory than their numbers need."""
    rows = [{"round": k, "loss": 1 / (k + 1), "rare": None if k % 7 else 0.5} for k in range(2100)]
    recorder = Recorder(tmp_path)
    for row in rows:
        recorder.append(row)
    recorder.flush()
    content = (tmp_path / STREAM).read_bytes()
    recorder.close()
    (tmp_path / STREAM).write_bytes(content[:-5])

    before = pa.total_allocated_bytes()
    table = read_metrics(tmp_path)
    assert pa.total_allocated_bytes() - before < 2 * 8 * 3 * len(rows)
    assert table["loss"].num_chunks <= 3
    assert table.to_pylist() == rows[:-1]
