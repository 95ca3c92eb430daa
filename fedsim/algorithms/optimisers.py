"""Optimisers as pure functions over `[rows, dim]`, and the options that select one in a scenario.

The state of an optimiser is one tensor `[rows, moments, dim]`, which is a field of the method's state:

    x, moments = self.optimiser(x, g, s.moments, k, self.eta)      # g: a gradient, or what stands for one
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import accumulate
from typing import Annotated, Any, Literal, NamedTuple, TypeVar

import torch
from pydantic import AfterValidator, Field

from fedsim.api.algorithm import Constant
from fedsim.api.frozen import field_values, with_fields
from fedsim.api.problem import Problem
from fedsim.api.ranges import Fraction, NonNegativeFloat, NonNegativeInt, Positive
from fedsim.api.rows import descended, parts
from fedsim.api.step_sizes import StepSize
from fedsim.errors import InputError

Moments = torch.Tensor | None
Number = int | torch.Tensor
Step = float | torch.Tensor
Places = tuple[tuple[int, int], ...]
Missing = Mapping[tuple[int, int], Sequence[int]]

_NEWTON_SCHULZ_ITERATIONS = 5
_NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
_SMALLEST_NORM = 1e-7  # prevents a division by 0 for a matrix of zeros
# Positions of the mean gradient and of the mean squared gradient in Adam's moments `[rows, moments, dim]`.
_MEAN, _SQUARE = 0, 1


class _TensorWithoutGradient(NamedTuple):
    """The columns `begin:end` of a network's tensor, and the rows in which it has no gradient."""

    rows: list[int]
    begin: int
    end: int


class _AdamWChunk(NamedTuple):
    """A chunk of parameters that Muon leaves to AdamW: its columns in x, and those of its mean squared gradients."""

    columns: slice
    square_columns: slice


class _Buffers(NamedTuple):
    """Muon's points `[rows, dim]`, and its moments `[rows, dim + parameters outside of matrices]`."""

    x: torch.Tensor
    moments: torch.Tensor


def _copied_parts(tensor: torch.Tensor, indices: Sequence[tuple[Any, ...]], n_rows: int) -> list[torch.Tensor]:
    """Return copies of some parts of a tensor. If it has only one row, this stands for `n_rows` equal ones.

    Each index starts with a list of rows, which makes torch copy the part instead of returning a view.
    """
    all_rows = tensor.expand(n_rows, *tensor.shape[1:])
    return [all_rows[index] for index in indices]


def _restore_parts(tensor: torch.Tensor, indices: Sequence[tuple[Any, ...]], saved: Sequence[torch.Tensor]) -> None:
    """Write saved values back to their parts of a tensor."""
    for index, values in zip(indices, saved, strict=True):
        tensor[index] = values


@dataclass(frozen=True)
class _Rule(ABC):
    """Base of the optimisers. As in torch, they leave a tensor and its moments alone if it has no gradient."""

    _skipped: Places = field(default=(), init=False, repr=False)

    def constants(self) -> tuple[Constant, ...]:
        """Return constants that tell which parameters are trained in a special way."""
        return ()

    def __call__(
        self,
        x: torch.Tensor,
        g: torch.Tensor,
        moments: Moments = None,
        k: Number = 0,
        step: Step | None = None,
        reuse: bool = False,
        missing: Missing | None = None,
    ) -> tuple[torch.Tensor, Moments]:
        """Return the point after step number k = 0, 1, ... along g, and the new moments.

        Args:
            k: number of the step. A tensor `[rows, 1]` has a separate number for each row.
            step: step size. By default, it is the optimiser's own.
            reuse: write the results to x and `moments`, which saves memory.
            missing: `{(first column, end column): rows}` for a network's tensors that got no gradient in these rows.
                The default is `_skipped`: the tensors that got none when fedsim tested the model before the run.
        """
        if not (missing or self._skipped):  # every tensor has a gradient
            return self._step(x, g, moments, k, step, reuse)

        # As in torch, a tensor without a gradient keeps its values and its moments. So save them before the step.
        n_rows = max(len(x), len(g))  # either may have a single row for all
        without_gradient = self._tensors_without_gradient(g.expand(n_rows, -1), missing)
        value_indices = [(tensor.rows, slice(tensor.begin, tensor.end)) for tensor in without_gradient]
        moment_indices = self._moment_indices(without_gradient, dim=x.shape[1])
        saved_values = _copied_parts(x, value_indices, n_rows)
        saved_moments = None if moments is None else _copied_parts(moments, moment_indices, n_rows)

        new_x, new_moments = self._step(x, g, moments, k, step, reuse)

        _restore_parts(new_x, value_indices, saved_values)
        if new_moments is not None and saved_moments is not None:
            _restore_parts(new_moments, moment_indices, saved_moments)
        return new_x, new_moments

    def _tensors_without_gradient(self, g: torch.Tensor, missing: Missing | None) -> list[_TensorWithoutGradient]:
        """Return the network's tensors that got no gradient, as column ranges of g with the affected rows.

        The candidates are in `missing`, as `{(first column, end column): rows}`. A row only counts if g is indeed 0 in
        these columns.
        """
        if missing is None:
            # Check all rows of the tensors that had no gradient when fedsim tested the model before the run.
            missing = dict.fromkeys(self._skipped, range(len(g)))
        without_gradient = []
        for (begin, end), possible_rows in missing.items():
            has_gradient = g[:, begin:end].any(dim=1).tolist()
            rows = [row for row in possible_rows if not has_gradient[row]]
            if rows:
                without_gradient.append(_TensorWithoutGradient(rows, begin, end))
        return without_gradient

    def _moment_indices(
        self, tensors: Sequence[_TensorWithoutGradient], dim: int
    ) -> list[tuple[list[int], slice, slice]]:
        """Return indices into the moments `[rows, moments, columns]` for tensors that got no gradient.

        Each of the `tensors` names the affected rows, and its columns `begin:end` in a model. Its moments may occupy
        several ranges of columns, and each range gets one index.
        """
        indices = []
        for rows, begin, end in tensors:
            indices += [(rows, slice(None), columns) for columns in self._moment_columns(begin, end, dim)]
        return indices

    @abstractmethod
    def _step(
        self, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: Number, step: Any, reuse: bool
    ) -> tuple[torch.Tensor, Moments]:
        """Return the point and the moments after a step of all parameters along the gradient g.

        Args:
            k: number of the step, from 0. A tensor `[rows, 1]` has a separate number for each row.
            step: step size, as a number or a tensor. None selects the optimiser's own.
            reuse: write the results to x and `moments`, which saves memory.
        """

    def _moment_columns(self, begin: int, end: int, dim: int) -> list[slice]:
        """Return the columns of the moments that belong to a tensor."""
        return [slice(begin, end)]


@dataclass(frozen=True)
class SGD(_Rule):
    """SGD, as in `torch.optim.SGD` without dampening.

    A step is `g = g + weight_decay x; b = momentum b + g; x = x - step b`. With `nesterov`, x moves along
    `g + momentum b` (Sutskever, Martens, Dahl & Hinton, ICML 2013).

    Attributes:
        step: step size, a number or a schedule.
        momentum: momentum factor in [0, 1).
        nesterov: use Nesterov's momentum.
        weight_decay: factor of the l2 penalty.
    """

    kind: Literal["sgd"] = "sgd"
    step: StepSize | None = None
    momentum: Fraction = 0.0
    nesterov: bool = False
    weight_decay: NonNegativeFloat = 0.0

    def start(self, x: torch.Tensor) -> Moments:
        """Return a momentum buffer of 0 `[rows, 1, dim]`, or None without momentum."""
        return torch.zeros_like(x)[:, None] if self.momentum else None

    def _step(
        self, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: Number, step: Any, reuse: bool
    ) -> tuple[torch.Tensor, Moments]:
        """Take a step of SGD, which does not depend on the step number k.

        The moments `[rows, 1, dim]` are the momentum buffers, or None without momentum. With `reuse`, the results
        overwrite x and the moments.
        """
        step = self.step if step is None else step
        assert step is not None
        if moments is None and not self.weight_decay:
            return descended(x, g, step, reuse), None

        new_x = _output_for(x, g, reuse)
        if moments is None:
            new_moments = None
        else:
            new_moments = moments if reuse else moments.new_empty(len(new_x), *moments.shape[1:])
        for part in parts(new_x):  # parts of the columns keep the intermediate results small
            direction = g[:, part]
            if self.weight_decay:
                direction = direction + self.weight_decay * x[:, part]
            if moments is not None and new_moments is not None:
                new_buffer = new_moments[:, 0, part]
                torch.add(self.momentum * moments[:, 0, part], direction, out=new_buffer)
                direction = (direction + self.momentum * new_buffer) if self.nesterov else new_buffer
            torch.sub(x[:, part], step * direction, out=new_x[:, part])
        return new_x, new_moments


@dataclass(frozen=True)
class Adam(_Rule):
    """Adam with bias correction (Kingma & Ba, ICLR 2015, Algorithm 1), as in `torch.optim.Adam` and `AdamW`.

    Attributes:
        kind: `adam` adds `weight_decay x` to the gradient. `adamw` multiplies x by `1 - step weight_decay` instead
            (Loshchilov & Hutter, ICLR 2019, Algorithm 2).
        step: step size, a number or a schedule.
        beta1: decay factor of the mean gradient.
        beta2: decay factor of the mean squared gradient.
        epsilon: number that is added to the denominator, for stability.
        weight_decay: factor of the weight decay.
        decay_biases: whether the weight decay includes biases and the parameters of norms, which are the tensors of a
            network with a single dimension. Federated methods with gradients and `allreduce_sgd`
            support false.
        warm_up_steps: number of first steps in which the step size increases linearly to `step`.
    """

    kind: Literal["adam", "adamw"] = "adam"
    step: StepSize | None = None
    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    epsilon: Positive = 1e-8
    weight_decay: NonNegativeFloat = 0.0
    decay_biases: bool = True
    warm_up_steps: NonNegativeInt = 0
    _biases: Places = field(default=(), init=False, repr=False)
    _counts: bool = field(default=False, init=False, repr=False)

    def start(self, x: torch.Tensor) -> Moments:
        """Return the means of gradients and squared gradients, which start at 0, `[rows, 2, dim]`.

        In some networks, a layer only gets a gradient in some steps, so parameters differ in their numbers of updates.
        The result is then `[rows, 4, dim]`, and also has each parameter's own bias corrections for the two means.
        """
        n_moments = 4 if self._counts else 2  # the flag `_counts` is set for such networks
        return x.new_zeros(len(x), n_moments, x.shape[1])

    def _step(
        self, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: Number, step: Any, reuse: bool
    ) -> tuple[torch.Tensor, Moments]:
        """Update x by Adam, with the step size `step`. With `reuse`, the results overwrite x and the moments.

        `moments` is `[rows, 2, dim]`: the mean gradient and the mean squared gradient. If some tensors can miss steps
        for lack of a gradient, it is `[rows, 4, dim]`. The last two then hold each parameter's own bias corrections,
        since the common step number k does not fit them.
        """
        step = self.step if step is None else step
        assert step is not None
        assert moments is not None
        step = warmed_up(step, self.warm_up_steps, k, x)
        common_corrections = _bias_corrections(self, k, x)
        has_own_corrections = moments.shape[1] == 4
        new_x = _output_for(x, broadcast_with=moments[:, _MEAN], reuse=reuse)
        new_moments = moments if reuse else moments.new_empty(moments.shape)
        for chunk in parts(new_x):  # chunks of the columns keep the intermediate results small
            point, gradient = self._with_weight_decay(x[:, chunk], g[:, chunk], step, first_column=chunk.start)
            if has_own_corrections:
                corrections = self._write_next_corrections(moments[:, :, chunk], into=new_moments[:, :, chunk])
            else:
                corrections = common_corrections
            old_means = (moments[:, _MEAN, chunk], moments[:, _SQUARE, chunk])
            outputs = (new_x[:, chunk], new_moments[:, _MEAN, chunk], new_moments[:, _SQUARE, chunk])
            _write_adam_step(self, point, gradient, old_means, step, corrections, into=outputs)
        return new_x, new_moments

    def _with_weight_decay(
        self, x: torch.Tensor, g: torch.Tensor, step: Step, first_column: int
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the point and the gradient after weight decay: adam changes g, and adamw x.

        x and g are a range of the model's columns, which begins at `first_column`. The columns in `_biases` are exempt.
        """
        if not self.weight_decay:
            return x, g
        x_without_biases = _with_zeros_in(x, self._biases, first_column)
        if self.kind == "adam":
            return x, g + self.weight_decay * x_without_biases
        return x - step * self.weight_decay * x_without_biases, g

    def _write_next_corrections(self, moments: torch.Tensor, into: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Write each parameter's next two bias corrections to `into`, and return them.

        Both arguments are moments `[rows, 4, columns]`, which have the corrections at positions 2 and 3. After t steps,
        a correction is `c = 1 - beta^t`. The next one is therefore `beta c + (1 - beta)`.
        """
        into[:, 2] = self.beta1 * moments[:, 2] + (1.0 - self.beta1)
        into[:, 3] = self.beta2 * moments[:, 3] + (1.0 - self.beta2)
        return into[:, 2], into[:, 3]


@dataclass(frozen=True)
class Muon(_Rule):
    """Muon for the matrices inside a network (Jordan et al., 2024), and AdamW for all other parameters.

    The other parameters are embeddings, the last layer, norms, biases and the kernels of convolutions. A tensor of
    fused experts `[experts, r, c]` has one matrix for each expert. For a matrix of r rows and c columns with the
    gradient g, a step is

        m = momentum m + (1 - momentum) g;    u = (1 - momentum) g + momentum m
        x = (1 - step weight_decay) x - 0.2 sqrt(max(r, c)) step orthogonal(u)

    `orthogonal` is an approximation of the nearest orthogonal matrix, by five Newton-Schulz iterations. The factor
    `0.2 sqrt(max(r, c))` makes steps about as long as those of AdamW (Liu et al., arXiv 2502.16982), so both use the
    same step size. This is `torch.optim.Muon` with `adjust_lr_fn="match_rms_adamw"`, but in the precision of the model
    instead of bfloat16.

    Attributes:
        step: step size, a number or a schedule.
        momentum: decay factor of the mean gradient of a matrix.
        beta1: decay factor of AdamW's mean gradient.
        beta2: decay factor of AdamW's mean squared gradient.
        epsilon: number that is added to AdamW's denominator, for stability.
        weight_decay: factor of the weight decay, for all parameters.
        decay_biases: whether the weight decay includes biases and the parameters of norms, as in `Adam`.
        warm_up_steps: number of first steps in which the step size increases linearly to `step`.
    """

    kind: Literal["muon"] = "muon"
    step: StepSize | None = None
    momentum: Fraction = 0.95
    beta1: Fraction = 0.9
    beta2: Fraction = 0.999
    epsilon: Positive = 1e-8
    weight_decay: NonNegativeFloat = 0.0
    decay_biases: bool = True
    warm_up_steps: NonNegativeInt = 0
    _biases: Places = field(default=(), init=False, repr=False)
    # Each matrix is `(first column in the flat model, height, width)`.
    _matrices: tuple[tuple[int, int, int], ...] = field(default=(), init=False, repr=False)
    _names: tuple[str, ...] = field(default=(), init=False, repr=False)

    def constants(self) -> tuple[Constant, ...]:
        """Return the number of parameters in matrices, and the names of their tensors."""
        count = sum(height * width for _, height, width in self._matrices)
        names = dict.fromkeys(_without_block_numbers(name) for name in self._names)  # each name once
        tensors = f" in {', '.join(names)}" if names else ""
        remark = f"{len(self._matrices)} matrices{tensors}; adamw for the others"
        return (Constant("parameters trained by muon", count, remark),)

    def start(self, x: torch.Tensor) -> Moments:
        """Return moments of 0, `[rows, 1, dim + parameters outside of matrices]`.

        The first dim columns are the mean gradients. The others are the mean squared gradients, which only AdamW needs.
        """
        n_adamw_parameters = sum(part.stop - part.start for part in self._non_matrix_columns(x.shape[1]))
        return x.new_zeros(len(x), 1, x.shape[1] + n_adamw_parameters)

    def _step(
        self, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: Number, step: Any, reuse: bool
    ) -> tuple[torch.Tensor, Moments]:
        """Take a step of the size `step`: Muon in the matrices, and AdamW in all other parameters.

        `moments` is `[rows, 1, columns]`. Its columns have the mean gradients of all `dim` parameters, and then the
        mean squares for AdamW. With `reuse`, the results overwrite x and the moments.
        """
        step = self.step if step is None else step
        assert step is not None
        assert moments is not None
        step = warmed_up(step, self.warm_up_steps, k, x)
        dim = x.shape[1]
        # x may have a single row for all clients, but the result needs as many rows as the moments.
        new_x = _output_for(x, broadcast_with=moments[:, 0, :dim], reuse=reuse)
        new_moments = moments if reuse else moments.new_empty(moments.shape)
        old = _Buffers(x, moments[:, 0])
        new = _Buffers(new_x, new_moments[:, 0])
        self._step_matrices(old, new, g, step)
        self._step_other_parameters(old, new, g, step, k)
        return new_x, new_moments

    def _step_matrices(self, old: _Buffers, new: _Buffers, g: torch.Tensor, step_size: Any) -> None:
        """Write the matrices after a step of Muon to `new.x`, and their momentum to `new.moments`."""
        for begin, height, width in self._matrices:
            part = slice(begin, begin + height * width)
            direction = self._orthogonal_momentum(
                g[:, part], old_mean=old.moments[:, part], new_mean=new.moments[:, part], shape=(height, width)
            )
            point = old.x[:, part]
            if self.weight_decay:
                point = point - step_size * self.weight_decay * point
            to_adamw_length = 0.2 * max(height, width) ** 0.5  # makes the step about as long as one of AdamW
            torch.sub(point, to_adamw_length * step_size * direction, out=new.x[:, part])

    def _step_other_parameters(self, old: _Buffers, new: _Buffers, g: torch.Tensor, step_size: Any, k: Number) -> None:
        """Take step number k of AdamW in the parameters outside of matrices. Write them and their moments to `new`.

        Here, the moments are flat: a row is `[mean gradients, in the same columns as x | mean squared gradients]`.
        """
        corrections = _bias_corrections(self, k, old.x)
        for columns, square_columns in self._adamw_chunks(old.x):
            point = old.x[:, columns]
            if self.weight_decay:
                exempt_columns = self._biases  # empty unless `decay_biases` is false
                decaying = _with_zeros_in(point, exempt_columns, first_column=columns.start)
                point = point - step_size * self.weight_decay * decaying
            old_mean, old_square = old.moments[:, columns], old.moments[:, square_columns]
            new_mean, new_square = new.moments[:, columns], new.moments[:, square_columns]
            outputs = (new.x[:, columns], new_mean, new_square)
            _write_adam_step(self, point, g[:, columns], (old_mean, old_square), step_size, corrections, into=outputs)

    def _orthogonal_momentum(
        self, g: torch.Tensor, old_mean: torch.Tensor, new_mean: torch.Tensor, shape: tuple[int, int]
    ) -> torch.Tensor:
        """Write the gradient's new moving average to `new_mean`, and return the orthogonalised Nesterov direction.

        `self.momentum` is the weight of the old average. Each row of a tensor is one client's flattened matrix of this
        `shape`.
        """
        weighted_gradient = (1.0 - self.momentum) * g
        torch.add(self.momentum * old_mean, weighted_gradient, out=new_mean)
        direction = weighted_gradient + self.momentum * new_mean
        # The rounding of a matrix product depends on the size of its batch and on its place in memory. So each
        # client's matrix is copied and multiplied separately.
        for flat_matrix in direction:
            orthogonal = _orthogonal(flat_matrix.clone().view(shape))
            flat_matrix.copy_(orthogonal.reshape(-1))
        return direction

    def _adamw_chunks(self, x: torch.Tensor) -> list[_AdamWChunk]:
        """Split the parameters outside of matrices into small chunks, and locate their mean squared gradients.

        In the moments, these follow each other without gaps, from column dim on. For example, let dim be 10, with a
        matrix in the columns 2:8. The chunks 0:2 and 8:10 then have the `square_columns` 10:12 and 12:14.
        """
        dim = x.shape[1]
        next_free_column = dim
        chunks = []
        for adamw_range in self._non_matrix_columns(dim):
            for part in parts(x[:, adamw_range]):  # its columns count from the start of the range
                columns = _shifted_slice(part, by=adamw_range.start)
                width = part.stop - part.start
                chunks.append(_AdamWChunk(columns, square_columns=slice(next_free_column, next_free_column + width)))
                next_free_column += width
        return chunks

    def _moment_columns(self, begin: int, end: int, dim: int) -> list[slice]:
        """Return the positions in the moments that belong to the tensor at `begin:end` of the flat model.

        The layout is `[mean gradients of all dim parameters | mean squares of the parameters outside of matrices]`.
        """
        mean_gradients = slice(begin, end)
        is_matrix = any(start == begin for start, _height, _width in self._matrices)
        if is_matrix:
            return [mean_gradients]

        # The mean squares start after the dim mean gradients, and leave out the matrices.
        size_of_earlier_matrices = sum(height * width for start, height, width in self._matrices if start < begin)
        mean_squares = _shifted_slice(mean_gradients, by=dim - size_of_earlier_matrices)
        return [mean_gradients, mean_squares]

    def _non_matrix_columns(self, dim: int) -> list[slice]:
        """Return the ranges of columns before, between and after the matrices in the flat model."""
        gaps = []
        gap_start = 0
        for begin, height, width in self._matrices:
            gaps.append(slice(gap_start, begin))
            gap_start = begin + height * width
        gaps.append(slice(gap_start, dim))
        return [gap for gap in gaps if gap.start < gap.stop]


def _output_for(x: torch.Tensor, broadcast_with: torch.Tensor, reuse: bool) -> torch.Tensor:
    """Return the tensor to write a result to: x with `reuse`, or else an empty one like `x + broadcast_with`."""
    if reuse:
        return x
    shape = torch.broadcast_shapes(x.shape, broadcast_with.shape)
    return torch.empty(shape, dtype=torch.promote_types(x.dtype, broadcast_with.dtype), device=x.device)


def _write_adam_step(
    options: Adam | Muon,
    x: torch.Tensor,
    g: torch.Tensor,
    moments: tuple[torch.Tensor, torch.Tensor],
    step: Step,
    bias_corrections: tuple[Step, Step],
    into: tuple[torch.Tensor, torch.Tensor, torch.Tensor],
) -> None:
    """Write the point after one step of Adam, the mean gradient and the mean squared gradient to `into`."""
    old_mean, old_square = moments
    mean_correction, square_correction = bias_corrections
    new_x, mean, square = into
    torch.add(options.beta1 * old_mean, (1.0 - options.beta1) * g, out=mean)
    torch.add(options.beta2 * old_square, (1.0 - options.beta2) * g * g, out=square)
    denominator = (square / square_correction).sqrt_().add_(options.epsilon)
    torch.sub(x, (step * (mean / mean_correction)).div_(denominator), out=new_x)


def _orthogonal(u: torch.Tensor) -> torch.Tensor:
    """Return an approximation of the orthogonal matrix that is nearest to `u [height, width]`.

    The coefficients of the Newton-Schulz iteration are those of Jordan et al. They bring all singular values close to
    1, but not to 1 exactly.
    """
    is_wide = u.shape[0] <= u.shape[1]
    wide = u if is_wide else u.T  # has the smaller Gram matrix
    wide = wide / wide.norm().clamp(min=_SMALLEST_NORM)
    a, b, c = _NEWTON_SCHULZ_COEFFICIENTS
    for _ in range(_NEWTON_SCHULZ_ITERATIONS):
        gram = wide @ wide.T
        # The inner call gives `P = b gram + c gram^2`, and the outer one `a wide + P wide`.
        wide = torch.addmm(wide, torch.addmm(gram, gram, gram, beta=b, alpha=c), wide, beta=a)
    return wide if is_wide else wide.T


def _with_zeros_in(x: torch.Tensor, places: Places, first_column: int) -> torch.Tensor:
    """Return x with zeros in the column ranges `places`, without changing x.

    x is a chunk of the model that starts at `first_column`, whereas `places` counts the columns of the whole model.
    With `first_column=10`, the range `(8, 13)` sets columns 0 to 2 of x to zero.
    """
    end_column = first_column + x.shape[1]
    ranges_in_x = [
        (max(begin - first_column, 0), end - first_column)
        for begin, end in places
        if begin < end_column and end > first_column
    ]
    if not ranges_in_x:
        return x
    masked = x.clone()
    for begin, end in ranges_in_x:
        masked[:, begin:end] = 0.0
    return masked


def warmed_up(step: Step, steps: int, k: Number, like: torch.Tensor) -> Step:
    """Return the step size of step number k = 0, 1, ... in a linear warm-up: `step min(1, (k + 1) / steps)`.

    `steps` is the length of the warm-up, or 0 for none. If k is a tensor with one number per row, the factor gets the
    type and device of `like`.
    """
    if not steps:
        return step
    if isinstance(k, int):
        return step * min(1.0, (k + 1) / steps)
    return step * ((k + 1).double() / steps).clamp(max=1.0).to(like)


def _bias_corrections(options: Adam | Muon, k: Number, like: torch.Tensor) -> tuple[Step, Step]:
    """Return `1 - beta^(k + 1)` for the mean gradient and for the mean squared gradient.

    If the step number k is an integer, both results are numbers. If k is a tensor `[rows, 1]` with one step number per
    row, both have that shape, and the type and device of `like`.
    """
    if isinstance(k, int):
        return 1.0 - options.beta1 ** (k + 1), 1.0 - options.beta2 ** (k + 1)
    # Each row takes the branch above, because torch's powers would not equal those of Python bit for bit.
    pair_of_each_row = [_bias_corrections(options, step_number, like) for step_number in k[:, 0].tolist()]
    corrections = torch.tensor(pair_of_each_row, dtype=torch.float64).view(-1, 2).to(like)
    return corrections[:, :1], corrections[:, 1:]


AnyOptimiser = TypeVar("AnyOptimiser", bound=SGD | Adam | Muon)


def fitted(optimiser: AnyOptimiser, problem: Problem) -> AnyOptimiser:
    """Return a copy of the optimiser that knows where the special tensors of the problem's model are.

    These are tensors that may get no gradient, the matrices that Muon trains, and biases that do not decay.

    Raises:
        InputError: the model has no matrices for Muon, or no biases for `decay_biases: false`.
    """
    fitted_fields: dict[str, Any] = {}
    if problem.skipped_tensors:
        fitted_fields["_skipped"] = problem.skipped_tensors
    if isinstance(optimiser, Adam) and problem.skips_vary:
        # Some tensors get a gradient only in some steps, so each parameter needs its own bias corrections.
        fitted_fields["_counts"] = True
    if isinstance(optimiser, Muon):
        fitted_fields["_matrices"] = _hidden_matrices(problem)
        fitted_fields["_names"] = _names_of_matrices(problem, fitted_fields["_matrices"])
    if isinstance(optimiser, Adam | Muon) and not optimiser.decay_biases:
        fitted_fields["_biases"] = _bias_places(problem)
    return with_fields(optimiser, **fitted_fields) if fitted_fields else optimiser


def _hidden_matrices(problem: Problem) -> tuple[tuple[int, int, int], ...]:
    """Return the position and the shape of each matrix that Muon trains. Raise an error if there are none."""
    matrices = tuple(problem.hidden_matrices)
    if not matrices:
        raise InputError(
            f"algorithm.optimiser: muon trains the matrices inside a network, and problem {problem.kind!r} has "
            "none except for embeddings and the last layer. Use adamw"
        )
    return matrices


def _without_block_numbers(name: str) -> str:
    """Turn `blocks.3.mlp.weight` into `blocks.*.mlp.weight`, since the blocks of a deep network repeat their names.

    A number is only replaced if at least two further names follow it. So `layers.3.weight` stays as it is.
    """
    return re.sub(r"(?<=\.)\d+(?=\.\w+\.)", "*", name)


def _shifted_slice(columns: slice, by: int) -> slice:
    """Return the range of columns, moved to the right."""
    return slice(columns.start + by, columns.stop + by)


def _names_of_matrices(problem: Problem, matrices: Sequence[tuple[int, int, int]]) -> tuple[str, ...]:
    """Return the tensor names of the matrices, each given as `(offset in the flat model, rows, columns)`."""
    matrix_begins = {begin for begin, _, _ in matrices}
    tensor_begins = accumulate(problem.tensor_sizes, initial=0)  # ends with the total size, which `zip` drops
    tensors = zip(problem.tensor_names, tensor_begins, strict=False)
    return tuple(name for name, begin in tensors if begin in matrix_begins)


def _bias_places(problem: Problem) -> Places:
    """Return the column ranges of biases and norms. Raise an error if there are none."""
    places = tuple(problem.biases)
    if not places:
        raise InputError(
            f"algorithm.optimiser.decay_biases: got false, but problem {problem.kind!r} has no biases or norms. "
            "Remove it"
        )
    return places


def refitted(optimiser: AnyOptimiser, before: SGD | Adam | Muon) -> AnyOptimiser:
    """Return a copy of the optimiser that knows as much about the model as `before`, which has the same kind.

    `fitted` has stored facts about the model in `before`, such as the columns of its biases. They are in the fields
    that the constructor does not accept (`init=False`).
    """
    values = field_values(before)
    fitted_fields = {field.name: values[field.name] for field in fields(before) if not field.init}
    return with_fields(optimiser, **fitted_fields)


def with_step(optimiser: AnyOptimiser) -> AnyOptimiser:
    """Return the optimiser with a step size. The default of adam, adamw and muon is 0.01, and sgd has none."""
    if optimiser.step is not None:
        return optimiser
    if optimiser.kind == "sgd":
        raise ValueError("step is missing. Set a step size")
    return replace(optimiser, step=0.01)


def _refuse_own_step(optimiser: AnyOptimiser) -> AnyOptimiser:
    if optimiser.step is not None:
        raise ValueError("step is set, but the step size of this method is eta. Remove step")
    return optimiser


def _refuse_exempt_biases(optimiser: SGD | Adam) -> SGD | Adam:
    """Return the optimiser, or raise an error if it exempts biases from weight decay."""
    if isinstance(optimiser, Adam) and not optimiser.decay_biases:
        raise ValueError(
            "decay_biases is false, which only federated methods with gradients and allreduce_sgd support. Remove it"
        )
    return optimiser


Optimiser = Annotated[
    SGD | Adam, Field(discriminator="kind"), AfterValidator(with_step), AfterValidator(_refuse_exempt_biases)
]
"""Optimiser of local steps, with a separate step size (by default 0.01 for adam)."""
LocalOptimiser = Annotated[SGD | Adam | Muon, Field(discriminator="kind"), AfterValidator(with_step)]
"""Optimiser of local steps along gradients of a model. Pass it to `fitted` before use."""
UpdateRule = Annotated[
    SGD | Adam, Field(discriminator="kind"), AfterValidator(_refuse_own_step), AfterValidator(_refuse_exempt_biases)
]
"""Optimiser whose step size is the method's `eta`."""
ModelUpdateRule = Annotated[SGD | Adam | Muon, Field(discriminator="kind"), AfterValidator(_refuse_own_step)]
"""Optimiser of a whole model whose step size is the method's `eta`. Pass it to `fitted` before use."""
PLAIN = SGD()
