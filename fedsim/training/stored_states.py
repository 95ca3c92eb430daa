"""Converts the state of an optimiser that an earlier version of fedsim has saved. No other module knows of these."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from fedsim.algorithms.optimisers import Adam

if TYPE_CHECKING:
    from fedsim.training.groups import Groups
    from fedsim.training.updates import GroupedUpdate

FORMAT = 2  # of the entry "fedsim" in `state_dict`. Later versions of fedsim must read it.


def current_state(state: dict[str, Any], identity: dict[str, Any], groups: Groups) -> dict[str, Any]:
    """Return the entry "fedsim" of a saved state with all present entries. The argument stays unchanged.

    Values of the optimiser's `identity` that the state has not recorded count as equal.
    """
    if state["format"] > FORMAT:
        return state
    arrays = dict(state["arrays"])
    if state["format"] == 1:
        if groups.update is not None:
            arrays = {name: _with_counted_steps(tensor, groups.update) for name, tensor in arrays.items()}
        if "step" in arrays:  # Schedulers could only change the step size.
            step = float(arrays.pop("step"))
            values = [group._replace(step=step) for group in groups.current]
            arrays["groups"] = torch.tensor(values, dtype=torch.float64)
    if "last step" in arrays:  # In 0.17.0, corrections were multiples of this step size.
        arrays["peak"] = arrays.pop("last step")
    if "now" in arrays:  # Gossip had no weights before 0.7.0, and did not follow slow links before 0.8.0.
        arrays.setdefault("pacing", torch.tensor([1.0, 1.0, 0.0]))
        arrays.setdefault("stretch", torch.tensor([float(arrays["now"]), 0.0], dtype=torch.float64))
        arrays.setdefault("reported_steps", torch.zeros(2, dtype=torch.int64))
    later_entries = {"other tensors": {}, "has marked state": False, "weights of script": False}
    return identity | later_entries | state | {"arrays": arrays}


def _with_counted_steps(tensor: torch.Tensor, update: GroupedUpdate) -> torch.Tensor:
    """Convert the moments of Adam, which had the corrections `1 - beta^steps` in place of the numbers of steps."""
    optimiser, dim = update._optimiser, update._dim
    if not isinstance(optimiser, Adam) or tensor.shape[1:] != (4, dim):
        return tensor
    array = tensor.cpu().numpy()
    beta, row = max((optimiser.beta1, 2), (optimiser.beta2, 3))
    first_columns = [min(begin, dim - 1) for begin, _ in update._ranges]
    # A correction that has been rounded to 1 needs no exact number of steps.
    power = np.maximum(1 - array[:, row, first_columns].astype(np.float64), 1e-17)
    moments = np.zeros((len(array), *update._shape_of_adam), array.dtype)
    moments[:, :2, :dim] = array[:, :2]
    moments[:, -1, -len(first_columns) :] = np.round(np.log(power) / np.log(max(beta, 1e-17)))
    return torch.from_numpy(moments)
