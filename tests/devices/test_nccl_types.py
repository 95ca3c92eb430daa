"""Types that NCCL lacks, under its imitation."""

import subprocess
from pathlib import Path

import pytest
from support.launching import command

RANK = """
import sys
sys.path.insert(0, sys.argv[1])
import far, pytest, torch
far.install()
from fedsim.parallel import collectives

transport = collectives.connected()
links = transport.links(far.NAME, True)
rank, other = transport.rank, 1 - transport.rank
for dtype in (torch.int16, torch.uint16, torch.uint32, torch.uint64, torch.bool, torch.float32):
    rows_of = lambda owner: (300 * owner + 7 * torch.arange(9).reshape(3, 3)).to(dtype)
    rows = rows_of(rank).to(far.NAME)
    received = torch.zeros(4, 1).to(dtype).to(far.NAME)
    links.start({other: rows[:, 1:2]}, {other: received[1:]})()
    assert received.cpu().tolist() == [[0], *rows_of(other)[:, 1:2].tolist()]
    # Rank 0 keeps one row, and sends two. Rank 1 keeps all three.
    arrived = links.all_to_all(rows, *[([1, 2], [1, 0]), ([0, 3], [2, 3])][rank])
    expected = [rows_of(0)[:1].tolist(), rows_of(0)[1:].tolist() + rows_of(1).tolist()][rank]
    assert (arrived.dtype, arrived.cpu().tolist()) == (dtype, expected)
    if dtype not in far.NCCL_TYPES:
        with pytest.raises(AssertionError, match="NCCL has no"):
            links._dist.P2POp("send", rows, other, None)
collectives.end(None)
"""


@pytest.mark.long
def test_rows_of_any_type_are_sent_between_devices(tmp_path):
    """They arrive unchanged, also from a column and into a part of a tensor, although NCCL refuses their type."""
    (tmp_path / "rank.py").write_text(RANK)
    line = command("torch", 2, tmp_path / "rank.py", Path(__file__).parent)
    done = subprocess.run(line, capture_output=True, text=True, timeout=250)
    assert done.returncode == 0, done.stderr[-3000:]
