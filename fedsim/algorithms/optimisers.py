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
from typing import Annotated, Any, Literal

import numpy as np
import torch
from pydantic import AfterValidator, Field

from fedsim.api.algorithm import Constant
from fedsim.api.frozen import field_values, with_fields
from fedsim.api.one_pass import LARGE, descended
from fedsim.api.problem import Problem
from fedsim.api.ranges import Fraction, NonNegativeFloat, NonNegativeInt, Positive
from fedsim.api.rows import parts
from fedsim.api.step_sizes import StepSize
from fedsim.errors import InputError
from fedsim.system.kernels import njit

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


@dataclass(frozen=True)
class _Rule(ABC):
    """Base of the optimisers. As in torch, they leave a tensor and its moments alone if it has no gradient."""

    _skipped: Places = field(default=(), init=False, repr=False)
    # These two describe the problem's composite term, for `proximal.py`.
    _weak_convexity: float = field(default=0.0, init=False, repr=False)
    _has_separable_term: bool = field(default=False, init=False, repr=False)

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
        if not (missing or self._skipped):
            return self._step(x, g, moments, k, step, reuse)

        # Find the tensors without a gradient. A candidate only counts in the rows in which g is indeed 0.
        n_rows = max(len(x), len(g))  # Either may have a single row for all.
        if missing is None:
            missing = dict.fromkeys(self._skipped, range(n_rows))
        in_x, in_moments = [], []
        for (begin, end), candidates in missing.items():
            has_gradient = g.expand(n_rows, -1)[:, begin:end].any(dim=1).tolist()
            if rows := [row for row in candidates if not has_gradient[row]]:
                in_x.append((rows, slice(begin, end)))
                in_moments += [(rows, slice(None), columns) for columns in self._moment_columns(begin, end, x.shape[1])]

        # Such a tensor keeps its values and its moments. An index with a list of rows makes a copy of them.
        old_values = [x.expand(n_rows, -1)[index] for index in in_x]
        old_moments = [] if moments is None else [moments.expand(n_rows, -1, -1)[index] for index in in_moments]
        new_x, new_moments = self._step(x, g, moments, k, step, reuse)
        for index, values in zip(in_x, old_values, strict=True):
            new_x[index] = values
        if new_moments is not None and moments is not None:
            for index, values in zip(in_moments, old_moments, strict=True):
                new_moments[index] = values
        return new_x, new_moments

    @abstractmethod
    def _step(
        self, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: Number, step: Any, reuse: bool
    ) -> tuple[torch.Tensor, Moments]:
        """Return the point and the moments after a step of all parameters. The arguments are those of `__call__`."""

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
    _counts: bool = field(default=False, init=False, repr=False)  # whether parameters differ in their updates

    def start(self, x: torch.Tensor) -> Moments:
        """Return the means of gradients and squared gradients, which start at 0, `[rows, 2, dim]`.

        In some networks, a layer only gets a gradient in some steps, so parameters differ in their numbers of updates.
        The result is then `[rows, 4, dim]`, and also has each parameter's own bias corrections for the two means.
        """
        return x.new_zeros(len(x), 4 if self._counts else 2, x.shape[1])

    def steps_of_coordinates(self, moments: torch.Tensor, k: int, step: float) -> torch.Tensor:
        """Return the factors `[rows, dim]` of the mean gradient in step number k, from the moments after it."""
        square = moments[:, _SQUARE]
        correction = moments[:, 3] if moments.shape[1] == 4 else _bias_corrections(self, k, square)[1]
        # A coordinate that has never had a gradient has no scale yet.
        denominator = torch.where(square > 0, (square / correction).sqrt() + self.epsilon, 1.0)
        return warmed_up(step, self.warm_up_steps, k, square) * denominator.reciprocal()

    def _step(
        self, x: torch.Tensor, g: torch.Tensor, moments: Moments, k: Number, step: Any, reuse: bool
    ) -> tuple[torch.Tensor, Moments]:
        step = self.step if step is None else step
        assert step is not None
        assert moments is not None
        step = warmed_up(step, self.warm_up_steps, k, x)
        corrections = _bias_corrections(self, k, x)
        new_x = _output_for(x, moments[:, _MEAN], reuse)
        new_moments = moments if reuse else moments.new_empty(moments.shape)
        for chunk in parts(new_x):  # chunks of the columns keep the intermediate results small
            point, gradient = x[:, chunk], g[:, chunk]
            if self.weight_decay and self.kind == "adam":
                gradient = gradient + self.weight_decay * _with_zeros_in(point, self._biases, chunk.start)
            elif self.weight_decay:
                point = point - step * self.weight_decay * _with_zeros_in(point, self._biases, chunk.start)
            old, new = moments[:, :, chunk], new_moments[:, :, chunk]
            if moments.shape[1] == 4:
                # After t steps, a parameter's correction is `c = 1 - beta^t`, so its next one is `beta c + (1 - beta)`.
                new[:, 2] = self.beta1 * old[:, 2] + (1.0 - self.beta1)
                new[:, 3] = self.beta2 * old[:, 3] + (1.0 - self.beta2)
                corrections = new[:, 2], new[:, 3]
            outputs = new_x[:, chunk], new[:, _MEAN], new[:, _SQUARE]
            _write_adam_step(self, point, gradient, (old[:, _MEAN], old[:, _SQUARE]), step, corrections, into=outputs)
        return new_x, new_moments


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
        # The blocks of a deep network repeat their names, so `blocks.3.mlp.weight` becomes `blocks.*.mlp.weight`. A
        # number only counts as that of a block if two further names follow it, unlike in `layers.3.weight`.
        names = dict.fromkeys(re.sub(r"(?<=\.)\d+(?=\.\w+\.)", "*", name) for name in self._names)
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
        step = self.step if step is None else step
        assert step is not None
        assert moments is not None
        step = warmed_up(step, self.warm_up_steps, k, x)
        dim = x.shape[1]
        new_x = _output_for(x, moments[:, 0, :dim], reuse)
        new_moments = moments if reuse else moments.new_empty(moments.shape)
        old, new = moments[:, 0], new_moments[:, 0]

        # Muon in the matrices.
        for begin, height, width in self._matrices:
            columns = slice(begin, begin + height * width)
            direction = self._orthogonal_momentum(g[:, columns], old[:, columns], new[:, columns], (height, width))
            point = x[:, columns]
            if self.weight_decay:
                point = point - step * self.weight_decay * point
            to_adamw_length = 0.2 * max(height, width) ** 0.5
            torch.sub(point, to_adamw_length * step * direction, out=new_x[:, columns])
            del direction, point

        # AdamW in all other parameters, in small chunks. Their mean squares follow each other from column dim on.
        corrections = _bias_corrections(self, k, x)
        squares = slice(dim, dim)
        for others in self._non_matrix_columns(dim):
            for chunk in parts(x[:, others]):
                columns = slice(others.start + chunk.start, others.start + chunk.stop)
                squares = slice(squares.stop, squares.stop + chunk.stop - chunk.start)
                point = x[:, columns]
                if self.weight_decay:
                    point = point - step * self.weight_decay * _with_zeros_in(point, self._biases, columns.start)
                old_means = old[:, columns], old[:, squares]
                outputs = new_x[:, columns], new[:, columns], new[:, squares]
                _write_adam_step(self, point, g[:, columns], old_means, step, corrections, into=outputs)
        return new_x, new_moments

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

    def _moment_columns(self, begin: int, end: int, dim: int) -> list[slice]:
        if any(start == begin for start, _, _ in self._matrices):
            return [slice(begin, end)]
        # The mean squares start after the dim mean gradients, and leave out the matrices.
        shift = dim - sum(height * width for start, height, width in self._matrices if start < begin)
        return [slice(begin, end), slice(begin + shift, end + shift)]

    def _non_matrix_columns(self, dim: int) -> list[slice]:
        """Return the ranges of columns before, between and after the matrices in the flat model."""
        gaps = []
        gap_start = 0
        for begin, height, width in self._matrices:
            gaps.append(slice(gap_start, begin))
            gap_start = begin + height * width
        gaps.append(slice(gap_start, dim))
        return [gap for gap in gaps if gap.start < gap.stop]


def fitted[AnyOptimiser: SGD | Adam | Muon](optimiser: AnyOptimiser, problem: Problem) -> AnyOptimiser:
    """Return a copy of the optimiser that knows where the special tensors of the problem's model are.

    These are tensors that may get no gradient, the matrices that Muon trains, and biases that do not decay.

    Raises:
        InputError: the model has no matrices for Muon, or no biases for `decay_biases: false`.
    """
    facts: dict[str, Any] = {}
    if problem.skipped_tensors:
        facts["_skipped"] = problem.skipped_tensors
    if isinstance(optimiser, Adam) and problem.skips_vary:
        facts["_counts"] = True
    if problem.has_composite:
        facts["_weak_convexity"] = problem.weak_convexity
        facts["_has_separable_term"] = getattr(problem, "_has_separable_term", False)

    if isinstance(optimiser, Muon):
        facts["_matrices"] = matrices = tuple(problem.hidden_matrices)
        if not matrices:
            raise InputError(
                f"algorithm.optimiser: muon trains the matrices inside a network, and problem {problem.kind!r} has "
                "none except for embeddings and the last layer. Use adamw"
            )
        matrix_begins = {begin for begin, _, _ in matrices}
        tensors = zip(problem.tensor_names, accumulate(problem.tensor_sizes, initial=0), strict=False)
        facts["_names"] = tuple(name for name, begin in tensors if begin in matrix_begins)

    if isinstance(optimiser, Adam | Muon) and not optimiser.decay_biases:
        facts["_biases"] = tuple(problem.biases)
        if not facts["_biases"]:
            raise InputError(
                f"algorithm.optimiser.decay_biases: got false, but problem {problem.kind!r} has no biases or norms. "
                "Remove it"
            )
    return with_fields(optimiser, **facts) if facts else optimiser


def refitted[AnyOptimiser: SGD | Adam | Muon](optimiser: AnyOptimiser, before: SGD | Adam | Muon) -> AnyOptimiser:
    """Return a copy of the optimiser with the facts that `fitted` has stored in `before`, which has the same kind."""
    values = field_values(before)
    return with_fields(optimiser, **{fact.name: values[fact.name] for fact in fields(before) if not fact.init})


def with_step[AnyOptimiser: SGD | Adam | Muon](optimiser: AnyOptimiser) -> AnyOptimiser:
    """Return the optimiser with a step size. The default of adam, adamw and muon is 0.01, and sgd has none."""
    if optimiser.step is not None:
        return optimiser
    if optimiser.kind == "sgd":
        raise ValueError("step is missing. Set a step size")
    return replace(optimiser, step=0.01)


def _refuse_own_step[AnyOptimiser: SGD | Adam | Muon](optimiser: AnyOptimiser) -> AnyOptimiser:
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
    if _fit_kernels((x, g, *moments, *into), (step, *bias_corrections)):
        number = x.numpy().dtype.type
        factors = options.beta1, 1.0 - options.beta1, options.beta2, 1.0 - options.beta2, square_correction
        root = torch.empty_like(x)
        # The loops work in place, because they are not vectorised if an input may be an output, too.
        for new, old in (new_x, x), (mean, old_mean), (square, old_square):
            if new.data_ptr() != old.data_ptr():
                new.copy_(old)
        _update_means(*(row.numpy()[0] for row in (g, mean, square, root)), *map(number, factors))
        root.sqrt_()  # The last bit of torch's root differs from that of a compiled loop on some machines.
        _move(*(row.numpy()[0] for row in (new_x, mean, root)), *map(number, (step, mean_correction, options.epsilon)))
        return
    torch.add(options.beta1 * old_mean, (1.0 - options.beta1) * g, out=mean)
    torch.add(options.beta2 * old_square, (1.0 - options.beta2) * g * g, out=square)
    denominator = (square / square_correction).sqrt_().add_(options.epsilon)
    torch.sub(x, (step * (mean / mean_correction)).div_(denominator), out=new_x)


def _fit_kernels(rows: Sequence[torch.Tensor], numbers: Sequence[Step]) -> bool:
    """Return whether the compiled loops can take these: single long rows of one type on the CPU, and plain numbers."""
    first = rows[0]
    if first.numel() < LARGE or len(first) > 1 or not first.is_cpu or first.dtype not in (torch.float32, torch.float64):
        return False
    are_alike = all(row.shape == first.shape and row.dtype == first.dtype and not row.requires_grad for row in rows)
    return are_alike and all(isinstance(number, int | float) for number in numbers)


@njit(cache=True, error_model="numpy")
def _update_means(g, mean, square, corrected, beta1, rest1, beta2, rest2, correction):  # pragma: no cover - compiled
    """This loop and the next one have the operations of `_write_adam_step` in the same order, and so its bits."""
    for k in range(len(g)):
        mean[k] = beta1 * mean[k] + rest1 * g[k]
        square[k] = beta2 * square[k] + rest2 * g[k] * g[k]
        corrected[k] = square[k] / correction


@njit(cache=True, error_model="numpy")
def _move(x, mean, root, step, correction, epsilon):  # pragma: no cover - compiled
    for k in range(len(x)):
        x[k] -= step * (mean[k] / correction) / (root[k] + epsilon)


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


def _output_for(x: torch.Tensor, broadcast_with: torch.Tensor, reuse: bool) -> torch.Tensor:
    """Return the tensor to write a result to: x with `reuse`, or else an empty one like `x + broadcast_with`."""
    if reuse:
        return x
    shape = np.broadcast_shapes(x.shape, broadcast_with.shape)  # The function of torch imports sympy.
    return torch.empty(shape, dtype=torch.promote_types(x.dtype, broadcast_with.dtype), device=x.device)
