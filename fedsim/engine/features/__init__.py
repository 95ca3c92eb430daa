"""Optional parts of synchronous runs, such as budgets, noise, attacks and the privacy guard, with one file for each.

A feature is a subclass of `fedsim.engine.feature.Feature`. `order.py` lists all features, and gives the reasons for
their order. A run imports only the features that it uses.

Features may import the shared modules of `engine` and `engine.communication`, but no engine.
"""
