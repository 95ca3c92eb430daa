"""The engine of asynchronous methods: gradients and exchanges happen one by one, at random times.

`run.py` has the loop, and `clocks.py` decides which event comes next. `plain.py` defines the meaning of an event in
simple code. `kernel.py` and `waves.py` are fast, and give the same results, identical bit for bit.

It may import the shared modules of `engine` and `engine.communication`, but not `engine.rounds`.
"""
