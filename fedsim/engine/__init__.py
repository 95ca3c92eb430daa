"""Runs algorithms: rounds and events, the requests of nodes, and the counts of their costs.

**Nodes and rows.** A topology puts its nodes once into an order that keeps neighbours close (reverse Cuthill-McKee, or
the user's order with `order: given`). Every process holds a contiguous range of this order, so results do not depend on
which process holds which nodes. An index into the order is called a position. Data, random numbers and results use the
user's node numbers instead. The state has one row per node of this process: torch tensors, float64 by default. Compiled
CPU kernels work on the same memory without a copy.

**Folders.** `rounds` and `events` are the two engines. `network` answers the requests of nodes, and `features` has the
optional parts of synchronous runs. This folder has what they share: the interface of a runner (`runner.py`), the
oracle, which computes and counts gradients (`oracle.py`), random streams, and the states of nodes. Engines may import
the mathematical packages and `parallel`, but no scenario, result or command.

**Sums.** Floating-point sums depend on their order, so the order is fixed everywhere. Neighbours are added in ascending
position (`communication/mixing.py`), and global sums follow a binary tree over all positions (`sums.py`).
Therefore, results do not depend on the number of processes, not even in the last bit.

A path starts in this package, or else in `fedsim`:

- How is a request (such as `Mix`) answered, and what does it cost? See `communication/answers.py` and `parts.py` there;
  the lengths of compressed messages: `compression/packets.py`.
- What does a receiver get over an imperfect channel? See `features/channel.py`; the random faults:
  `communication/faults.py`; the kept messages: `inbox.py` there; noise in gossip: `NoisyRules` in `events/plain.py`.
- Where does gradient noise come from? The draws: `noisy_gradients.py`; their order: `oracle.py` and
  `events/gradients.py`; refused methods: `runtime/noiseless_methods.py`.
- How is a mixing accelerated? The polynomial: `topology/chebyshev.py`; its steps: `features/chebyshev.py`; optimal
  weights: `topology/optimal_weights.py`.
- What do the processes really send? To neighbours: `communication/halo.py`; other packets: `wire.py` there; dense sums:
  `sums.py`.
- Which costs of a round count, after a deadline or a budget? See `costs.py`; every computation passes through
  `Block.spend`.
- What is random, and from which seed? See `streams.py`; minibatches: `sampling.py`; events: `events/draws.py`; the
  items of a route: `compression/item_draws.py`; data and partitions: `data/draws.py`; private noise:
  `features/noise.py`, and its seed in a simulation: `runtime/noise_seed.py`.
- Why does an observation copy no large models? See `row_blocks.py`; the clients' rows: `rounds/state_blocks.py`.
- Which rules of a custom method are checked in its run? See `rounds/rules.py` and `downloads.py` there; for subclasses
  of federated methods: `algorithms/subclass_guards.py`.
"""
