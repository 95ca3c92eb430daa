"""CUDA graphs for functions of tensors: record the kernels of a function once, and replay them afterwards.

The gradient of a small network consists of hundreds of kernels that take microseconds each, and launching them takes
longer than running them. A CUDA graph replays the same kernels on the same memory, and gives the same numbers.
"""

from __future__ import annotations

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

    _holder: ClassVar[weakref.ref[Recorded] | None] = None  # the function whose graphs currently use memory

    def __init__(self, function: Function) -> None:
        self._function = function
        self._calls: Counter[Any] = Counter()
        self._graphs: dict[Any, Function] = {}
        self._pool: Any = None
        self._refused = False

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

        This function keeps at most `GRAPHS` graphs. Recording frees the graphs of another `Recorded` function.
        """
        self._calls[shapes] += 1
        if self._calls[shapes] <= CALLS or len(self._graphs) == GRAPHS:
            return
        self._delete_graphs_of_other_functions()
        try:
            self._graphs[shapes] = self._record(arguments)
        except RuntimeError:
            # The function cannot be captured, so it runs directly from now on.
            self._refused = True

    def _delete_graphs_of_other_functions(self) -> None:
        """Delete the graphs of other functions, because a study keeps all its problems but runs them one by one."""
        last_recorder = None if Recorded._holder is None else Recorded._holder()
        if last_recorder is not None and last_recorder is not self:
            last_recorder._graphs = {}
            last_recorder._calls = Counter()
            last_recorder._pool = None
        Recorded._holder = weakref.ref(self)

    def _record(self, arguments: tuple[torch.Tensor, ...]) -> Function:
        """Return a function that replays the kernels on copies of its arguments, in memory that all graphs share."""
        static_inputs = [argument.clone() for argument in arguments]
        self._pool = self._pool or torch.cuda.graph_pool_handle()
        graph = torch.cuda.CUDAGraph()
        # Other threads may use the device.
        capture = torch.cuda.graph(graph, pool=self._pool, capture_error_mode="thread_local")
        # After a failed capture, torch stays on its side stream. The outer context returns to the current one.
        with torch.cuda.stream(torch.cuda.current_stream()), capture:
            value = self._function(*static_inputs)

        def play(*arguments: torch.Tensor) -> torch.Tensor:
            """Copy the arguments into the graph's input tensors and replay it, which overwrites `value`."""
            for static_input, argument in zip(static_inputs, arguments, strict=True):
                static_input.copy_(argument)
            graph.replay()
            return value.clone()

        return play
