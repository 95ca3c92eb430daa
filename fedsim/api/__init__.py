"""Interfaces for custom algorithms and problems: base classes, requests, and the objects that the engine passes on.

**Rounds.** A synchronous algorithm contains no communication code. Its method `round` is an `async def` that computes
with a block of rows and awaits requests (`requests.py`):

    async def round(self, s, k, f, rng):
        g = f.gradient(s.x, self.batch, rng)
        y = await Mix(s.y + g - s.g, starts_at_zero=True)     # tracks the mean gradient
        x = await Mix(f.prox(s.x - self.eta * y, self.eta))
        return State(x, y, g)

States and results of requests have one row per node, `[rows, dim]`. Values that all nodes share are `[1, dim]`. The
fields of a state are declared as `Rows` or `Shared`, independently of their shape. A federated method has no separate
server code: every block awaits a `Sum` and computes the same server step from it on shared values. The block size is a
setting of the engine, and an algorithm must not depend on it.

**Cohorts.** `cohort` selects the participating clients of a round with shared random numbers. The round then sees only
the rows of these clients. All other clients keep their state.

**Step sizes.** A parameter declared as `StepSize` may follow a schedule. The algorithm sees a number in every round,
because the engine replaces the schedule. In an asynchronous algorithm, the schedule follows the gradient count of each
node.

**Events.** A linear asynchronous algorithm is a table of coefficients (`dynamics.py`), which a compiled kernel
simulates. Non-linear algorithms, for example with clipping, Adam or compressed gossip, are an `EventAlgorithm`. They
define flow, gradient, message and gossip as functions of rows. A simpler and slower loop simulates them with the same
clocks, counts and records.

**Mailboxes.** In a `MailboxAlgorithm`, a node wakes on its own clock, reads the messages that have arrived, computes,
and sends one-way messages. Its functions see one node, and its schedules follow the time.

**Problems** implement `gradient(x, nodes, batch)` on rows in torch, and optionally a compiled gradient for asynchronous
algorithms. These always use the compiled gradient if it exists, so the choice never depends on machine, device or
block. Data of different length per node is stored flat with offsets, or padded to the maximum over all nodes, never to
the maximum of a block.
"""
