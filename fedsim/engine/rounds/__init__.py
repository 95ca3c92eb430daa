"""The engine of synchronous methods: it runs `start` and `round` for all nodes, block by block.

`run.py` has the loop, `clients.py` the rounds in which only some clients of a server participate, and `pooled.py` the
training of one model on all records. Optional parts of a round belong into `engine.features`.

It may import the shared modules of `engine`, `engine.communication` and the list of features, but not
`engine.events`.
"""
