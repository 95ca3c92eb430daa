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
"""
