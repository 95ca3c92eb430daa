"""The noise that an observer sees has the size that the guarantee needs, and never repeats.

The multiplier is so large that a release consists of its noise. The expected sizes follow from the definition of the
sensitivity: the largest change of a release that one record or one client can cause.
"""

import numpy as np
import pytest
from scipy.stats import kstest
from support.private_cases import played, prepared

from fedsim.engine.features.noise import Noise
from fedsim.parallel.layout import Layout

Z = 1e6
RADIUS = 0.7
WORKERS = 5
RECORDS = 113  # of the smallest worker
ROUNDS = 60
SGD = {"kind": "dp_sgd", "eta": 1e-9, "clip_grad": RADIUS, "batch_rate": 0.2}
FEDAVG = {"kind": "dp_fedavg", "eta": 1e-9, "server_eta": 1e-9, "clip_model": RADIUS}
USER = {"unit": "user"}
CASES = {
    "all records, replaced": (SGD | {"batch_rate": 1}, {"relation": "replace_one"}, 2 / (WORKERS * RECORDS)),
    "sampled records": (SGD, {}, 1 / (0.2 * WORKERS * RECORDS)),
    "sampled records, replaced": (SGD, {"relation": "replace_one"}, 2 / (0.2 * WORKERS * RECORDS)),
    "secure aggregation": (SGD, {"trust": "secagg"}, 1 / (0.2 * WORKERS * RECORDS)),
    "two honest workers": (SGD, {"trust": "secagg", "honest": 2}, (WORKERS / 2) ** 0.5 / (0.2 * WORKERS * RECORDS)),
    "local": (SGD, {"trust": "local"}, 1 / (0.2 * RECORDS)),
    "sampled clients": (FEDAVG | {"client_rate": 0.4}, USER, 1 / (0.4 * WORKERS)),
    "local clients": (FEDAVG, USER | {"trust": "local", "relation": "replace_one"}, 2),
}


def observed(algorithm, privacy, names, rounds):
    """Return the name and the rows of every release."""
    privacy = {"relation": "zero_out", "multipliers": dict.fromkeys(names, Z)} | privacy
    releases = []
    run = prepared(algorithm, privacy=privacy, n=WORKERS, rounds=rounds)
    played(run, rounds, taps=[lambda request, rows: releases.append((request, rows.copy()))])
    return releases


@pytest.mark.parametrize("name", CASES)
def test_the_noise_is_the_multiplier_times_the_sensitivity(name):
    """With at least 1,800 numbers, the standard deviation is within 6 %."""
    algorithm, privacy, sensitivity = CASES[name]
    releases = observed(algorithm, privacy, ["model" if "clip_model" in algorithm else "gradient"], ROUNDS)
    assert np.std([rows for _, rows in releases]) == pytest.approx(Z * RADIUS * sensitivity, rel=0.06)


@pytest.mark.slow
def test_local_steps_have_new_noise_of_the_right_size():
    """No two noisy rows of a run point in the same direction."""
    radii = {"clip_grad": RADIUS, "clip_diff": RADIUS, "clip_local": RADIUS}
    algorithm = {"kind": "diff2_bvr_l_sgd", "eta": 1e-9, "restart_period": 3, "local_steps": 4, "batch_rate": 0.6}
    releases = observed(algorithm | radii, {}, ["refresh", "difference", "local"], 20)
    local = [(request, request.charge.worker, rows) for request, rows in releases if request.charge.name == "local"]
    noise = np.array([rows[worker] / float(request.radius[worker, 0]) for request, worker, rows in local])
    assert noise.std() == pytest.approx(Z / (0.6 * RECORDS), rel=0.06)
    correlations = np.corrcoef(noise) - np.eye(len(noise))
    assert np.abs(correlations).max() < 0.8


def test_secure_numbers_are_normal_and_each_edge_has_its_own():
    """Both ends of an edge get the same ones, but another attempt does not."""
    layout = Layout(prepared(SGD).topology)
    noise, other = (Noise(layout, None, has_edges=True) for _ in range(2))
    edges = noise.of_edges("a", 0, 20_000, np.arange(2))
    assert (noise.of_edges("a", 0, 20_000, np.array([1])) == edges[1]).all()
    further = [
        source.of_edges(*place, 20_000, np.arange(1))
        for source, *place in ((noise, "b", 0), (noise, "a", 1), (other, "a", 0))
    ]
    rows = np.vstack([edges, *further, noise.common_normal("a", 0, 20_000)])
    assert min(kstest(row, "norm").pvalue for row in rows) > 1e-8
    assert np.abs(np.corrcoef(rows) - np.eye(len(rows))).max() < 0.05
