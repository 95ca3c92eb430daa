"""A lane records a node's training step as a CUDA graph, and replays it on a separate stream.

The graph has the kernels of the plain loop, so dropout, batch norm and mixed precision need no code here. Only change
the order of captures, streams and events if you can try it on a GPU. The imitated device cannot show their races.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, MutableMapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_flatten, tree_map

from fedsim.problems.networks.augment import Augment
from fedsim.problems.networks.loop import Loop
from fedsim.system.generators import generator_states, repeater

STEPS_BEFORE_RECORDING = 3  # Libraries choose their algorithms and get their workspace for the stream.
LARGEST_DIFFERENCE = 0.01  # of a replay, relative to the plain step. Atomic additions have no fixed order.


class NotReplayable(Exception):
    """A step does something that a CUDA graph would not repeat. The arguments are the reason and the remedy."""


class Batch(NamedTuple):
    """The record numbers and the weights of a step. If a Dataset was `read`, its tensors on the GPU follow."""

    tensors: list[torch.Tensor]
    read: Any = None  # the inputs and the labels, whose other parts a recording fixes

    def terms(
        self, loop: Loop, record_numbers: torch.Tensor, weights: torch.Tensor, augment: Augment | None
    ) -> Iterator[torch.Tensor]:
        """Yield the `terms` of the loop for one pass over records of equal weight, without reading the weights."""
        if not loop.plain_loop_reason:
            yield from loop.terms(record_numbers, weights, augment)
            return
        tensors = iter(self.tensors[2:])
        read = _mapped(lambda leaf: next(tensors) if is_on_gpu(leaf) else leaf, self.read)
        inputs, labels = read or loop.feed(record_numbers)
        yield weights.sum() * loop.step(inputs if augment is None else augment(inputs), labels).loss

    def cloned(self) -> Batch:
        return Batch([tensor.clone() for tensor in self.tensors], self.read)


def is_on_gpu(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not value.is_cpu


def pieces_of(value: Any) -> Iterator[Any]:
    """Yield the structure and the leaves of a batch. Unlike torch, this also opens the mappings of libraries."""
    leaves, structure = tree_flatten(value)
    yield structure
    for leaf in leaves:
        yield from (type(leaf), *pieces_of(dict(leaf))) if isinstance(leaf, MutableMapping) else [leaf]


def _mapped(function: Callable[[Any], Any], value: Any) -> Any:
    def of_leaf(leaf: Any) -> Any:
        if not isinstance(leaf, MutableMapping):
            return function(leaf)
        mapping = copy(leaf)
        mapping.update(_mapped(function, dict(leaf)))
        return mapping

    return tree_map(of_leaf, value)


def agree(plain: Sequence[torch.Tensor], other: Sequence[torch.Tensor], network: Loop) -> bool:
    """Return whether two steps have the same gradient and the same new buffers, up to rounding."""
    tolerance = min(network.effects.epsilon**0.5, LARGEST_DIFFERENCE)
    return all((b - a).norm() <= tolerance * a.norm() for a, b in zip(plain[:2], other, strict=False))


class Recording(NamedTuple):
    """A step's graph, with the tensors that it reads and writes, and the parameters that get no gradient."""

    lane: Lane
    graph: torch.cuda.CUDAGraph
    inputs: list[torch.Tensor]  # the model, its buffers, and the tensors of the batch
    outputs: list[torch.Tensor]  # the gradient, the new buffers, and the loss
    without_gradient: list[int]

    def replay(self, inputs: Sequence[torch.Tensor]) -> None:
        """Start the step on the current stream, with the random numbers that the plain loop would use now."""
        torch._foreach_copy_(self.inputs, list(inputs))  # pyright: ignore[reportPrivateImportUsage]
        self.lane.generator.set_state(self.lane.default_generator.get_state())
        self.graph.replay()


class Lane:
    """A copy of the network with a separate stream, random generator and pool of memory."""

    def __init__(self, network: Loop) -> None:
        layout = network.layout
        self._network = network
        self.stream = torch.cuda.Stream()
        self.default_generator = torch.cuda.default_generators[layout.initial.device.index]
        self.generator = self.default_generator.clone_state()
        self._point = layout.initial.clone()
        self._gradient = torch.empty_like(layout.initial)
        self._buffers = layout.initial_buffers.clone()
        self._memory = torch.cuda.graph_pool_handle()
        self._graphs: list[torch.cuda.CUDAGraph] = []
        self.recordings: dict[Hashable, Recording] = {}  # by the shape of their batch

    def record(self, shape: Hashable, x: torch.Tensor, buffers: torch.Tensor, batch: Batch) -> None:
        """Add a recording whose replay agrees with the plain step, unless this step is not finite.

        Call it on the lane's stream. It leaves the global generators unchanged.
        """
        static = batch.cloned()
        self._point.copy_(x)
        self._buffers.copy_(buffers)
        from_start = repeater()
        expected = []
        for _ in range(STEPS_BEFORE_RECORDING):
            with from_start():
                before = _host_generator_states()
                for own, given in zip(static.tensors, batch.tensors, strict=True):  # A step may change its batch.
                    own.copy_(given)
                expected = [part.clone() for part in self._step(static)[0]]
                if _host_generator_states() != before:
                    raise NotReplayable("it uses random numbers of the CPU", "Sample them with torch, on the GPU")
        if not all(part.isfinite().all() for part in expected):
            return

        graph = torch.cuda.CUDAGraph()
        self._graphs.append(graph)
        with self._capturing(graph):
            outputs, without_gradient = self._step(static)
        recording = Recording(self, graph, [self._point, self._buffers, *static.tensors], outputs, without_gradient)

        recording.replay([x, buffers, *batch.tensors])
        if not agree(expected, outputs, self._network):
            raise NotReplayable("its replay differs from its plain step", "Let it use only its batch and weights")
        self.recordings[shape] = recording

    def close(self) -> None:
        """Free all graphs together, since torch frees the workspace of a stream's products with any of them."""
        self.stream.synchronize()
        for graph in self._graphs:
            graph.reset()
        self.recordings.clear()

    def _step(self, batch: Batch) -> tuple[list[torch.Tensor], list[int]]:
        network = self._network
        record_numbers, weights, *_ = batch.tensors
        network.layout.load(self._point, self._buffers)
        terms = partial(batch.terms, network)
        without_gradient = network.write_gradient(record_numbers, weights, self._gradient, network.augment, terms)
        network.step.after_step()
        return [self._gradient, network.layout.read_buffers(), network.last_loss.reshape(())], without_gradient

    @contextmanager
    def _capturing(self, graph: torch.cuda.CUDAGraph) -> Iterator[None]:
        with ExitStack() as on_exit:
            # Dropout and augmentation use the default generator. Lanes that shared its state would race for it.
            on_exit.callback(self.default_generator.graphsafe_set_state, self.default_generator.graphsafe_get_state())
            self.default_generator.graphsafe_set_state(self.generator)
            # Other threads, such as the watchdog of NCCL, may use the GPU meanwhile.
            graph.capture_begin(self._memory, capture_error_mode="thread_local")
            try:
                yield
            except BaseException:
                with suppress(RuntimeError):  # CUDA only repeats that there was "a previous error".
                    graph.capture_end()
                raise
            graph.capture_end()


def _host_generator_states() -> Any:
    states = generator_states()
    return states["Python"], states["NumPy"], states["torch"][0]
