"""Threads that a run may use for work whose result does not depend on them, and which custom code may run in them."""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any

import torch

THREADS = ContextVar("threads", default=1)

STORES = {
    f"{verb}_{target}" for verb in ("STORE", "DELETE") for target in ("ATTR", "GLOBAL", "DEREF", "SUBSCR", "SLICE")
}
# Other parts of torch may use global settings or generators, as `torch.utils.checkpoint` does.
LAYERS = (
    "torch.nn.modules",
    "torch.nn.functional",
    "torch.functional",
    "torch._tensor",
    "torch._jit_internal",
    "fedsim.",
)
BUILT_INS = len, isinstance, min, max, sum


@contextmanager
def using_threads(count: int) -> Iterator[None]:
    """Let the runs in this context use up to `count` threads."""
    token = THREADS.set(count)
    try:
        yield
    finally:
        THREADS.reset(token)


def pool_of(count: int) -> ThreadPoolExecutor:
    """Return a pool of threads. Each computes its operations alone, because their last bits depend on that."""
    return ThreadPoolExecutor(count, initializer=torch.set_num_threads, initargs=(1,))


class SideEffect(BaseException):
    """Custom code is about to change something. Its own `except Exception` does not catch this."""


def without_side_effects(function: Callable[[], Any]) -> Any:
    """Call a function in another thread, and stop it before custom code may change more than its local variables.

    Custom code may only call layers and operations of torch, and must not be part of a backward pass.

    Raises:
        SideEffect: custom code does something else.
    """
    with pool_of(1) as pool:
        pool.submit(sys.setprofile, _watch).result()
        return pool.submit(function).result()


def _watch(frame: FrameType, event: str, called: Any) -> None:
    is_safe = True
    if event == "call" and _is_custom(frame):
        is_forward = torch._C._current_graph_task_id() == -1
        is_safe = is_forward and STORES.isdisjoint(step.opname for step in dis.get_instructions(frame.f_code))
    elif event == "call" and frame.f_back is not None and _is_custom(frame.f_back):
        is_safe = frame.f_globals.get("__name__", "").startswith(LAYERS)
    elif event == "c_call" and _is_custom(frame):
        is_operation = isinstance(called.__self__, torch.Tensor) or str(called.__module__).startswith(("torch", "math"))
        # Operations in place have names such as `add_`.
        is_safe = called in BUILT_INS or (is_operation and not called.__name__.endswith("_"))
    if not is_safe:
        raise SideEffect


def _is_custom(frame: FrameType) -> bool:
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    return package not in ("torch", "fedsim") and package not in sys.stdlib_module_names
