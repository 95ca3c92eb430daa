"""Ranks as threads of one process, so that tests of what lies above a transport need no launcher."""

import queue
import threading

from fedsim.parallel.transport import CHANNELS, COLLECTIVE, PLAIN, Transport


class ThreadTransport(Transport):
    """One rank of a few that share a table of mailboxes."""

    kind = "threads"

    def __init__(self, rank, mail):
        self.rank, self.size = rank, len(mail)
        self._mail = mail

    def start_any(self, sends, sources, channel=PLAIN):
        for peer, buffer in sends.items():
            self._mail[peer][self.rank][channel].put(buffer.copy())
            self.bytes_sent += buffer.nbytes
        return lambda: {peer: self._mail[self.rank][peer][channel].get(timeout=60) for peer in sources}

    def start(self, sends, receives, channel=PLAIN):
        finish = self.start_any(sends, receives, channel)

        def wait():
            for peer, message in finish().items():
                receives[peer][:] = message

        return wait

    def broadcast(self, buffer):
        if self.rank:
            return self._mail[self.rank][0][COLLECTIVE].get(timeout=60)
        for mailboxes in self._mail[1:]:
            mailboxes[0][COLLECTIVE].put(buffer.copy())
        return buffer


def in_ranks(size, play):
    """Return what `play(transport)` gives on each of `size` ranks; the first mistake is raised here."""
    mail = [[[queue.SimpleQueue() for _ in CHANNELS] for _ in range(size)] for _ in range(size)]
    found, mistakes = [None] * size, []

    def body(rank):
        try:
            found[rank] = play(ThreadTransport(rank, mail))
        except Exception as error:
            mistakes.append(error)

    threads = [threading.Thread(target=body, args=(rank,)) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if mistakes:
        raise mistakes[0]
    return found


def local_shard(arrays, rows, layout):
    """Return this rank's part of a complete state. `rows` names the arrays that have one row per node, and are cut."""
    return {name: a[layout.lo : layout.hi] if name in rows else a for name, a in arrays.items()}
