"""A described cluster: how long a run would take on nodes and links of given speeds.

The engine records which nodes compute how much, and which messages they send (`fedsim/cluster/activity.py`). The
simulated time follows from this record and the description of the cluster alone. Rank 0 computes it when it is
requested. So a clock does not change the results of a synchronous run, and a finished run can be timed on any other
cluster.

Asynchronous methods follow the live protocol on simulated clocks. Their schedule (`gossip.py`) does not depend on the
values of the models. So every rank computes the same schedule, and one compiled loop replays it (`live/replay.py`),
with the same result as a replayed live run, bit for bit. Failures are sampled from the run's random streams by edge or
node and round, independently of the method.

A path starts in this package, or else in `fedsim`:

- How long does a round take on a cluster? See `clock.py`; the links of a message: `wiring.py`; finished runs on another
  cluster: `study/retime.py`.
- What happens if nodes have unequal speeds, or links are too slow for gossip? The rules: `api/speeds.py`; simulated:
  `runtime/pacing.py`, `events.py`; measured: `live/runner.py`, `live/unit.py`, `training/gossip.py`.
"""
