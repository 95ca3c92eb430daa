"""The callback with which Hugging Face's Trainer updates and restores the balancers of a model."""

from __future__ import annotations

import warnings
from typing import Any

from transformers.trainer_callback import TrainerCallback, TrainerControl, TrainerState
from transformers.training_args import TrainingArguments

from fedsim.errors import FedsimWarning, InputError
from fedsim.system.callers import resumed_checkpoint


class BalancerCallback(TrainerCallback):
    """The result of `Balancers.callback`."""

    def __init__(self, balancers: Any, across_processes: bool) -> None:
        self._balancers = balancers
        self._across_processes = across_processes

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Let checkpoints include the balancers, and load those of a resumed one."""
        model = kwargs["model"]
        if not set(self._balancers) <= set(model.modules()):
            raise InputError("balance: the Trainer trains another model. Call balance on trainer.model")
        self._balancers._attach_to(model)
        # Otherwise, the Trainer saves and loads the whole `state_dict`, which has the biases.
        self._has_files = hasattr(model, "save_pretrained")

        self._optimizer = kwargs["optimizer"]
        while hasattr(self._optimizer, "optimizer"):
            self._optimizer = self._optimizer.optimizer
        self._round = getattr(self._optimizer, "round", None)
        if self._round is None and not self._across_processes:
            raise InputError("balance: across_processes=False needs the rounds of a fedsim.Optimizer. Remove it")

        if self._has_files and (folder := resumed_checkpoint()):
            try:
                self._balancers.load(folder)
            except InputError as error:  # The job may not have been balanced so far.
                warnings.warn(f"{error}. The training continues with the model's biases", FedsimWarning, stacklevel=1)

    def on_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Update the biases, before any callback prepares a checkpoint."""
        self._balancers.update(self._across_processes)
        if not self._across_processes and self._optimizer.round != self._round:
            self._round = self._optimizer.round
            self._balancers.average()

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Load the biases of the best model, if the Trainer has returned to it."""
        if self._has_files and args.load_best_model_at_end and state.best_model_checkpoint is not None:
            self._balancers.load(state.best_model_checkpoint)
