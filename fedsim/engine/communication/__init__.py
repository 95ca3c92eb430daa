"""Communication between nodes: the results of requests such as `Mix` and `Sum`, and their costs.

`answers.py` is the entry. The other modules plan which rows the processes exchange, and add them in a fixed order, on
the CPU or on a GPU. The time that a message takes belongs into `fedsim.cluster`.

It may import the shared modules of `engine`, but no engine and no feature.
"""
