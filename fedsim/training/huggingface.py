"""The callback with which Hugging Face's Trainer evaluates, saves and resumes a `fedsim.Optimizer`."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

from accelerate.data_loader import DataLoaderDispatcher
from transformers.trainer_callback import TrainerCallback, TrainerControl, TrainerState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR
from transformers.training_args import TrainingArguments

from fedsim.errors import FedsimWarning, InputError
from fedsim.training.optimizer import Optimizer


class FedsimCallback(TrainerCallback):
    """Lets the Trainer evaluate and save the trained model, and puts the states of all ranks into its checkpoints.

        Trainer(model, arguments, optimizers=(optimizer, None), callbacks=[FedsimCallback()])

    Logs, evaluations and checkpoints wait for the end of the round. If the training ends within a round, its local
    steps are lost, with a warning. Put this callback after others that request any of these.

    Unless the method averages every gradient, the option `average_tokens_across_devices` is off during the training.
    """

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Find the optimiser inside the wrappers of Accelerate."""
        optimizer = kwargs["optimizer"]
        self._scaler = getattr(optimizer, "scaler", None)
        while not isinstance(optimizer, Optimizer) and hasattr(optimizer, "optimizer"):
            optimizer = optimizer.optimizer
        if not isinstance(optimizer, Optimizer):
            raise InputError(
                f"FedsimCallback: the Trainer uses {type(optimizer).__name__}. Pass a fedsim.Optimizer in its argument"
                " optimizers"
            )
        self._optimizer = optimizer
        self._owes_log = False
        self._owes_evaluation = False
        self._owes_checkpoint = False
        optimizer._has_callback = True
        self._averaged_tokens = args.average_tokens_across_devices
        if optimizer.world_size > 1 and not optimizer._averages_every_gradient:
            # The Trainer would weigh each node's gradient by its share of all ranks' tokens, and wait for these counts.
            args.average_tokens_across_devices = False
            _warn_of_waiting(args, kwargs.get("train_dataloader"))

        saved = optimizer._loaded_trainer_state or {}
        # Overflows happen on single ranks, but the Trainer gives all of them the scaler of rank 0.
        if self._scaler is not None and saved.get("scaler"):
            self._scaler.load_state_dict(saved["scaler"])
        if saved.get("lost steps") and state.global_step < state.max_steps:
            warnings.warn(
                f"FedsimCallback: this checkpoint lacks the last {saved['lost steps']} local steps of its training,"
                " so the result differs from that of an uninterrupted job",
                FedsimWarning,
                stacklevel=1,
            )

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Delay logs, evaluations and checkpoints to the end of the round, and prepare them there."""
        self._owes_log |= control.should_log  # A log gathers the losses of all ranks.
        self._owes_evaluation |= control.should_evaluate
        self._owes_checkpoint |= control.should_save
        # After the last planned step, there is no later chance, and nothing remains to be resumed.
        is_due = self._optimizer._driver.n_unsaved_gradients == 0 or state.global_step >= state.max_steps
        control.should_log = (is_due or control.should_training_stop) and self._owes_log
        self._owes_log &= not control.should_log
        control.should_evaluate = is_due and self._owes_evaluation
        control.should_save = is_due and self._owes_checkpoint
        if is_due:
            self._owes_evaluation = self._owes_checkpoint = False
        if control.should_evaluate or control.should_save or control.should_training_stop:
            self._optimizer.eval()
        if control.should_save:
            self._collect_states(args, state)

    on_epoch_end = on_step_end

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Return to the point of the method. A subclass of the Trainer may not do so."""
        self._optimizer.train()

    def on_evaluate(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Prepare a checkpoint if the result of the evaluation decides about it."""
        if args.save_strategy == "best" and self._is_training:
            self._collect_states(args, state)

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Free the states of the other ranks."""
        if self._optimizer._collected_states is None and not args.save_only_model:
            raise InputError(
                f"FedsimCallback: a later callback has requested the checkpoint of step {state.global_step}, which"
                " therefore lacks the other ranks. Delete it, and put FedsimCallback last"
            )
        self._optimizer._collected_states = None

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Leave the trained model, or the best one if the Trainer has loaded it."""
        self._optimizer._collected_states = None
        args.average_tokens_across_devices = self._averaged_tokens
        self._optimizer._end_training()

    @property
    def _is_training(self) -> bool:
        return hasattr(self, "_optimizer") and self._optimizer._has_callback

    def _collect_states(self, args: TrainingArguments, state: TrainerState) -> None:
        if args.save_only_model:
            return
        optimizer = self._optimizer
        trainer_state = {
            "scaler": None if self._scaler is None else self._scaler.state_dict(),
            "lost steps": optimizer._driver.n_unsaved_gradients,
        }
        folder = Path(str(args.output_dir), f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}")
        optimizer._collect_states(optimizer._own_state() | {"trainer": trainer_state}, args.should_save, folder)


def _warn_of_waiting(args: TrainingArguments, loader: Any) -> None:
    """Warn of each option with which the Trainer lets all ranks meet in every step."""
    applies_by_advice = {
        "Switch off include_num_input_tokens_seen": args.include_num_input_tokens_seen not in (False, "no"),
        # This is the default for an IterableDataset. Rank 0 then reads the batches of all ranks.
        'Set accelerator_config={"dispatch_batches": False}': isinstance(loader, DataLoaderDispatcher),
    }
    for advice, applies in applies_by_advice.items():
        if applies:
            warnings.warn(
                f"FedsimCallback: the Trainer lets all ranks wait for each other in every step. {advice}",
                FedsimWarning,
                stacklevel=1,
            )
