"""The parts of a comparison of runs: curves, groups of runs, the conclusion, the tuning, and tables.

The public functions that use them are in `results/compare.py` and `results/clients.py`.

These modules read result folders. They import no figure and no plotting library, and never run a scenario.
"""
