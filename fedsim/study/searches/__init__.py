"""Searches for hyper-parameters: they propose cells, and `fedsim.study.execution` simulates their runs.

The open search needs no ranges, and starts in `open_search.py`. A search over given ranges is in `optuna_search.py`.
"""
