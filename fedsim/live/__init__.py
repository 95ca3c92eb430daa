"""Real clocks: gradients as fast as processes compute them, and gossip as in a real deployment.

A live run records a trace. Replaying it in one process gives the same result, bit for bit, because of these rules:

- *Ordered offers* (`gossip.py`). One end of each edge, its start, owns the edge's clock. Waits follow the direction of
  edges, so they cannot form a cycle. An exchange takes two messages, and both ends use exactly the two values that were
  sent.
- A gradient is two events (`node_events.py`): *read* copies the point, *apply* adds the gradient. Gossip continues
  while the gradient is computed.
- The trace (`trace.py`) has an entry for each event of a node, in order: kind, time (the node's own, float64), edge,
  and number of the offer. There is no shared clock.
- Time is real time since the start, divided by a recorded unit: the time of one gradient. The unit is longer if the
  links, on which real exchanges are timed, could not carry the rates, since DADAO diverges below them. The run
  reports the wanted and the achieved rates of each edge.

Messages use TCP between the ranks with every launcher, since it was measured to be faster than MPI or gloo for this
traffic and does not slow down the gradients. Ranks that share memory put messages above 16 kB there, and TCP only
carries their headers (`shared.py`). This saves two copies at each end. At 800 kB, these copies took most of the time
that gossip takes from the gradients.

One thread per rank communicates. It blocks and never spins. If a peer does not accept the rest of a message, the thread
receives in the meantime, because two ranks may send each other more than the buffers hold. Within a host, the buffers
of connections are limited to a size that fits into a cache. With the sizes that Linux chooses, 800 kB took four times
as long.

Before each observation, the ranks complete all exchanges by an end protocol, which takes 0.3 to 20 ms: start no new
offers, answer the open ones, empty the queues, send a last message to each neighbouring rank, and serve until all have
sent theirs. The clocks stand still while the state is read. So an observation shows the same time on all ranks, and is
written to disk at once, as is a checkpoint. If every node recorded its state at its own time, the clocks could
continue, but nothing could be written before the end, and an error would lose all results.

A path starts in this package, or else in `fedsim`:

- What do live gossip and live mailboxes share? The clock and the trace: `live/recording.py`; TCP:
  `live/connections.py`. `live/mesh.py` only suits gossip, since its fixed frames and shared memory rely on one exchange
  at a time.
"""
