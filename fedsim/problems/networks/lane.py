"""A lane records a node's training step as a CUDA graph, and replays it on a separate stream.

The graph has the kernels of the plain loop, so dropout, batch norm and mixed precision need no code here. Only change
the order of captures, streams and events if you can try it on a GPU. The imitated device cannot show their races.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import TreeSpec, tree_unflatten

from fedsim.problems.networks.augment import Augment
from fedsim.problems.networks.loop import Loop
from fedsim.system.generators import generator_states, repeater

STEPS_BEFORE_RECORDING = 3  # Libraries choose their algorithms and get their workspace for the stream.
LARGEST_DIFFERENCE = 0.01  # of a replay, relative to the plain step. Atomic additions have no fixed order.


class NotReplayable(Exception):
    """A step does something that a CUDA graph would not repeat. The arguments are the reason and the remedy."""


class Batch(NamedTuple):
    """The record numbers and the weights of a step. If a Dataset has given its inputs and labels, they follow."""

    leaves: list[Any]
    structure: TreeSpec | None = None

    def terms(
        self, loop: Loop, record_numbers: torch.Tensor, weights: torch.Tensor, augment: Augment | None
    ) -> Iterator[torch.Tensor]:
        """Yield the `terms` of the loop for one pass over records of equal weight, without reading the weights."""
        if not loop.plain_loop_reason:
            yield from loop.terms(record_numbers, weights, augment)
            return
        read = tree_unflatten(self.leaves[2:], self.structure) if self.structure else None
        inputs, labels = read or loop.feed(record_numbers)
        yield weights.sum() * loop.step(inputs if augment is None else augment(inputs), labels).loss

    @property
    def tensors(self) -> list[torch.Tensor]:
        return [leaf for leaf in self.leaves if isinstance(leaf, torch.Tensor)]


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
        static = batch._replace(leaves=[leaf.clone() if torch.is_tensor(leaf) else leaf for leaf in batch.leaves])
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
        tolerance = min(self._network.effects.epsilon**0.5, LARGEST_DIFFERENCE)
        for plain, replayed in zip(expected[:2], outputs, strict=False):
            if not (replayed - plain).norm() <= tolerance * plain.norm():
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
        record_numbers, weights, *_ = batch.leaves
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
            on_exit.callback(graph.capture_end)
            yield


def _host_generator_states() -> Any:
    states = generator_states()
    return states["Python"], states["NumPy"], states["torch"][0]
