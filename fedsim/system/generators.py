"""The global random generators of Python, NumPy and torch, which custom functions may use."""

from __future__ import annotations

import random
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray


def seed_global_generators(seed: int, *, with_torch: bool = True) -> None:
    """Make the global generators of Python, NumPy and torch follow a seed, including those of GPUs.

    Their earlier states are lost. To get them back afterwards, call this function inside the context `seeded`.

    Args:
        seed: a non-negative integer.
        with_torch: whether to seed torch's generators, too.
    """
    random.seed(int(seed))
    np.random.seed(int(seed) % 2**32)  # noqa: NPY002 - users' code draws from the old generator
    if with_torch:
        for generator in _torch_generators():
            # `torch.manual_seed` takes a millisecond.
            generator.manual_seed(int(seed))


@contextmanager
def seeded(seed: int | None = None, *, with_torch: bool = True) -> Iterator[None]:
    """Seed the global generators while custom code runs, and restore their states afterwards.

    Args:
        seed: it must depend only on the run's seed and on the computation, not on the process. With None, the caller
            seeds the generators later with `seed_global_generators`.
        with_torch: whether to include torch's generators.
    """
    restore = _restorer(with_torch)
    if seed is not None:
        seed_global_generators(seed, with_torch=with_torch)
    try:
        yield
    finally:
        restore()


def repeater() -> Callable[[], AbstractContextManager[None]]:
    """Remember the current states of the global generators, and return a context manager that replays them.

    Each `with` block of that manager starts from the remembered states, and so draws the same random numbers.
    """
    rewind = _restorer(with_torch=True)

    @contextmanager
    def repeating() -> Iterator[None]:
        # Without a seed, `seeded` only restores the caller's states at the end.
        with seeded():
            rewind()
            yield

    return repeating


def _restorer(with_torch: bool) -> Callable[[], None]:
    """Return a function that gives the global generators their current states again."""
    python_state = random.getstate()
    numpy_state: Any = np.random.get_state()  # noqa: NPY002
    if isinstance(numpy_state, tuple):
        # NumPy restores its 624 words one by one, which is four times as fast from a list as from an array.
        numpy_state = (numpy_state[0], numpy_state[1].tolist(), *numpy_state[2:])
    generators = _torch_generators() if with_torch else ()
    torch_states = [(generator, generator.get_state()) for generator in generators]

    def restore() -> None:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
        for generator, state in torch_states:
            generator.set_state(state)

    return restore


def generator_states() -> dict[str, Any]:
    """Return the states of the generators by library, so that they can be compared."""
    numpy_state: Any = np.random.get_state()  # noqa: NPY002
    return {
        "Python": random.getstate(),
        "NumPy": tuple(part.tobytes() if isinstance(part, np.ndarray) else part for part in numpy_state),
        "torch": [generator.get_state().numpy().tobytes() for generator in _torch_generators()],
    }


def seed_at(point: NDArray[Any], node: int = 0) -> int:
    """Return a seed for computations at a point outside of the rounds, such as a recorded metric."""
    return zlib.crc32(np.ascontiguousarray(point).tobytes(), node)


def _torch_generators() -> list[torch.Generator]:
    """Return torch's global generators; none if torch is not imported, as in processes that evaluate a function."""
    torch = sys.modules.get("torch")
    if torch is None:
        return []
    return [torch.default_generator, *(torch.cuda.default_generators if torch.cuda.is_initialized() else ())]
