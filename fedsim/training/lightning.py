"""The callback with which Lightning validates, saves and resumes a `fedsim.Optimizer`.

No callback can delay a checkpoint of Lightning, and an optimiser only has the state of its last complete round. So the
callback notes the progress of the trainer at the end of every round, and a resumed job continues from there. Lightning
restores neither the random generators nor the position in the loader, so the callback does that, too.
"""

from __future__ import annotations

import copy
import random
import re
import warnings
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from fedsim.errors import FedsimWarning, InputError
from fedsim.training.optimizer import Optimizer
from fedsim.training.tensors import Snapshots

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

# Lightning has two names, and a Trainer only accepts the callbacks of its own package.
_INSTALLED = [name for name in ("lightning.pytorch", "pytorch_lightning") if find_spec(name.partition(".")[0])]
_CALLBACKS = [import_module(f"{name}.callbacks") for name in _INSTALLED or ["lightning.pytorch"]]
# From this version on, Lightning broadcasts before every batch whether rank 0 has got SIGTERM. No option prevents it.
_WAITS_FROM = (2, 5, 2)
# An older Lightning replaces the iterator that the callback has continued, if a job resumes at the start of an epoch.
_RESUMES_FROM = (2, 5, 3)


class FedsimCallback(*(callbacks.Callback for callbacks in _CALLBACKS)):
    """Lets Lightning validate and save the trained model, and puts the states of all ranks into its checkpoints.

        Trainer(strategy="ddp", callbacks=[FedsimCallback()])

    Validations and checkpoints within a round show the last complete round, and a resumed job repeats the steps since
    then. If the training ends within a round, its local steps are lost, with a warning. A validation does not change
    the random numbers of the training.
    """

    def __init__(self) -> None:
        self._optimizers: list[Optimizer] = []  # only during `fit`
        self._resumed: dict[str, Any] | None = None
        self._progress_by_rank: list[dict[str, Any]] | None = None  # only while a checkpoint is written

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the random generators, since Lightning soon creates the iterator of the first epoch."""
        self._generators_of_iterator = _generator_states()
        self._generators = None

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Find the optimisers, and continue the loader of a resumed job."""
        optimizers = [optimizer for optimizer in trainer.optimizers if isinstance(optimizer, Optimizer)]
        if not optimizers or len(optimizers) < len(trainer.optimizers):
            raise InputError(
                "FedsimCallback: every optimiser must be a fedsim.Optimizer. Replace those of torch by allreduce_sgd"
            )
        self._optimizers = optimizers
        self._snapshots = [Snapshots(optimizer._other_tensors) for optimizer in optimizers]
        for optimizer in optimizers:
            optimizer._has_callback = True
        self._wrap_saving(trainer)
        needs_all_ranks = any(optimizer._averages_every_gradient for optimizer in optimizers)
        if (
            trainer.is_global_zero
            and trainer.world_size > 1
            and not needs_all_ranks
            and _version(trainer) >= _WAITS_FROM
        ):
            warnings.warn(
                "FedsimCallback: Lightning lets all ranks wait for rank 0 before every batch, even in local and"
                " asynchronous steps. If the ranks differ in speed, write the loop yourself",
                FedsimWarning,
                stacklevel=1,
            )

        self._has_new_iterator = True
        if self._resumed is None:
            self._generators_of_first_batch = _generator_states()
            self._note_progress(trainer)
        else:
            self._progress, self._resumed = self._resumed, None
            self._continue_loader(trainer)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the random generators, with which Lightning now creates the iterator of the epoch."""
        if not self._has_new_iterator:
            self._generators_of_iterator = _generator_states()
            self._generators_of_first_batch = None
            if self._is_between_rounds:
                self._note_progress(trainer, has_noted_epoch=True)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Return to the point of the method."""
        self._has_new_iterator = False
        self._is_between_rounds = False
        self._steps_before_batch = sum(optimizer.steps for optimizer in self._optimizers)
        for optimizer in self._optimizers:
            optimizer.train()

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any) -> None:
        """Note the progress if a round has just ended."""
        self._generators = _generator_states()
        has_stepped = sum(optimizer.steps for optimizer in self._optimizers) > self._steps_before_batch
        if has_stepped and not any(optimizer._driver.n_unsaved_gradients for optimizer in self._optimizers):
            self._note_progress(trainer)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Load the trained model, until the next batch."""
        for optimizer in self._optimizers:
            optimizer.eval()

    on_train_epoch_end = on_validation_start

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Undo the draws of the validation, which a resumed job may skip."""
        if self._optimizers and self._generators is not None:
            _set_generator_states(self._generators)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the trained model."""
        for optimizer in self._optimizers:
            optimizer._end_training()
        self._optimizers = []

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the progress of every rank."""
        if self._progress_by_rank is not None:
            checkpoint["fedsim"] = self._progress_by_rank

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Replace the progress in a checkpoint, which Lightning restores next, by that after the last round.

        Raises:
            InputError: this version of Lightning would continue with other batches.
        """
        progress_by_rank = checkpoint.get("fedsim", ())
        if trainer.state.fn == "fit" and progress_by_rank and _version(trainer) < _RESUMES_FROM:
            installed, needed = (".".join(map(str, version)) for version in (_version(trainer), _RESUMES_FROM))
            raise InputError(
                f"FedsimCallback: Lightning {installed} would resume with other batches than an uninterrupted job."
                f" Install version {needed} or later"
            )
        # With another number of ranks, the optimiser reports the error.
        if trainer.state.fn == "fit" and len(progress_by_rank) == trainer.world_size:
            self._resumed = progress = progress_by_rank[trainer.global_rank]
            entries = copy.deepcopy(progress["checkpoint"])
            checkpoint.update(entries | {"callbacks": checkpoint["callbacks"] | entries["callbacks"]})

    def _wrap_saving(self, trainer: Trainer) -> None:
        """Prepare every checkpoint before Lightning reads the model. No hook does so for `save_weights_only`."""
        save = type(trainer).save_checkpoint
        optimizers = self._optimizers

        @wraps(save)
        def save_checkpoint(filepath: Any, weights_only: bool | None = None, *args: Any, **kwargs: Any) -> None:
            training = [optimizer for optimizer in optimizers if not optimizer._model.is_evaluating]
            for optimizer in training:
                optimizer.eval()
            if not weights_only:
                self._collect_states(trainer, optimizers)
            try:
                save(trainer, filepath, weights_only, *args, **kwargs)
            finally:
                self._progress_by_rank = None
                for optimizer in optimizers:
                    optimizer._collected_states = None
                for optimizer in training:
                    optimizer.train()

        trainer.save_checkpoint = save_checkpoint

    def _collect_states(self, trainer: Trainer, optimizers: list[Optimizer]) -> None:
        """Send the states of all ranks after the last complete round to rank 0."""
        if self._is_between_rounds and self._optimizers and not self._has_new_iterator:
            self._note_progress(trainer)  # A validation may have changed callbacks and schedulers.
        progress = dict(self._progress)
        for optimizer, noted, snapshots in zip(optimizers, progress.pop("optimizers"), self._snapshots, strict=True):
            if optimizer.round != noted["round"]:
                raise InputError(
                    "FedsimCallback: the optimisers have not ended their rounds in the same batch, so no checkpoint"
                    " can continue them. Give them rounds of the same length"
                )
            state = optimizer._own_state()
            state["param_groups"] = [
                group | options for group, options in zip(state["param_groups"], noted["groups"], strict=True)
            ]
            state["fedsim"] |= noted["fedsim"]
            if self._is_between_rounds and self._optimizers:
                snapshots.take(reads_all=True)
            state["fedsim"]["other tensors"] = snapshots.checked(state["fedsim"]["other tensors"])
            optimizer._collect_states(state, saves=trainer.is_global_zero)
        self._progress_by_rank = optimizers[0]._job.collect(
            "a checkpoint of Lightning", progress, trainer.is_global_zero
        )

    def _note_progress(self, trainer: Trainer, has_noted_epoch: bool = False) -> None:
        """Remember everything that the next round changes, apart from the state of the methods."""
        fit_loop, epoch, n_batches = _state_between_batches(trainer)
        # The callbacks that write checkpoints must keep knowing their files.
        savers = tuple(callbacks.Checkpoint for callbacks in _CALLBACKS)
        callbacks = [callback for callback in vars(trainer)["callbacks"] if not isinstance(callback, savers)]
        entries = {
            "epoch": epoch,
            "global_step": trainer.global_step,
            "loops": {
                "fit_loop": fit_loop,
                "validate_loop": trainer.validate_loop.state_dict(),
                "test_loop": trainer.test_loop.state_dict(),
                "predict_loop": trainer.predict_loop.state_dict(),
            },
            "lr_schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
            "callbacks": {callback.state_key: state for callback in callbacks if (state := callback.state_dict())},
        }
        if scaler_state := trainer.precision_plugin.state_dict():
            entries[type(trainer.precision_plugin).__qualname__] = scaler_state

        generators = _generator_states()
        is_epoch_over = n_batches == 0 and not has_noted_epoch and not self._has_new_iterator
        self._progress: dict[str, Any] = {
            "checkpoint": copy.deepcopy(entries),
            "batches": n_batches,
            "generators": generators,
            "generators of iterator": generators if is_epoch_over else self._generators_of_iterator,
            "generators of first batch": None if is_epoch_over else self._generators_of_first_batch,
            "optimizers": [_noted(optimizer) for optimizer in self._optimizers],
        }
        self._is_between_rounds = True
        for snapshots in self._snapshots:
            snapshots.take()

    def _continue_loader(self, trainer: Trainer) -> None:
        """Create the iterator of the interrupted epoch as it was created before, and skip its used batches."""
        progress: dict[str, Any] = self._progress
        self._progress = progress | {"optimizers": [_noted(optimizer) for optimizer in self._optimizers]}
        self._is_between_rounds = True
        for snapshots in self._snapshots:
            snapshots.take()
        self._generators_of_iterator = progress["generators of iterator"]
        self._generators_of_first_batch = progress["generators of first batch"]
        fetcher: Any = trainer.fit_loop._data_fetcher
        loaders = fetcher.combined_loader.flattened

        if not all(hasattr(loader, "load_state_dict") for loader in loaders):  # Lightning continues such loaders.
            for loader in loaders:
                batch_sampler = getattr(loader, "batch_sampler", None)
                for sampler in (getattr(loader, "sampler", None), getattr(batch_sampler, "sampler", None)):
                    if sampler is not None and hasattr(sampler, "set_epoch"):
                        sampler.set_epoch(progress["checkpoint"]["epoch"])
            _set_generator_states(self._generators_of_iterator)
            iter(fetcher)
            if self._generators_of_first_batch is not None:
                _set_generator_states(self._generators_of_first_batch)
            for _ in range(progress["batches"]):
                next(fetcher)
            fetcher.fetched -= progress["batches"]  # Lightning adds them again.
            if progress["batches"] == 0:
                return
        _set_generator_states(progress["generators"])


def _version(trainer: Trainer) -> tuple[int, ...]:
    """Return the version of the package of Lightning that a trainer belongs to."""
    package = import_module(type(trainer.fit_loop).__module__.partition(".")[0])
    return tuple(int(number) for number in re.findall(r"\d+", package.__version__)[:3])


def _noted(optimizer: Optimizer) -> dict[str, Any]:
    """Return the parts of an optimiser's state that change within a round."""
    groups = [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
    entries = {"steps": optimizer.steps, "skipped": optimizer._n_skipped_steps}
    return {"round": optimizer.round, "groups": copy.deepcopy(groups), "fedsim": entries}


def _state_between_batches(trainer: Trainer) -> tuple[dict[str, Any], int, int]:
    """Return the state of the training loop, the epoch of its next batch, and the used batches of that epoch.

    Lightning counts the stages of batches and epochs, and resumes differently from each hook. These counts say instead
    that the last batch is complete, and that an epoch without used batches has not started.
    """
    state = copy.deepcopy(trainer.fit_loop.state_dict())
    batches = state["epoch_loop.batch_progress"]
    n_batches = batches["current"]["processed"]
    epoch = state["epoch_progress"]["total"]["started"]
    is_epoch_announced = state["epoch_progress"]["total"]["ready"] > epoch
    if is_epoch_announced or batches["is_last_batch"] or n_batches >= trainer.num_training_batches:
        n_batches = 0
    if n_batches > 0:
        epoch -= 1
    begun = epoch + (n_batches > 0)
    for span in ("total", "current"):
        state["epoch_progress"][span] = {"ready": begun, "started": begun, "processed": epoch, "completed": epoch}
    batches["total"] = dict.fromkeys(batches["total"], batches["total"]["processed"])
    batches["current"] = dict.fromkeys(batches["current"], n_batches)
    batches["is_last_batch"] = False
    return state, epoch, n_batches


def _generator_states() -> dict[str, Any]:
    """Return the states of the global random generators, in types that `torch.load` accepts with `weights_only`."""
    name, keys, *rest = np.random.get_state()  # noqa: NPY002
    return {
        "python": random.getstate(),
        "numpy": (name, np.asarray(keys).tolist(), *rest),
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None,
    }


def _set_generator_states(states: dict[str, Any]) -> None:
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])  # noqa: NPY002
    torch.set_rng_state(states["torch"].cpu())
    if states["cuda"] is not None:
        torch.cuda.set_rng_state(states["cuda"].cpu())
