"""CUDA graphs for functions of tensors: record the kernels of a function once, and replay them afterwards.

The gradient of a small network consists of hundreds of kernels that take microseconds each, and launching them takes
longer than running them. A CUDA graph replays the same kernels on the same memory, and gives the same numbers.
"""

from __future__ import annotations

import warnings
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any, ClassVar

import torch

CALLS = 3  # number of calls with the same shapes before a graph is recorded for them
GRAPHS = 8  # largest number of graphs; further shapes use normal calls

Function = Callable[..., torch.Tensor]


class Recorded:
    """A function that is recorded as a CUDA graph for frequent shapes of its arguments.

    It is called normally on other devices, and if its kernels cannot be recorded because its control flow depends on
    values.

    Args:
        function: function of tensors on one device that returns a new tensor. It must only depend on their values.
    """

    _owner_reference: ClassVar[weakref.ref[Recorded] | None] = None  # the function whose graphs currently use memory

    def __init__(self, function: Function) -> None:
        """Wrap a function, so that frequent calls can be replayed as CUDA graphs."""
        self._function = function
        self._n_calls_by_shapes: Counter[Any] = Counter()
        self._graphs: dict[Any, Function] = {}  # by the shapes of the arguments
        self._shared_memory_pool: Any = None
        self._refused = False  # whether torch has failed to record the function

    def __call__(self, *arguments: torch.Tensor) -> torch.Tensor:
        """Return the function's value."""
        if arguments[0].device.type != "cuda" or self._refused:
            return self._function(*arguments)
        shapes = tuple((tuple(argument.shape), argument.dtype) for argument in arguments)
        if shapes not in self._graphs:
            self._record_if_frequent(shapes, arguments)
        function = self._graphs.get(shapes, self._function)
        return function(*arguments)

    def _record_if_frequent(self, shapes: Any, arguments: tuple[torch.Tensor, ...]) -> None:
        """Count a call with these shapes, and record a graph for them after more than `CALLS` calls.

        Nothing is recorded if this object already has `GRAPHS` graphs.
        """
        self._n_calls_by_shapes[shapes] += 1
        if self._n_calls_by_shapes[shapes] <= CALLS or len(self._graphs) == GRAPHS:
            return
        # To save GPU memory, only one `Recorded` object has graphs at a time. This deletes those of the previous one.
        self._take_over_graph_memory()
        try:
            self._graphs[shapes] = self._record(arguments)
        except RuntimeError:
            # The function cannot be captured, so it runs directly from now on.
            self._refused = True

    def _take_over_graph_memory(self) -> None:
        """Make this object the only owner of CUDA graphs, and delete those of the previous owner.

        A study keeps all its problems but runs them one by one, so the old graphs would only use up memory.
        """
        weak_reference = Recorded._owner_reference
        previous_owner = None if weak_reference is None else weak_reference()  # None if it no longer exists
        if previous_owner is not None and previous_owner is not self:
            previous_owner._graphs = {}
            previous_owner._n_calls_by_shapes = Counter()
            previous_owner._shared_memory_pool = None
        Recorded._owner_reference = weakref.ref(self)

    def _record(self, arguments: tuple[torch.Tensor, ...]) -> Function:
        """Return a function that replays the kernels on copies of its arguments, in memory that all graphs share."""
        static_inputs = [argument.clone() for argument in arguments]
        # A function that makes the host wait cannot be captured. A failed capture can leave torch's allocator in a
        # state in which it never reclaims the memory that NCCL has used, so this call must find out first.
        earlier_mode = torch.cuda.get_sync_debug_mode()
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Synchronization debug mode is a prototype")
            torch.cuda.set_sync_debug_mode("error")
            try:
                self._function(*static_inputs)
            finally:
                torch.cuda.set_sync_debug_mode(earlier_mode)

        self._shared_memory_pool = self._shared_memory_pool or torch.cuda.graph_pool_handle()
        graph = torch.cuda.CUDAGraph()
        # Other threads may use the device.
        capture = torch.cuda.graph(graph, pool=self._shared_memory_pool, capture_error_mode="thread_local")
        # After a failed capture, torch stays on its side stream. The outer context returns to the current one.
        with torch.cuda.stream(torch.cuda.current_stream()), capture:
            static_output = self._function(*static_inputs)

        def play(*arguments: torch.Tensor) -> torch.Tensor:
            """Copy the arguments into the graph's input tensors and replay it, which overwrites `static_output`."""
            for static_input, argument in zip(static_inputs, arguments, strict=True):
                static_input.copy_(argument)
            graph.replay()
            return static_output.clone()

        return play
