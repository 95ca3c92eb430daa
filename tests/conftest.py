"""Sets the machine as a run sets it, and keeps down the time that tests spend on imports and garbage."""

import gc
import os
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import settings

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.pop("PYTHON_EXEC", None)  # This process may be a fork, but a real torchrun must start real interpreters.
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
os.environ.setdefault("FEDSIM_CORES", "1")  # tests run beside each other: their studies start no further processes

gc.set_threshold(50_000, 20, 100)  # Imports and the compiler create millions of objects.

settings.register_profile("the same every time", derandomize=True, deadline=None)  # on a busy machine, too
settings.load_profile("the same every time")
# Hypothesis would parse all imported modules for constants. That takes seconds, and its examples would depend on the
# tests that have run before.
providers = sys.modules.get("hypothesis.internal.conjecture.providers")  # Old versions have neither name.
if hasattr(providers, "_get_local_constants"):
    providers._get_local_constants = providers.Constants

# No test cuts the power, so none needs to wait for the disk.
os.fsync = lambda descriptor: None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(specs):
    """The processes that share the tests are forks, so the libraries are imported once for them and all their jobs."""
    from support.forked import interpreter

    if sys.platform == "linux":  # On macOS, some libraries crash in a fork.
        for spec in specs:
            spec.python = interpreter()


def pytest_collectstart():
    """The machine is set before any test file is imported. The process that only hands out tests needs no torch."""
    from fedsim.parallel.machine import prepare

    prepare()
    from support import forked  # noqa: F401 (its server gets the environment that is now set)


def pytest_itemcollected(item):
    """Every long test is slow, so the quick tests never include one."""
    if item.get_closest_marker("long"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(items):
    """The stored numbers come first. They compile many kernels, and at the end the other process would be idle."""
    items.sort(key=lambda item: item.path.name != "test_golden.py")


def pytest_collection_finish():
    """What was imported and collected stays: the garbage collector need not look through it again and again."""
    gc.freeze()


def pytest_unconfigure():
    """Triton would report its frozen objects as leaks."""
    gc.unfreeze()


@pytest.fixture(scope="module", autouse=True)
def _small_heap():
    """The same holds for the libraries and the compiled functions that the tests of a file have loaded."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _forked_workers():
    """The workers of sweeps are forks that have their libraries already. `search/test_methods.py` starts a real one."""
    from support.forked import interpreter, restore_environment

    from fedsim.study.execution import worker_pool

    start = worker_pool._worker

    @contextmanager
    def forked(gpu):
        with ExitStack() as on_exit:
            with mock.patch.object(sys, "executable", interpreter()):
                worker = on_exit.enter_context(start(gpu))
            yield worker

    with mock.patch.object(worker_pool, "_worker", forked):
        yield
    restore_environment()  # Dask sets the numbers of threads for the whole process.


@pytest.fixture(scope="session", autouse=True)
def _workers_on_request():
    """A test that asks for several cores gets workers at once, although its runs are short."""
    from fedsim.study.execution import short_runs

    with mock.patch.object(short_runs, "may_fork", side_effect=lambda: short_runs.free_cores() > 1):
        yield


@pytest.fixture(scope="session", autouse=True)
def _own_cache():
    """Tests keep solved rates in a folder of their own, so that none of them depends on an earlier session.

    Data sets that the user has brought are seen there.
    """
    data = Path.home() / ".cache" / "fedsim" / "data"
    with tempfile.TemporaryDirectory() as folder:
        if data.is_dir():
            (Path(folder) / "data").symlink_to(data)
        before = os.environ.get("FEDSIM_CACHE")
        os.environ["FEDSIM_CACHE"] = before or folder
        yield
        if before is None:
            del os.environ["FEDSIM_CACHE"]
