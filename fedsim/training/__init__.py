"""Runs a method as the optimiser of a user's training loop, with one node in each process.

`optimizer.py` has the public class. It connects the user's `model` with a driver: `rounds` for synchronous methods, and
`gossip` for asynchronous ones. Both use the engines of simulations, so that no method has a second implementation.
`huggingface.py` and `lightning.py` have the callbacks of trainers. Nothing else in fedsim imports this package.

A path starts in this package, or else in `fedsim`:

- How does a method run in a user's training loop? `training/rounds.py` suspends the engine in `Problem.gradient`;
  asynchronous methods: `training/gossip.py`.
"""
