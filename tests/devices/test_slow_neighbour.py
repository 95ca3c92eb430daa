"""A slow rank under the imitated NCCL."""

import subprocess
from pathlib import Path

import pytest
from support.launching import command

RANK = """
import sys, time
sys.path.insert(0, sys.argv[1])
import far, torch
far.install()
from fedsim.parallel import collectives

transport = collectives.connected()
links = transport.links(far.NAME, True)
other = 1 - transport.rank
sent, received = torch.tensor([7.0 + transport.rank]).to(far.NAME), torch.zeros(1).to(far.NAME)
transport.barrier()
with collectives.watched(2.0, print, time.monotonic_ns if transport.rank == 0 else lambda: 0):
    time.sleep(5 * other)
    links.start({other: sent}, {other: received})()
assert received.item() == 7 + other
collectives.end(None)
"""


@pytest.mark.long
def test_a_rank_that_waits_for_a_transfer_between_devices_is_not_stuck(tmp_path):
    """Its neighbour makes progress, but starts the transfer only after more than twice the timeout."""
    (tmp_path / "rank.py").write_text(RANK)
    line = command("torch", 2, tmp_path / "rank.py", Path(__file__).parent)
    done = subprocess.run(line, capture_output=True, text=True, timeout=250)
    assert done.returncode == 0, done.stderr[-3000:]
