"""The function of `rankings.py`."""

import numpy as np


def rank(points, node):
    """Return the numbers of the two best points."""
    return np.argsort(np.abs(points - 0.3).sum(axis=1))[:2]
