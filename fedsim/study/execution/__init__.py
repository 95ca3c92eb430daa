"""Simulates the runs of a study: in this process, in workers, on the ranks of a job, or on an executor.

`driver.py` is the entry, and chooses among these ways.
"""
