"""The polls in which ranks agree on a meeting, with threads as ranks and messages that arrive late."""

import queue
import random
import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest

from fedsim.parallel.leads import Speed
from fedsim.parallel.meetings import Meetings


class Job:
    """Ranks on a path. Each has a thread that delivers its messages after random delays."""

    def __init__(self, size, seed):
        self.random = random.Random(seed)
        self.inboxes = [queue.SimpleQueue() for _ in range(size)]
        self.n_messages = 0
        self.ranks = [
            Meetings(SimpleNamespace(rank=rank, size=size, keep_sending=lambda: None), self._sender(rank))
            for rank in range(size)
        ]
        self._watches = [threading.Thread(target=self._watch, args=(rank,)) for rank in range(size)]
        self._n_begun = [0] * size
        self._changed = threading.Condition()

    def __enter__(self):
        for watch in self._watches:
            watch.start()
        return self

    def __exit__(self, *error):
        for inbox, watch in zip(self.inboxes, self._watches, strict=True):
            inbox.put(None)
            watch.join()

    def _sender(self, rank):
        def send(message):
            self.n_messages += 1
            for inbox in self.inboxes[:1] if rank else self.inboxes[1:]:
                inbox.put(message.decode())

        return send

    def _watch(self, rank):
        while message := self.inboxes[rank].get():
            self.dawdle()
            self.ranks[rank].receive(message)

    def dawdle(self):
        time.sleep(self.random.choice([0, 0, 0, 0.0002, 0.002]))

    def mix(self, rank):
        """Wait until the neighbours have sent their messages of this piece."""
        with self._changed:
            self._n_begun[rank] += 1
            self._changed.notify_all()
            around = slice(max(rank - 1, 0), rank + 2)
            assert self._changed.wait_for(lambda: min(self._n_begun[around]) >= self._n_begun[rank], 30)

    def play(self, body):
        for rank in self.ranks:
            rank.begin_run(0.0)
        threads = [threading.Thread(target=body, args=(rank,), daemon=True) for rank in range(len(self.ranks))]
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + 60
        while any(thread.is_alive() for thread in threads) and time.monotonic() < deadline:
            time.sleep(0.02)
            for rank in self.ranks:
                rank.on_heartbeat([0])
        assert not any(thread.is_alive() for thread in threads)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_all_ranks_get_the_same_agreements_after_the_same_pieces(seed):
    """Whoever calls and however late the messages are, no rank hangs, and every call is followed by a meeting."""
    size, n_pieces = 5, 60
    barrier = threading.Barrier(size)
    seen = [{} for _ in range(size)]
    calls = []

    def body(rank):
        needs_meeting = False
        of_calls = random.Random(seed * size + rank)
        for piece in range(n_pieces):
            job.dawdle()
            job.mix(rank)
            if piece < n_pieces - 2 * size and of_calls.random() < 0.04:
                needs_meeting = True
                calls.append(piece)
            job.ranks[rank].pace = job.random.random()
            if agreement := job.ranks[rank].finish_piece(
                partial(bool, needs_meeting), job.random.choice([0.1, 0.1, 4, 30])
            ):
                seen[rank][piece] = agreement
            if rank == 0 and piece % 7 == 0:
                job.ranks[0].compare_paces()
            if agreement and agreement.meets:
                barrier.wait(30)
                needs_meeting = False

    with Job(size, seed) as job:
        job.play(body)
    assert all(of_rank == seen[0] for of_rank in seen)
    assert all(rank.piece == n_pieces for rank in job.ranks)
    held = [piece for piece, agreement in seen[0].items() if agreement.meets]
    assert calls
    assert all(any(call <= piece <= call + size for piece in held) for call in calls)


def test_pieces_without_a_call_send_nothing():
    with Job(3, seed=0) as job:
        assert [rank.finish_piece(lambda: False) for rank in job.ranks for _ in range(100)] == [None] * 300
    assert job.n_messages == 0


@pytest.mark.slow
@pytest.mark.parametrize("slow", [0, 1])
def test_a_rank_without_messages_leads_by_ten_seconds_of_the_slowest(slow):
    """These are 40 pieces after the current one. The leader notices a signal while it waits, and both meet there."""
    met_after = [None, None]
    is_signalled = threading.Event()

    def body(rank):
        leader = job.ranks[1 - slow]
        for piece in range(1000):
            if rank == slow and piece == 1:
                while leader.piece < 41:
                    time.sleep(0.001)
                time.sleep(0.1)
                is_signalled.set()
                while leader.piece == 41:
                    time.sleep(0.001)
            arguments = (lambda: False, 0.25) if rank == slow else (is_signalled.is_set, 1e-4)
            if job.ranks[rank].finish_piece(*arguments):
                met_after[rank] = piece
                return

    with Job(2, seed=0) as job:
        job.play(body)
    assert met_after == [41, 41]


@pytest.mark.parametrize(
    ("durations", "elapsed", "lead"),
    [
        ([], 3, 0),
        ([3], 0, 3),
        ([60], 40, 0),
        ([60], 55, 1),
        ([0.01], 4, 3),
        ([0.001] * 999 + [3] * 5, 0, 3),
        ([30, 0, 0, 0, 0, 0, 2], 0, 2),
    ],
)
def test_a_rank_allows_the_pieces_that_it_can_start_within_ten_seconds(durations, elapsed, lead):
    """It allows none before it knows its speed. A slowdown counts at once, and rare long pieces are not forgotten."""
    speed = Speed(least_seconds=0.0)
    for seconds in durations:
        speed.add(seconds)
    assert speed.reach(7, elapsed).last == 7 + lead
