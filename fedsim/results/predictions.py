"""Predictions and named coefficients of a run's model. `Result` describes the public methods."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
import torch
from numpy.typing import NDArray

from fedsim.components import user_code
from fedsim.data.new_rows import input_blocks
from fedsim.errors import InputError, few
from fedsim.problems.network import module_of
from fedsim.problems.networks.reader import Reader
from fedsim.problems.parameters import ModelKeys
from fedsim.results.folder import PREPARATION
from fedsim.results.models import Tensors, Which, load_dense_state
from fedsim.results.ownership import guarded, saved_scenario
from fedsim.results.preparation_file import Fitted, fitted_again, read_fitted
from fedsim.results.result import Folder, Result, load_run

if TYPE_CHECKING:
    from fedsim.problems.outputs import Outputs

ROWS_PER_CALL = 2048  # of a network, whose hidden layers may be much wider than its inputs


class Predictor:
    """A trained model together with the preparation of its data, for repeated calls on raw rows.

    Args:
        run: a finished run, its folder, or a study with one reported run.
        which: the model, as in `Result.model`.
        module: an instance of the network's class, if another script has trained it. A copy gets the trained values.

    Raises:
        InputError: the run has no such model, or its problem is no linear problem or network on tables or arrays.
    """

    def __init__(self, run: Folder, which: Which = "mean", module: torch.nn.Module | None = None) -> None:
        self._run = run if isinstance(run, Result) else load_run(run)
        self._model: Any = self._run.model(which)
        self._preparation, self._outputs, _ = fitted_in(self._run)
        if self._outputs.obstacle:
            raise InputError(f"predict: {self._outputs.obstacle}. Call result.model() yourself")
        if self._outputs.input_shape is None:
            if module is not None:
                raise InputError("predict: the run has trained a linear problem, and no network. Remove module")
            n_outputs = len(self._outputs.classes or ()) if self._outputs.axis else 1
            self._model = self._model.reshape(n_outputs, -1)
        elif module is not None or isinstance(self._model, Tensors):
            state = self._model.state_dict()
            self._model = _untrained_network(self._run, self._outputs) if module is None else copy.deepcopy(module)
            self._model.to("cpu", getattr(torch, self._run.facts["problem"]["dtype"])).eval()
            try:
                load_dense_state(self._model, state)
            except RuntimeError as error:
                raise InputError(f"predict: the trained values do not fit. Give the run's class. {error}") from None

    def predict(self, rows: Any) -> NDArray[Any]:
        """See `Result.predict`."""
        outputs = self._raw_outputs(rows)
        if self._outputs.classes is not None:
            return self._outputs.predicted_classes(outputs)
        targets = outputs.reshape(len(outputs), *self._outputs.label_shape)
        return self._preparation.target_shift + self._preparation.target_scale * targets

    def predict_proba(self, rows: Any) -> pd.DataFrame:
        """See `Result.predict_proba`."""
        meaning = self._outputs
        if meaning.classes is None:
            raise InputError("predict_proba: the model is a regression, which has no classes. Use predict")
        if meaning.scores is None:
            raise InputError("predict_proba: the loss is no cross-entropy, so it defines no probabilities. Use predict")
        if meaning.label_shape:
            raise InputError("predict_proba: each record has several labels, which do not fit one table. Use predict")
        table = meaning.probabilities(self._raw_outputs(rows))
        index = rows.index if isinstance(rows, pd.DataFrame) else None
        return pd.DataFrame(table, index, pd.Index(meaning.classes or range(table.shape[1])), copy=False)

    def coefficients(self) -> pd.Series | pd.DataFrame:
        """See `Result.coefficients`."""
        preparation = self._preparation
        if self._outputs.input_shape is not None:
            raise InputError("coefficients: a network has none in raw units. Use predict, or read result.model()")
        if preparation.normalise in ("rows", "both"):
            raise InputError(
                f"coefficients: normalise: {preparation.normalise} divides each row by its own norm, so the model is"
                " not linear in the raw columns. Use predict, or train with normalise: columns"
            )
        intercept = "intercept"
        while intercept in preparation.columns:
            intercept += "_"
        names = pd.Index([*preparation.encoded_names, intercept])
        values = preparation.in_raw_units(self._model)
        classes = self._outputs.classes
        if len(values) > 1:
            return pd.DataFrame(values.T, names, pd.Index(classes))
        return pd.Series(values[0], names, name=classes[1] if classes else preparation.label or None)

    def _raw_outputs(self, rows: Any) -> NDArray[np.float64]:
        is_linear = self._outputs.input_shape is None
        call = self._of_linear_model if is_linear else self._of_network
        try:
            return np.concatenate([*map(call, input_blocks(rows, self._preparation, takes_sparse=is_linear))])
        except InputError as error:
            reason = str(error).removeprefix("data.file: ").removeprefix("data 'new rows': ")
            file = f"{rows}: " if isinstance(rows, str | Path) and str(rows) not in reason else ""
            raise InputError(f"predict: {file}{reason}") from None

    def _of_linear_model(self, features: Any) -> NDArray[np.float64]:
        return features.reshape(features.shape[0], -1) @ self._model.T

    @torch.no_grad()
    def _of_network(self, features: NDArray[Any]) -> NDArray[np.float64]:
        facts = self._run.facts["problem"]
        dtype = torch.int64 if self._outputs.takes_integers else getattr(torch, facts["dtype"])
        precision = getattr(torch, facts["mixed_precision"]) if "mixed_precision" in facts else None
        read = Reader(self._model, precision=precision)
        inputs = torch.tensor(features, dtype=dtype, device=next(self._model.parameters()).device)
        outputs = []
        for batch in inputs.reshape(len(inputs), *self._outputs.input_shape or ()).split(ROWS_PER_CALL):
            # A model that calls `squeeze()` would lose the axis of a single row.
            scores = read(batch) if len(batch) > 1 else read(torch.cat([batch, batch]))[:1]
            outputs.append(scores.double().numpy(force=True))
        return np.concatenate(outputs)


def fitted_in(run: Result) -> Fitted:
    """Return the stored preparation of a run. Trials and runs before 0.10.0 compute it again from their data."""
    fitted = read_fitted(run.folder)
    if fitted is None and may_predict(run):
        try:
            if run.facts.get("objects"):
                raise InputError("its scenario had Python objects. Run its script again")
            with guarded(run.folder):
                fitted = fitted_again(saved_scenario(run), run.facts)
        except InputError as error:
            raise InputError(f"{run.folder}: it has no {PREPARATION}, so it needs its training data: {error}") from None
    if fitted is None:
        raise InputError(
            f"{run.folder}: fedsim does not know the raw inputs of this problem ({run.facts['problem']['kind']}). Only"
            " built-in linear problems and networks on tables or arrays predict. Use result.model()"
        )
    return fitted


def may_predict(run: Result) -> bool:
    """Return False if the facts of a run show that it has no preparation."""
    return run.facts.get("has_preparation", "partition" in run.facts["problem"])


def _untrained_network(run: Result, outputs: Outputs) -> torch.nn.Module:
    """Create the network of a run that another process has trained. Only a trusted folder may run custom code."""
    sizes = run.facts["problem"]["sizes"]
    if outputs.network and ":" not in outputs.network["model"]:
        keys = ModelKeys(**outputs.network)
        return module_of(keys, keys.model, sizes, seed=0, base=run.folder)
    if run.facts.get("objects"):
        raise InputError(
            f"predict: the class of this network ({run.facts['problem']['model']}) belongs to the script that trained"
            " it. Create it in Python, and pass it as in result.predict(rows, module=network)"
        )
    scenario = saved_scenario(run)
    code = {name: known for name, known in run.facts.get("files", {}).items() if name.endswith(".py")}
    if changed := user_code.changed(code, scenario.base):
        raise InputError(
            f"predict: {few(changed)} changed since the run. Restore the old version, or pass the network as in"
            " result.predict(rows, module=network)"
        )
    keys = scenario.components["problem"]
    with guarded(run.folder):
        return module_of(keys, keys.model, sizes, seed=0, base=scenario.base)
