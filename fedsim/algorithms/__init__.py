"""Optimisation methods. The docstring of each class has its formulas, options and reference.

A path starts in this package, or else in `fedsim`:

- What happens in a federated round? See `CommonRound.round` in `federated.py`; attacks: `engine/features/adversary.py`
  and `data/changed_records.py`.
- How do methods with a server run on a graph? `private_gossip.py`, `zo_gossip.py` and `moe/gossip.py` reuse their local
  work, and track the mean.
- How does a round free its old state? See `only_fields` in `steps.py`, and then `del`. A caller that holds the state
  keeps all of it.
- Where are a step, a tracker and the soft threshold computed? See `api/one_pass.py`, with the bits of torch.
"""
