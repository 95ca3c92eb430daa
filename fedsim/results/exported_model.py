"""Reads the files of `fedsim export`. They may come from a stranger, so nothing in them may choose code to run."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fedsim.errors import InputError
from fedsim.problems.models.mlp import mlp
from fedsim.problems.parameters import PERCEPTRONS
from fedsim.results.folder import PREPARATION
from fedsim.results.models import convert_like_run, load_dense_state
from fedsim.results.preparation_file import Fitted, fitted_from
from fedsim.system.modules import copied

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedsim.problems.outputs import Outputs

AGAIN = "Export the run again"


def preparation_of(export: Path) -> Path:
    """Return the file that has the preparation of an exported model."""
    return export.with_name(f"{export.name}.{PREPARATION}")


def read_exported_preparation(export: Path) -> Fitted:
    file = preparation_of(export)
    if not file.is_file():
        raise InputError(
            f"{export}: there is no {file.name} next to it. Give the folder of a run, or a model of `fedsim export`"
            " together with that file"
        )
    return fitted_from(file, AGAIN)


def read_exported_model(
    export: Path, fitted: Fitted, module: torch.nn.Module | None
) -> tuple[NDArray[Any] | torch.nn.Module, Outputs]:
    """Return the vector of a linear model or the network in evaluation mode, and its complete `Outputs`.

    Raises:
        InputError: the file is damaged, does not fit its preparation, or has a network that needs a `module`.
    """
    preparation, outputs, _ = fitted
    state = _tensors_in(export)
    if outputs.input_shape is None:
        n_features = len(preparation.encoded_names) + len(preparation.gap_names) - len(preparation.dropped)
        size = (n_features + preparation.bias) * (len(outputs.classes or ()) if outputs.axis else 1)
        if [*state] != ["x"] or state["x"].numel() != size:
            raise InputError(f"{export}: it is not the model that {preparation_of(export).name} describes. {AGAIN}")
        return state["x"].detach().numpy(), outputs

    if not outputs.dtype:
        dtype = next((tensor.dtype for tensor in state.values() if tensor.is_floating_point()), torch.float32)
        outputs = replace(outputs, dtype=str(dtype).removeprefix("torch."))
    keys = outputs.network or {}
    if module is None and keys.get("model") not in PERCEPTRONS:
        raise InputError(
            f"predict: {export} only has the weights of its network. Create the network in Python, and pass it as in"
            " fedsim.Predictor(file, module=network)"
        )
    try:
        network = _perceptron_for(state, keys["activation"]) if module is None else copied(module)[0].cpu()
        convert_like_run(network, state, getattr(torch, outputs.dtype))
        load_dense_state(network, state)
    except (RuntimeError, LookupError, ValueError) as error:
        raise InputError(f"{export}: the trained values do not fit. Give the run's class. {error}") from None
    return network.eval(), outputs


def _tensors_in(export: Path) -> dict[str, torch.Tensor]:
    try:
        state = torch.load(export, map_location="cpu", weights_only=True)
    except Exception:  # torch has many errors for a damaged file, and advises running the code of a pickle.
        state = None
    if not (isinstance(state, dict) and all(isinstance(tensor, torch.Tensor) for tensor in state.values())):
        raise InputError(f"{export}: it is damaged, or has other objects than tensors. {AGAIN}")
    return state


def _perceptron_for(state: dict[str, torch.Tensor], activation: str) -> torch.nn.Module:
    shapes = [tensor.shape for name, tensor in state.items() if name.endswith("weight")]
    *hidden, n_outputs = (shape[0] for shape in shapes)
    return mlp(shapes[0][1], n_outputs, hidden, seed=0, activation=activation)
