"""The helper of the examples. Its problem has 6 nodes with 10 records each, and a model of 4 numbers, or 32 bytes."""

import tempfile

import fedsim

RIDGE = {"kind": "ridge", "l2": 0.1, "data": {"kind": "synthetic_regression", "samples": 10, "dim": 4}}


def last_row(algorithm, rounds=20, **sections):
    """Run an algorithm, and return its last metrics and counts."""
    usual = {"topology": {"kind": "server", "n": 6}, "problem": RIDGE, "schedule": {"horizon": rounds}}
    return fedsim.run(algorithm=algorithm, **usual | sections, folder=tempfile.mkdtemp()).metrics.iloc[-1]
