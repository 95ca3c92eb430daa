"""Rules of a server against their definitions, at values that are not neutral."""

import numpy as np
import pytest
import torch

import fedsim
from fedsim.algorithms.robust import Krum


def test_krum_selects_the_client_with_the_nearest_neighbours():
    """With 7 clients and 2 Byzantine ones, a score has 3 neighbours."""
    generator = np.random.default_rng(0)
    for rows in generator.normal(size=(30, 7, 2)):
        scores = [sum(sorted(((row - other) ** 2).sum() for other in rows)[1:4]) for row in rows]
        np.testing.assert_array_equal(Krum(2)(torch.from_numpy(rows), None), rows[np.argmin(scores)])


def test_fltrust_scales_its_step_by_alpha(tmp_path):
    """After one round from 0, the model is proportional to it."""
    sections = {"topology": {"kind": "server", "n": 5}, "schedule": {"horizon": 1}}
    sections["problem"] = {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "rows"}}
    whole, part = (
        fedsim.run(sections, algorithm={"kind": "fltrust", "eta": 0.5, "alpha": alpha}, folder=tmp_path / str(alpha))
        for alpha in (1, 0.3)
    )
    assert whole.model().any()
    np.testing.assert_allclose(part.model(), 0.3 * whole.model(), rtol=1e-12)


def test_fltrust_checks_the_clients_of_a_custom_function(tmp_path):
    """A negative number would otherwise select a client from the end."""
    sections = {"topology": {"kind": "server", "n": 5}, "problem": {"kind": "quadratic", "dim": 2}}
    algorithm = {"kind": "fltrust", "eta": 0.1, "participants": lambda k, n, rng: [-1]}
    with pytest.raises(fedsim.FedsimError, match="client numbers from 0 to 4"):
        fedsim.run(sections, algorithm=algorithm, schedule={"horizon": 1}, folder=tmp_path)
