"""The problem of `charging.yaml`: vehicles charge at different times, and share one connection to the grid."""

import cvxpy as cp
import numpy as np

import fedsim


def vehicles(n: int, seed: int, hours: int = 8, share: float = 1.2) -> fedsim.Program:
    """Return a linear programme. In each hour, the fleet may draw `share` kW for each of its vehicles."""
    rng = np.random.default_rng(seed)
    tariff = rng.uniform(0.2, 0.4, hours)  # per kWh
    # Each vehicle is plugged in for half of the hours, and needs less than a fair split of the limit gives it.
    is_plugged = (np.arange(hours) + np.arange(n)[:, None] * hours // n) % hours < hours / 2
    most = rng.uniform(3, 5, (n, 1)) * is_plugged  # kW
    fair = np.minimum(most, share * n / np.maximum(is_plugged.sum(axis=0), 1))
    needed = rng.uniform(0.6, 0.9, n) * fair.sum(axis=1)  # kWh

    def vehicle(node, power):
        return tariff @ power, [power >= 0, power <= most[node], cp.sum(power) >= needed[node]], [power <= share]

    return fedsim.Program(vehicle, n, hours)
