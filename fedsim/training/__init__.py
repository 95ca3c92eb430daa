"""Runs a method as the optimiser of a user's training loop, with one node in each process.

`optimizer.py` has the public class. It connects the user's `model` with a driver: `rounds` for synchronous methods, and
`gossip` for asynchronous ones. Both use the engines of simulations, so that no method has a second implementation.
`huggingface.py` and `lightning.py` have the callbacks of trainers. Nothing else in fedsim imports this package.
"""
