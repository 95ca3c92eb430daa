"""Layout of a module's parameters and buffers in the row of a node."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase
from itertools import accumulate, groupby, pairwise
from typing import Any

import torch

from fedsim.api.problem import Matrix
from fedsim.errors import InputError, did_you_mean, few


class ModelLayout:
    """Layout of a node's row `[x | buffers]`. All other tensors are constant, shared by the nodes and never sent.

    Algorithms work with x `[dim]`. It contains the trained parameters, with the personal ones at the end. The buffers
    are numbers that the module itself changes during training, such as running statistics. Personal buffers are also at
    the end.

    Args:
        model: the module, in the data type of the rows. `load` writes to it.
        changing: names of the buffers that the module changes.
        local: personal layers, which stay on their node: names of layers or parameters, with `*` as a wildcard, or
            classes of layers (`BatchNorm2d`).

    Attributes:
        names, shapes, sizes: names, shapes and sizes of the trained parameters, in the order of x.
        layer_sizes: number of trained parameters in each layer.
        dim, buffers: length of x, and number of buffers.
        local_dim, local_buffers: number of personal parameters and buffers.
        initial, initial_buffers: initial parameters `[dim]` and buffers `[buffers]` of the module.

    Raises:
        InputError: the module has no trained parameters, or `local` contains a name that it does not have.
    """

    def __init__(self, model: torch.nn.Module, changing: Collection[str] = (), local: Sequence[str] = ()) -> None:
        trained = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
        if not trained:
            raise InputError("problem.model: the model has no trainable parameters")
        moving = [(name, b) for name, b in model.named_buffers() if name in changing]
        stays = _staying(model, [name for name, _ in (*trained, *moving)], local)
        trained.sort(key=lambda item: item[0] in stays)
        moving.sort(key=lambda item: item[0] in stays)
        self.model = model
        self.names, self.trained = [name for name, _ in trained], [p for _, p in trained]
        self.shapes, self.sizes = [p.shape for p in self.trained], [p.numel() for p in self.trained]
        by_layer = groupby(trained, key=lambda item: item[0].rpartition(".")[0])
        self.layer_sizes = [sum(p.numel() for _, p in own) for _, own in by_layer]  # including the biases
        self.buffer_names, self._moving = [name for name, _ in moving], [b for _, b in moving]
        self._buffer_sizes = [b.numel() for b in self._moving]
        self.dim, self.buffers = sum(self.sizes), sum(self._buffer_sizes)
        self.local_dim = sum(p.numel() for name, p in trained if name in stays)
        self.local_buffers = sum(b.numel() for name, b in moving if name in stays)
        self._places = _places(model, self.trained)
        self.initial = torch.cat([p.detach().reshape(-1) for p in self.trained]).clone()
        self.initial_buffers = self.read_buffers()
        self._loaded = torch.empty(0)

    def load(self, x: torch.Tensor, buffers: torch.Tensor | None = None) -> None:
        """Write a row into the module. This is faster than a functional call, and works with every module.

        The parameters are views of a copy of the row, because results may depend on the memory alignment of the row.
        """
        moved = self.trained[0].data_ptr() != self._loaded.data_ptr()  # true if the module was copied
        if moved or not len(self._loaded):
            self._loaded = torch.empty_like(x, memory_format=torch.contiguous_format)
            for parameter, part, shape in zip(self.trained, self._loaded.split(self.sizes), self.shapes, strict=True):
                parameter.data = part.view(shape)
        self._loaded.copy_(x)
        if buffers is not None:
            for buffer, part in zip(self._moving, buffers.split(self._buffer_sizes), strict=True):
                whole = part if buffer.is_floating_point() else part.round()
                buffer.copy_(whole.view_as(buffer))

    def tensors(self) -> tuple[list[dict[str, Any]], dict[str, torch.Tensor]]:
        """Return the names, shapes, types and positions in a row of all tensors in the module's `state_dict`.

        The second result contains the tensors that are not part of a row.
        """
        place, begins = 0, dict[int, int]()
        for owned in (*self.trained, *self._moving):
            begins[id(owned)], place = place, place + owned.numel()
        found, fixed = [], {}
        for name, value in self.model.state_dict(keep_vars=True).items():
            entry = {"name": name, "shape": list(value.shape), "dtype": str(value.dtype).removeprefix("torch.")}
            begin = begins.get(id(value))
            if begin is None:
                fixed[name] = value.detach().cpu()
            found.append(entry if begin is None else {**entry, "begin": begin, "end": begin + value.numel()})
        return found, fixed

    def hidden_matrices(self) -> list[Matrix]:
        """Return the trained matrices, except for those of embeddings and of the last layer.

        The last layer is the last module that has a matrix, in the order in which the model defines its modules. It may
        share its matrix with an embedding.
        """
        layers = [module for module in self.model.modules() if any(p.ndim == 2 for p in _parameters_of(module))]
        outer = [m for m in layers if isinstance(m, torch.nn.Embedding | torch.nn.EmbeddingBag)] + layers[-1:]
        excluded = {id(p) for module in outer for p in _parameters_of(module)}
        begins = accumulate(self.sizes, initial=0)
        return [
            Matrix(begin, *p.shape)
            for begin, p in zip(begins, self.trained, strict=False)
            if p.ndim == 2 and id(p) not in excluded
        ]

    def biases(self) -> list[tuple[int, int]]:
        """Return begin and end in x of the trained tensors with fewer than two dimensions: biases and norms."""
        ends = list(accumulate(self.sizes, initial=0))
        return [place for place, shape in zip(pairwise(ends), self.shapes, strict=True) if len(shape) < 2]

    def read_buffers(self) -> torch.Tensor:
        """Return the current buffers of the module, `[buffers]`, in the data type of the parameters."""
        like = self.initial
        return torch.cat([b.reshape(-1).to(like) for b in self._moving]) if self._moving else like.new_zeros(0)

    def named(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the parameters in x `[dim]` by name, for `torch.func.functional_call`."""
        parts = [part.reshape(shape) for part, shape in zip(x.split(self.sizes), self.shapes, strict=True)]
        return {place: parts[number] for place, number in self._places.items()}

    def named_buffers(self, buffers: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the buffers `[buffers]` by name, as new tensors that the module may change."""
        pairs = zip(self.buffer_names, self._moving, buffers.split(self._buffer_sizes), strict=True)
        return {name: part.reshape(b.shape).to(b.dtype, copy=True) for name, b, part in pairs}


def _parameters_of(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Return the parameters of a module, without those of the modules inside it."""
    return list(module.parameters(recurse=False))


def _places(model: torch.nn.Module, trained: list[torch.nn.Parameter]) -> dict[str, int]:
    """Return the index in `trained` of every parameter, by name. A shared parameter has several names.

    A module that is used under two names is listed only once. With both names, torch would not restore its parameters
    after a functional call.
    """
    number = {id(p): place for place, p in enumerate(trained)}
    return {
        f"{path}.{name}" if path else name: number[id(p)]
        for path, module in model.named_modules()
        for name, p in module.named_parameters(recurse=False, remove_duplicate=False)
        if id(p) in number
    }


def _staying(model: torch.nn.Module, names: Sequence[str], local: Sequence[str]) -> set[str]:
    """Return the names of the tensors that match the patterns in `local`."""
    layers = {path: type(module).__name__ for path, module in model.named_modules() if path}
    found: set[str] = set()
    for pattern in local:
        own = {name for name in names if any(fnmatchcase(part, pattern) for part in _known_as(name, layers))}
        if not own:
            known = dict.fromkeys(part for name in names for part in _known_as(name, layers)[1:] or [name])
            deeper = [f"*.{pattern}"] if any(fnmatchcase(part, f"*.{pattern}") for part in known) else known
            raise InputError(
                f"problem.local: {pattern!r} is no trained layer of the model{did_you_mean(pattern, deeper)}; it has"
                f" {few(known)}"
            )
        found |= own
    if found >= set(names):
        raise InputError(
            "problem.local: it contains every trained layer, so nothing would be sent. To train "
            "without communication, use algorithm.kind: local_only"
        )
    return found


def _known_as(name: str, layers: dict[str, str]) -> list[str]:
    """Return the name of a tensor, and the names and classes of the layers that contain it."""
    parts = name.split(".")
    around = [".".join(parts[:length]) for length in range(1, len(parts))]
    return [name, *around, *(layers[path] for path in around)]
