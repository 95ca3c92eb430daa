"""Finds out why a run is refused, diverges or is bound to be poor, and which overrides correct it.

`advisor.py` is the entry. `tables.py` examines the records, and `methods.py` fits the method to the corrected problem.
`private.py` does both from public facts alone. Advice never changes a run.
"""
