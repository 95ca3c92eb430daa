"""The objectives of the nodes. There are three families, each in a folder: `analytic`, `networks` and `black_boxes`.

This folder has what they share: the keys of scenarios (`parameters.py`, `network.py`), composite terms, the weights of
the nodes, held-out records and the minimiser. `models` has architectures of neural networks.

Problems may import `api`, `data` and `components`, but no engine, no scenario and no result.
"""
