"""The judge of `rankings.yaml`, who never reveals a value."""

import numpy as np

IDEAL = np.array([0.2, 0.9, 0.4, 0.7, 0.1])


def favourites(points: np.ndarray, node: int) -> np.ndarray:
    """Return the numbers of the three points that are closest to the ideal one, starting with the closest."""
    return np.argsort(np.abs(points - IDEAL).sum(axis=1))[:3]
