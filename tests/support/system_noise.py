"""Seeds the secure noise of this process, so that no statistical test fails by chance. Import both fixtures.

Only the bytes of the operating system are replaced, by a stream that continues from run to run. So the code that turns
them into noise is still tested, and two protecting runs still differ. Tests of other processes need bounds that chance
exceeds less than once in a billion runs.
"""

import random
from types import SimpleNamespace
from unittest import mock

import pytest

from fedsim.engine.features import noise


def _seeded():
    return mock.patch.object(noise, "os", SimpleNamespace(urandom=random.Random(0).randbytes))


@pytest.fixture(scope="module", autouse=True)
def noise_of_module():
    """Several tests may share the run of a fixture."""
    with _seeded():
        yield


@pytest.fixture(autouse=True)
def noise_of_test():
    """A test has the same noise, whichever tests have run before it."""
    with _seeded():
        yield
