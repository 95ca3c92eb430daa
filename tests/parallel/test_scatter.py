"""A checkpoint passes through rank 0 in pieces, and a resumed job sends each process only its own rows."""

import tracemalloc

import numpy as np
import pytest
from support.threads import in_ranks

from fedsim.formats import npz
from fedsim.parallel.layout import Layout
from fedsim.parallel.saved_state import gathering_state, scatter_state
from fedsim.topology.build import build


def test_a_rank_gets_its_rows_and_its_clients():
    """Other arrays reach every rank whole, and rank 0 sends each row once."""
    ring = build({"kind": "ring", "n": 6, "order": "given"})
    rows = np.arange(6000.0).reshape(6, 1000)
    whole = {"state.x": rows, "clients.c": np.array([0, 4, 5]), "state.c": -rows[:3], "round": np.array([7])}

    def play(transport):
        given = dict(whole) if transport.rank == 0 else None
        shard = scatter_state(given, frozenset({"x", "state.x", "c"}), Layout(ring, transport=transport))
        return shard, transport.bytes_sent

    ranks = in_ranks(3, play)
    for rank, clients in enumerate([[0], [], [1, 2]]):
        shard, _ = ranks[rank]
        expected = {name: whole[name][clients] for name in ("clients.c", "state.c")}
        np.testing.assert_equal(shard, whole | expected | {"state.x": rows[2 * rank : 2 * rank + 2]})
    assert ranks[0][1] == (4 + 2) * 8000 + 2 * 8


def test_only_the_runner_decides_what_is_split():
    """Every rank gets the whole state of a pooled node and a feature's own `clients.` entry, unless it has rows."""
    ring = build({"kind": "ring", "n": 6, "order": "given"})
    pooled = {"clients.c": np.array([0]), "state.c": np.ones((1, 3)), "others.c": np.zeros((1, 3))}
    whole = pooled | {"clients.banned": np.array([5, 1]), "clients.visits": np.arange(10, 16)}

    def play(transport):
        given = dict(whole) if transport.rank == 0 else None
        return scatter_state(given, frozenset({"clients.visits"}), Layout(ring, transport=transport))

    for rank, shard in enumerate(in_ranks(3, play)):
        np.testing.assert_equal(shard, whole | {"clients.visits": whole["clients.visits"][2 * rank : 2 * rank + 2]})


RING = {"kind": "ring", "n": 7, "order": "given"}
ROWS = frozenset({"state.x", "c", "flags", "empty"})
WHOLE = {
    "state.x": np.arange(7 * 15, dtype=np.float32).reshape(7, 3, 5),
    "round": np.array(7),
    "clients.c": np.array([4, 6]),
    "state.c": np.arange(40.0).reshape(2, 20),
    "flags": np.arange(7) % 3 == 0,
    "empty": np.zeros((7, 0)),
    "shared": np.arange(60).reshape(6, 10),
    "transposed": np.arange(60).reshape(6, 10).T,
}


def part_of(layout):
    is_own = (layout.lo <= WHOLE["clients.c"]) & (WHOLE["clients.c"] < layout.hi)
    clients = {name: WHOLE[name][is_own] for name in ("clients.c", "state.c")}
    return WHOLE | clients | {name: WHOLE[name][layout.lo : layout.hi] for name in ROWS - {"c"}}


@pytest.mark.parametrize("piece_bytes", [13, 180, 10_000])
@pytest.mark.parametrize("size", [1, 3, 7])
def test_pieces_give_the_file_of_numpy(monkeypatch, tmp_path, size, piece_bytes):
    """A piece may end within a number, or span several ranks. The file is identical byte for byte."""
    monkeypatch.setattr(npz, "PIECE_BYTES", piece_bytes)
    np.savez(tmp_path / "numpy.npz", **WHOLE)

    def play(transport):
        layout = Layout(build(RING), transport=transport)
        with gathering_state(part_of(layout), ROWS, layout) as state:
            if state:
                with (tmp_path / "ours.npz").open("wb") as file:
                    npz.write(file, state)
        shard = scatter_state(None if layout.rank else npz.read(tmp_path / "numpy.npz"), ROWS, layout)
        np.testing.assert_equal(shard, part_of(layout))
        assert all(array.flags.writeable and array.dtype == WHOLE[name].dtype for name, array in shard.items())

    in_ranks(size, play)
    assert (tmp_path / "ours.npz").read_bytes() == (tmp_path / "numpy.npz").read_bytes()


def test_the_job_continues_if_rank_0_stops_writing(monkeypatch):
    """No piece is left for a later exchange."""
    monkeypatch.setattr(npz, "PIECE_BYTES", 200)

    def play(transport):
        layout = Layout(build(RING), transport=transport)
        with gathering_state(part_of(layout), ROWS, layout) as state:
            if state:
                next(state["state.x"].content)
        with gathering_state(part_of(layout), ROWS, layout) as state:
            return {name: npz.as_array(array) for name, array in state.items()}

    np.testing.assert_equal(in_ranks(3, play), [WHOLE, {}, {}])


def test_a_file_is_copied_with_the_memory_of_a_few_pieces(monkeypatch, tmp_path):
    monkeypatch.setattr(npz, "PIECE_BYTES", 100_000)
    np.savez(tmp_path / "old.npz", x=np.arange(1e6))
    tracemalloc.start()
    with (tmp_path / "new.npz").open("wb") as file:
        npz.write(file, npz.read(tmp_path / "old.npz"))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1_500_000


def test_a_large_array_of_objects_is_not_unpickled(monkeypatch, tmp_path):
    monkeypatch.setattr(npz, "PIECE_BYTES", 10)
    np.savez(tmp_path / "objects.npz", x=np.array([None] * 9))
    with pytest.raises(ValueError, match="allow_pickle"):
        npz.read(tmp_path / "objects.npz")
