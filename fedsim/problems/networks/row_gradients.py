"""Losses and gradients of many rows, where each row is a separate model.

Depending on the module (see `fedsim.problems.networks.batch_support`), the rows are computed together or one after
another. They are computed one after another if the module

- uses an operation whose result may depend on the other rows (convolutions, torch's gelu and sigmoid, recurrent cells),
- multiplies all rows by the same matrix (a frozen layer),
- uses random numbers or changes its buffers, or
- does not support `vmap`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch.func import grad, vmap

from fedsim.api.problem import NO_LONE_RECORDS, Training
from fedsim.components.generators import follow, seeded
from fedsim.data.lazy_inputs import Items
from fedsim.errors import InputError
from fedsim.problems.networks.augment import Augment
from fedsim.problems.networks.batch_support import (
    KEEPS_BITS,
    SHARED_MATRIX,
    BatchSupport,
    Operations,
    SideEffects,
    evaluating,
)
from fedsim.problems.networks.cuda_graphs import Recorded
from fedsim.problems.networks.dense_rows import DenseRows, dense_rows
from fedsim.problems.networks.layout import ModelLayout
from fedsim.problems.networks.losses import cross_entropy, cross_entropy_slope
from fedsim.problems.networks.reader import Reader

CHUNK_BYTES = 1 << 28  # estimated memory that one call may use on the CPU
SHARE = 8  # on an accelerator, one call may use the free memory divided by this number
LARGE = 1 << 20  # parameters above which gradients are collected tensor by tensor, to save memory
APART = 0.1  # noise on the initial parameters for testing whether records depend on each other (standard deviation)

PerRecord = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


class RowGradients:
    """`sum_j weights_j loss(model_x(a_j), b_j)` of every row, and its gradient with respect to x.

    Args:
        layout: layout of the model, in the data type and on the device of the rows.
        side_effects: side effects of the model during training.
        read: the model as a function of records.
        per_record: loss function `(output [m, ...], labels [m, ...]) -> losses [m]`.
        a, b: all records `[N, ...]` and their labels `[N, ...]`, on the same device.
        augment: function that changes the records in every training step.

    Raises:
        InputError: the loss is not one number per record, or the losses of records depend on each other.
    """

    def __init__(
        self,
        layout: ModelLayout,
        side_effects: SideEffects,
        read: Reader,
        per_record: PerRecord,
        a: torch.Tensor | Items,
        b: torch.Tensor,
        augment: Augment | None = None,
    ) -> None:
        self.layout, self._side_effects, self._read = layout, side_effects, read
        self._per_record, self._a, self._b, self._augment = per_record, a, b, augment
        self._together = vmap(grad(self.weighted), randomness="error")
        self._recorded = Recorded(self._gradient)
        self._room = _room(a.device)
        self._losses = vmap(self.weighted, randomness="error")
        self._dense: DenseRows | None = None
        self._written = False  # whether to use the explicit gradient of the loss; the test calls below need autograd
        self.batch_support = self._probe()
        self._written = per_record is cross_entropy
        self._dense = None if self.batch_support.alone or side_effects.any else dense_rows(layout, per_record, a, b)

    def gradient(
        self, x: torch.Tensor, places: torch.Tensor, weights: torch.Tensor, training: Training | torch.Tensor
    ) -> torch.Tensor:
        """Return the gradients `[rows, dim]` at `x [rows, dim]`.

        Args:
            x: models, `[rows, dim]`.
            places: record numbers, `[rows, width]`.
            weights: weights of these records, `[rows, width]`.
            training: seeds and buffers for a training step of a model with side effects, or only its buffers
                `[rows, buffers]` for evaluation mode.
        """
        if self._side_effects.any:
            return self._with_side_effects(x, places, weights, training)
        if self.batch_support.alone:
            return self._one_by_one(x, places, weights)
        chunks = list(self._chunks(*weights.shape))
        if len(chunks) == 1:
            return self._recorded(x, places, weights)
        total = torch.zeros_like(x)
        for rows, own in chunks:
            total[rows] += self._recorded(x[rows], places[rows, own], weights[rows, own])
        return total

    def _gradient(self, x: torch.Tensor, places: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        """Return the gradient of all rows at once."""
        if self._dense is not None:
            return self._dense(x, places, weights)
        return self._together(x, self._a[places], self._b[places], weights)

    def trains_on_one(self, place: int) -> bool:
        """Return whether the model can train on a batch with only this record. Batch norm may not support it."""
        if not self._side_effects.changes:
            return True
        layout, one = self.layout, torch.tensor([place], device=self._a.device)
        with seeded(0):
            try:
                out = torch.empty_like(layout.initial)
                self._one(layout.initial, one, layout.initial.new_ones(1), out, layout.initial_buffers)
            except InputError:
                return False
        return True

    def _one_by_one(
        self, x: torch.Tensor, places: torch.Tensor, weights: torch.Tensor, buffers: torch.Tensor | None = None
    ) -> torch.Tensor:
        found, padded = torch.empty_like(x), not bool(weights.all())
        for row in range(len(x)):
            own = places[row], weights[row]
            self._one(x[row], *(_used(*own) if padded else own), found[row], None if buffers is None else buffers[row])
        return found

    def _with_side_effects(
        self, x: torch.Tensor, places: torch.Tensor, weights: torch.Tensor, training: Training | torch.Tensor
    ) -> torch.Tensor:
        """Return the gradients of a model with side effects, and write its new buffers to `training`."""
        if isinstance(training, torch.Tensor):
            with self._evaluating():
                return self._one_by_one(x, places, weights, training)
        padded = not bool(weights.all())
        found = torch.empty_like(x)
        buffers = torch.empty_like(training.buffers)
        with seeded():
            for row, seed in enumerate(training.seeds.tolist()):
                if self._side_effects.draws:
                    follow(seed)
                own = places[row], weights[row]
                self._one(x[row], *(_used(*own) if padded else own), found[row], training.buffers[row], self._augment)
                buffers[row] = self.layout.read_buffers()
        training.buffers = buffers
        return found

    def losses(
        self, x: torch.Tensor, places: torch.Tensor, weights: torch.Tensor, buffers: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Return the losses `[rows]` in evaluation mode. Arguments are as in `gradient`, `buffers [rows, buffers]`."""
        with torch.no_grad(), self._evaluating():
            if self.batch_support.alone:
                rows = [None] * len(x) if buffers is None else buffers
                found = [self._one_loss(*row) for row in zip(x, places, weights, rows, strict=True)]
                return torch.stack(found)
            total = x.new_zeros(len(x))
            for rows, own in self._chunks(*weights.shape):
                chosen = places[rows, own]
                total[rows] += self._losses(x[rows], self._a[chosen], self._b[chosen], weights[rows, own])
            return total

    def outputs(
        self,
        x: torch.Tensor,
        a: torch.Tensor | Items,
        buffers: torch.Tensor | None = None,
        places: torch.Tensor | None = None,
    ) -> Iterator[tuple[slice | torch.Tensor, torch.Tensor]]:
        """Yield parts of the records `a` (or only of those at `places`), with the model's output in evaluation mode."""
        with torch.no_grad(), self._evaluating():
            self.layout.load(x, buffers)
            for own in self._parts(len(a) if places is None else len(places)):
                records = own if places is None else places[own]
                yield records, self._read(a[records])

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        """Put the model into evaluation mode, with the same random numbers for reading the records every time."""
        if not self._side_effects.any:
            yield
            return
        with evaluating(self.layout.model), seeded(0):
            yield

    def output(self, x: torch.Tensor, a: torch.Tensor) -> torch.Tensor:
        """Return the output of the model with the parameters `x [dim]` for the records `a`."""
        return self._read(a, self.layout.named(x))

    def record_loss(self, x: torch.Tensor, a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        """Return the loss of one record `a` with its label `b`."""
        return self._per_record(self.output(x, a[None]), b[None])[0]

    def weighted(self, x: torch.Tensor, a: torch.Tensor, b: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        """Return the weighted loss of one row."""
        return (weights * self._per_record(self.output(x, a), b)).sum()

    def _one(
        self,
        x: torch.Tensor,
        places: torch.Tensor,
        weights: torch.Tensor,
        out: torch.Tensor,
        buffers: torch.Tensor | None = None,
        augment: Augment | None = None,
    ) -> None:
        """Write the gradient of one row to `out [dim]`."""
        self.layout.load(x, buffers)
        if not len(places):
            out.zero_()
        parts = [slice(0, len(places))] if self._side_effects.changes and len(places) else self._parts(len(places))
        for part in parts:
            a = self._a[places[part]] if augment is None else augment(self._a[places[part]])
            try:
                self._write_slopes(a, self._b[places[part]], weights[part], out, add=part.start > 0)
            except ValueError as error:
                if len(a) > 1 or not self._side_effects.changes:
                    raise
                raise InputError(
                    f"problem.model: batch norm cannot train on a batch of a single record ({error}); {NO_LONE_RECORDS}"
                ) from error

    def _write_slopes(
        self, a: torch.Tensor, b: torch.Tensor, weights: torch.Tensor, out: torch.Tensor, add: bool
    ) -> None:
        """Write the gradient of the loaded model's weighted loss to `out [dim]`, or add it."""
        with torch.enable_grad():
            output = self._read(a)
            if self._written and output.ndim == 2:
                # The gradient of this product is exactly the slope. torch would import sympy if it received the slope.
                value = (output * cross_entropy_slope(output.detach(), b, weights)).sum()
            else:
                value = (weights * self._per_record(output, b)).sum()
        del output
        if self.layout.dim >= LARGE:
            self._write_by_tensor(value, out, add)
            return
        slopes = torch.autograd.grad(value, self.layout.trained, allow_unused=True, materialize_grads=True)
        flat = [part.reshape(-1) for part in slopes]
        if add:
            out += torch.cat(flat)
        else:
            torch.cat(flat, out=out)

    def _write_by_tensor(self, value: torch.Tensor, out: torch.Tensor, add: bool) -> None:
        """Write the gradient of `value` to `out [dim]`, or add it. Each tensor is freed before the next is computed."""
        parts: dict[torch.Tensor, torch.Tensor] = dict(
            zip(self.layout.trained, out.split(self.layout.sizes), strict=True)
        )
        unused = set(parts)

        def collect(parameter: torch.Tensor) -> None:
            assert parameter.grad is not None
            part, gradient = parts[parameter], parameter.grad.reshape(-1)
            part.add_(gradient) if add else part.copy_(gradient)
            parameter.grad = None
            unused.discard(parameter)

        hooks = [parameter.register_post_accumulate_grad_hook(collect) for parameter in parts]
        try:
            value.backward(inputs=self.layout.trained)
        finally:
            for hook in hooks:
                hook.remove()
        if not add:
            for parameter in unused:
                parts[parameter].zero_()

    def _one_loss(
        self, x: torch.Tensor, places: torch.Tensor, weights: torch.Tensor, buffers: torch.Tensor | None
    ) -> torch.Tensor:
        places, weights = _used(places, weights)
        self.layout.load(x, buffers)
        total = x.new_zeros(())
        for part in self._parts(len(places)):
            total += (weights[part] * self._per_record(self._read(self._a[places[part]]), self._b[places[part]])).sum()
        return total

    def _parts(self, records: int) -> Iterator[slice]:
        size = max(1, self._room // self.batch_support.record_bytes)
        return (slice(begin, min(begin + size, records)) for begin in range(0, records, size))

    def _chunks(self, rows: int, records: int) -> Iterator[tuple[slice, slice]]:
        """Yield ranges of rows and of records that fit into the memory.

        A range never has a single row, except if there is only one.
        """
        widest = min(records, max(1, self._room // self.batch_support.record_bytes))
        per_row = widest * self.batch_support.record_bytes + 4 * self.layout.dim * self.layout.initial.element_size()
        count = min(-(-rows * per_row // self._room), max(1, rows // 2))
        for part in range(count):
            chosen = slice(rows * part // count, rows * (part + 1) // count)
            for chunk in self._parts(records):
                yield chosen, chunk

    def _probe(self) -> BatchSupport:
        self.batch_support = BatchSupport("not looked at yet", 1 << 20)
        four = torch.arange(4, device=self._a.device) % len(self._a)
        if self._read.recurrent:
            self._read.recurrent = self._trains(four)
        with self._evaluating():
            small, large = self._operations(four[:2]), self._operations(four)
            self._require_per_record_independence()
        # Some results of operations are views, and not all of them exist at the same time. Half of their total size is
        # a generous estimate.
        held = max(1, (large.elements - small.elements) // 4 * self.layout.initial.element_size())
        return BatchSupport(self._why_alone(large.names, four), held)

    def _trains(self, places: torch.Tensor) -> bool:
        """Return whether the model can train with compiled layers.

        It cannot if it uses `torch.utils.checkpoint`, which computes the layers again during the backward pass.
        """
        layout = self.layout
        weights = layout.initial.new_full((len(places),), 1.0 / len(places))
        with seeded(0):
            try:
                self._one(layout.initial, places, weights, torch.empty_like(layout.initial), layout.initial_buffers)
            except RuntimeError:
                return False
            finally:
                layout.load(layout.initial, layout.initial_buffers)
        return True

    def _operations(self, places: torch.Tensor) -> Operations:
        initial = self.layout.initial
        with Operations() as seen:
            weights = initial.new_full((len(places),), 1.0 / len(places))
            self._one(initial, places, weights, torch.empty_like(initial))
        return seen

    def _require_per_record_independence(self) -> None:
        """Raise an InputError if the loss of a record depends on other records, because f_i is a mean over records."""
        eight = torch.linspace(0, len(self._a) - 1, 8).long().to(self._a.device)
        initial = self.layout.initial
        noise = torch.randn(len(initial), generator=torch.Generator().manual_seed(0), dtype=torch.float64)
        x = initial + APART * noise.to(initial)
        with torch.no_grad():
            self.layout.load(x)
            a, b = self._a[eight], self._b[eight]
            parts = [slice(0, 8), slice(0, 2), slice(2, 4), slice(4, 6), slice(6, 8)]
            if self._side_effects.draws:
                parts.append(parts[0])
            whole, *pairs = (self._per_record(self._read(a[part]), b[part]) for part in parts)
            if self._side_effects.draws and not torch.equal(whole, pairs.pop()):
                return  # The loss itself is random, also when the model evaluates, so nothing can be compared.
        types = {p.dtype for p in self.layout.model.parameters() if p.is_floating_point()}
        coarsest = max(torch.finfo(dtype).eps for dtype in types | {self._read.precision or self.layout.initial.dtype})
        in_pairs, tolerance = torch.cat(pairs), coarsest**0.4  # well above the rounding error
        if not torch.allclose(whole, in_pairs, rtol=tolerance, atol=tolerance, equal_nan=True):
            raise InputError(
                f"problem.model: the losses of eight records are {_few(whole)} in one batch, but {_few(in_pairs)} in"
                " batches of two, even in evaluation mode. They must not depend on the batch. Use a norm with running"
                " statistics, group norm or layer norm"
            )

    def _why_alone(self, names: set[str], places: torch.Tensor) -> str | None:
        if self._side_effects.any:
            return "it uses random numbers" if self._side_effects.draws else "training changes its buffers"
        if self._read.recurrent and self._a.device.type == "cpu":
            return "it has GRU layers, which are compiled for one row at a time"
        if self._read.precision is not None and self._a.device.type == "cpu":
            return "the rounding of products in bfloat16 may depend on the other rows"
        unknown = sorted(names - KEEPS_BITS)
        if unknown and self._a.device.type == "cpu":  # other devices are not reproducible, and faster with all rows
            return f"the rounding of {', '.join(unknown)} may depend on the other rows"
        if dense_rows(self.layout, self._per_record, self._a, self._b) is not None:
            return None  # do not try vmap, which would import the compiler of torch
        initial = self.layout.initial
        weights, twice = initial.new_full((2, len(places)), 1.0), places.expand(2, -1)
        try:
            with Operations() as seen:
                self._gradient(initial.expand(2, -1), twice, weights)
        except (RuntimeError, ValueError, TypeError, NotImplementedError) as error:
            return f"it cannot be vmapped: {str(error).splitlines()[0]}"
        if seen.names & SHARED_MATRIX:
            return (
                "all rows share a matrix (a layer that is not trained), whose products' bits may depend on their number"
            )
        return None


def _room(device: torch.device) -> int:
    """Return the number of bytes that a call may use: few on the CPU, and enough to keep an accelerator busy."""
    if device.type != "cuda":
        return CHUNK_BYTES
    kept = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)  # reserved by torch, but unused
    return max(CHUNK_BYTES, (torch.cuda.mem_get_info(device)[0] + kept) // SHARE)


def _few(losses: torch.Tensor) -> str:
    return ", ".join(f"{loss:.3g}" for loss in losses.tolist())


def _used(places: torch.Tensor, weights: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the records of one row and their weights, without padding."""
    used = weights != 0
    return places[used], weights[used]
