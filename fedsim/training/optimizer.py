"""`fedsim.Optimizer`: a method of fedsim as the optimiser of a torch script."""

from __future__ import annotations

import sys
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch.nn.parallel import DistributedDataParallel

from fedsim.algorithms.compressed_server import DIANA, EF21
from fedsim.algorithms.optimisers import SGD, Adam, Muon
from fedsim.algorithms.personalised import Ditto, FedAvgFT, FedRep, PFedMe
from fedsim.algorithms.sgd import AllReduceSGD
from fedsim.api.algorithm import Algorithm, SyncAlgorithm
from fedsim.errors import FedsimWarning, InputError, quoted
from fedsim.system.callers import running_calls
from fedsim.system.generators import repeater
from fedsim.topology.topology import Topology
from fedsim.training import moments, rank_files
from fedsim.training.balancers import connect_balancers
from fedsim.training.driver import Driver, averaged, robustly_averaged
from fedsim.training.groups import Groups
from fedsim.training.job import UNEQUAL_LOADERS, joined
from fedsim.training.methods import Options, method_of
from fedsim.training.model import START_AGAIN, LoopModel
from fedsim.training.rounds import RoundsDriver
from fedsim.training.stored_states import FORMAT, current_state
from fedsim.training.tensors import OtherTensors, copy_from_first_rank
from fedsim.training.wrappers import Wrappers

Batch = TypeVar("Batch")
# The modules in which trainers call `step`, and those of their callbacks.
CALLBACK_BY_TRAINER = {
    "transformers.trainer": "fedsim.training.huggingface",
    "lightning.pytorch.loops.fit_loop": "fedsim.training.lightning",
    "pytorch_lightning.loops.fit_loop": "fedsim.training.lightning",
}


class Optimizer(torch.optim.Optimizer):
    """Trains a model with a method of fedsim, in a loop of your own. Every process of the job is one node.

    All ranks create it together, and start from the weights of rank 0. Between steps, the model has the point at which
    the method needs its next gradient. Call `eval` for the trained model.

    Args:
        model: a module, or its parameters or groups of parameters. Only with a module, fedsim averages the running
            statistics of batch norm, and copies and saves the other buffers.
        algorithm: the section `algorithm` of a scenario, or an instance of a custom class.
        topology: the section `topology`, its kind, or a graph. The number of nodes is the number of processes.
        groups: groups of the parameters of a module. They may have their own `weight_decay`, and in methods with a
            local `optimiser` also their own `lr`, `momentum` or `betas`.
        mixing: the section `mixing`, for synchronous methods.
        rates: the section `rates`, for asynchronous methods.
        seed: seed of the method's own random numbers, such as those of compression.
        rounds: length of the training, which only schedules inside the method need.
        records: number of records of this rank, for `epochs` and for the weights in variants of federated averaging.
            Without it, and in other methods, all ranks have the same weight.
        local: personal layers, as in `problem.local`.
        L: smoothness of every node's loss, for methods that compute their parameters from it.
        mu: strong convexity of every node's loss, for the same methods.
        timeout: seconds without a sign of life after which a process counts as failed.
        channel: only `None`, since a loop sends real messages. Imperfect channels are simulated by `fedsim.run`.

    Attributes:
        steps: number of calls of `step`.
        rank: number of this process, and of its node.
        world_size: number of processes.

    Raises:
        InputError: an argument is wrong, or the method needs more than gradients.
    """

    def __init__(
        self,
        model: torch.nn.Module | Iterable[Any],
        algorithm: Mapping[str, Any] | Algorithm,
        topology: str | Mapping[str, Any] | Topology | Any = "ring",
        *,
        groups: Iterable[dict[str, Any]] | None = None,
        mixing: Mapping[str, Any] | None = None,
        rates: Mapping[str, Any] | None = None,
        seed: int = 0,
        rounds: int | None = None,
        records: int | None = None,
        local: str | Sequence[str] = (),
        L: float | None = None,
        mu: float | None = None,
        timeout: float = 120.0,
        channel: None = None,
    ) -> None:
        if channel is not None:
            raise InputError(
                "channel: a training loop sends real messages, and adds no noise, drops or delays. Remove the argument,"
                " or simulate the training with fedsim.run and a fedsim.Network"
            )
        if isinstance(model, torch.nn.Module):
            module = model.module if isinstance(model, DistributedDataParallel) else model
            super().__init__(module.parameters() if groups is None else groups, {})
        elif groups is None:
            super().__init__(model, {})
            # A ParameterList would replace plain tensors by new parameters, which get no gradient.
            module = torch.nn.Module()
            vars(module)["_parameters"] = {str(k): tensor for k, tensor in enumerate(self._grouped_parameters())}
        else:
            raise InputError("groups: model already lists the parameters. Pass the module as model")
        grouped_ids = {id(parameter) for parameter in self._grouped_parameters() if parameter.requires_grad}
        if grouped_ids != {id(parameter) for parameter in module.parameters() if parameter.requires_grad}:
            raise InputError(
                "groups: they differ from the trained parameters of the model. List each, or freeze it. Add further"
                " parameters, such as those of a loss, to the module"
            )
        self._frozen = [parameter for parameter in self._grouped_parameters() if not parameter.requires_grad]

        self._job = joined(timeout)
        self.rank = self._job.transport.rank
        self.world_size = self._job.transport.size
        self._model = LoopModel(module, [local] if isinstance(local, str) else local)
        copy_from_first_rank(self._model, self._job)
        self._other_tensors = OtherTensors(self._model)

        options = Options(algorithm, topology, mixing, rates, seed, rounds, L, mu)
        self._method = method = method_of(options, self._model, records, self._job)
        self._groups = Groups(method.algorithm, self._model)
        self.defaults.update(self._groups.defaults)
        self._groups.read(self.param_groups)
        self._wrappers = Wrappers(self, self._model.layout.trained)
        weakref.finalize(self, self._wrappers.close).atexit = False

        self.steps = 0
        self._has_stepped = False  # Unlike `steps`, this is no part of the state.
        self._n_skipped_steps = 0
        self._has_marked_state = False
        # The callbacks of trainers use these four, see `_collect_states`.
        self._has_callback = False
        self._collected_states: list[dict[str, Any]] | None = None
        self._checkpoint_folder: Path | None = None
        self._loaded_trainer_state: Any = None
        self._driver: Driver
        if isinstance(method.algorithm, SyncAlgorithm):
            self._driver = RoundsDriver(method, self._groups, self._job, self._model.parameters(), self._model.recycler)
        else:
            from fedsim.training.gossip import GossipDriver

            self._driver = GossipDriver(method, self._groups, self._job, self._model)
        weakref.finalize(self, self._driver.close).atexit = False
        self._model.write(self._driver.request.point, self._driver.request.statistics)
        self._connect_balancers()

    def _connect_balancers(self) -> None:
        connect_balancers(self._model.layout.model, self._job.transport, not isinstance(self._driver, RoundsDriver))

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """True, so that a GradScaler calls `step` even after an overflow. Otherwise, the other ranks would wait.

        Lightning reads this name too, and would neither unscale nor clip the gradients. So it gets False.
        """
        reader = sys._getframe(1).f_globals.get("__name__", "")
        return reader.partition(".")[0] not in ("lightning", "lightning_fabric", "pytorch_lightning")

    def _grouped_parameters(self) -> list[torch.Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    @property
    def round(self) -> int:
        """Number of complete rounds. For an asynchronous method, it is the number of this node's gradient events."""
        return self._driver.round

    @property
    def counts(self) -> dict[str, int]:
        """The costs of this node.

        `gradients`, `messages`, `bytes`, `bytes_up` and `bytes_down` belong to the complete rounds, and their sums over
        all ranks are the columns of a simulation. `skipped` counts the overflows of a GradScaler, and `wire_bytes` the
        bytes that this process has really sent for the method.
        """
        return self._driver.counts | {"skipped": self._n_skipped_steps, "wire_bytes": self._driver.wire_bytes}

    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Pass the gradient of one batch to the method, and load its next point. Return the result of the closure.

        Args:
            closure: computes the loss of the batch and its gradient. A method that needs several gradients of a batch
                calls it for each, with the same random numbers.
        """
        self._check_script()
        self._groups.read(self.param_groups)
        if not self._has_stepped:
            self._prepare_first_step()
        self._collected_states = None
        trained = self._model.layout.trained
        replay_random_numbers = nullcontext if closure is None else repeater()
        # The closure may add to these gradients, or clear them. That only matters if it must run again.
        accumulated = None if closure is None else next((p for p in trained if _has_gradient(p)), None)
        loss = _called(closure)
        if self.steps == 0 and all(parameter.grad is None for parameter in trained):
            warnings.warn(
                "optimizer.step: no parameter has a gradient. Unlike in torch, this counts as a step of the method."
                " Remove calls before the first backward pass",
                FedsimWarning,
                stacklevel=3,
            )
        # A GradScaler sets `found_inf` on the optimiser if the gradients have overflowed.
        is_skipped = bool(getattr(self, "found_inf", 0))
        while self._pass_gradient(is_skipped):
            if closure is None:
                raise InputError("optimizer.step: this method needs several gradients of a batch. Call step(closure)")
            self.zero_grad()
            if accumulated is not None:
                accumulated.grad = torch.full_like(accumulated, torch.nan)  # It stays unless the closure clears it.
            with replay_random_numbers():
                _called(closure)
            if accumulated is not None and accumulated.grad is not None and accumulated.grad.to_dense().isnan().all():
                self.zero_grad()
                raise InputError(
                    "optimizer.step: this method needs several gradients of a batch, but the closure adds to earlier"
                    " gradients, which it cannot repeat. Call zero_grad and compute all micro-batches in the closure"
                )
        self.steps += 1
        self._n_skipped_steps += is_skipped

        if self._groups.has_moments and not self._has_marked_state:
            moments.mark(self.state, trained)
            self._has_marked_state = True
        return loss

    def _prepare_first_step(self) -> None:
        """Follow the changes that trainers make to a model after its optimiser exists."""
        self._has_stepped = True
        self._connect_balancers()
        earlier_device = self._model.device
        if self._model.follow_device() and isinstance(self._driver, RoundsDriver):
            self._job.meet(
                f"the first step of a model that was moved from {earlier_device.type} to {self._model.device.type}"
                " (move it to the same type of device on all ranks)"
            )
            arrays = {name: array.copy() for name, array in self._driver.save().items()}
            self._driver.use_device(self._model.device)
            self._driver.load(arrays)

    def _check_script(self) -> None:
        """Raise an error if the script has done something that the next step would ignore."""
        self._refuse_copy()
        if self._model.is_evaluating:
            raise InputError(
                "optimizer.step: the model is in evaluation. Call optimizer.train() before the forward pass"
            )
        moments.refuse_edits(self.state, self._model.layout.trained, self._has_marked_state)
        if self.steps == 0 and not self._has_callback and (module := _callback_of_calling_trainer()):
            has_token_weights = module.endswith("huggingface") and not self._averages_every_gradient
            of_tokens = " With average_tokens_across_devices, it also rescales each node's gradient."
            warnings.warn(
                "optimizer: the trainer would save the point of rank 0 instead of the trained model, and cannot resume"
                f" from its checkpoints.{of_tokens if has_token_weights else ''} Add {module}.FedsimCallback() to its"
                " callbacks",
                FedsimWarning,
                stacklevel=2,
            )

    def _refuse_copy(self) -> None:
        # torch copies and pickles only the groups of an optimiser.
        if not hasattr(self, "_driver"):
            raise InputError(
                "optimizer: this is a copy, which lacks the running method. Use state_dict and load_state_dict"
            )

    def _pass_gradient(self, is_skipped: bool) -> bool:
        """Give the method its gradient, and load its next point. Return whether it needs the same batch again.

        With `is_skipped`, the gradient has overflowed, and counts as missing.
        """
        self._wrappers.before_step()
        if any(not parameter.requires_grad and _has_gradient(parameter) for parameter in self._frozen):
            raise InputError(
                "model: a frozen parameter has a gradient, which the method would ignore. Set its grad to None, or"
                " unfreeze it before you create the optimiser"
            )
        batch_number = self._driver.request.batch
        # A GradScaler sets `grad_scale` during its step. The method empties the list, so that it can free the gradient.
        gradient = [self._model.gradient(getattr(self, "grad_scale", None), is_skipped)]
        self._groups.add_decay(gradient[0], self._driver.request.point)
        self._driver.answer(gradient)
        request = self._driver.request
        self._model.write(request.point, request.statistics)

        # None stands for a batch that is used only once.
        if batch_number is None or request.batch is None:
            return False
        if request.batch < batch_number:
            raise InputError("algorithm: this method returns to an earlier batch, which a loop cannot. Use fedsim.run")
        return request.batch == batch_number

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yield the batches of one epoch. All ranks call this.

        Ranks with a shorter loader start it again, until the longest one has ended. With an asynchronous method, they
        continue until the slowest rank has finished its loader. With `algorithm.epochs`, no loader is repeated.
        If a loader has no length, the ranks of a synchronous method wait for each other before every batch.
        """
        yield from self._driver.batches(loader)

    def eval(self, own: bool = False) -> None:
        """Load the trained model, until `train` is called. All ranks call this.

        Within a round, this is the mean or robust mean of the nodes' models after their local steps so far.
        If the script has loaded or changed the weights since the last step, they stay in the model.

        Args:
            own: load the model of this node, instead of the mean of all nodes or the server's model. Personal layers
                are always those of this node.
        """
        call = "optimizer.eval(own=True)" if own else "optimizer.eval()"
        # Wait for all ranks. If one makes a different call, the error shows this label, with advice on the usual cause.
        report = [float(group["lr"]) for group in self.param_groups], self._driver.n_unsaved_gradients
        lrs, n_open_steps = zip(*self._job.meet(f"{call} ({UNEQUAL_LOADERS})", report), strict=True)
        if self._has_one_state and any(other != lrs[0] for other in lrs):
            warnings.warn(
                f"lr: the ranks have {[lr[0] for lr in lrs]}, so their models drift apart. Step the scheduler alike on"
                " all ranks, also after an overflow",
                FedsimWarning,
                stacklevel=2,
            )
        if any(n_open_steps) and self._has_local_models:
            self._model.begin_evaluation(self._local_model(own))
            return
        if any(n_open_steps) and hasattr(self._method.algorithm, "local_steps"):
            warnings.warn(
                f"{call}: the model is that after round {self.round}, without the last {max(n_open_steps)} local steps,"
                " which this method can only combine at the end of a round. Take a multiple of a round's steps",
                FedsimWarning,
                stacklevel=2,
            )
        self._model.begin_evaluation(self._driver.output() if own else self._common_model())

    @property
    def _has_local_models(self) -> bool:
        """Whether fedsim knows the nodes' models within a round. A custom method's point may be any of its models."""
        algorithm = self._method.algorithm
        is_known = not algorithm.models() or type(algorithm) in (Ditto, FedAvgFT, FedRep, PFedMe)
        return hasattr(algorithm, "local_steps") and is_known

    def _local_model(self, own: bool) -> torch.Tensor:
        """Return this node's present model with its statistics, or the mean of all nodes. All ranks call this."""
        algorithm, problem = self._method.algorithm, self._method.problem
        point, statistics, _ = self._driver.request
        row = point.cpu() if statistics is None else torch.cat([point.cpu(), statistics.cpu()])
        if own:  # These two methods first train the common model.
            is_unchanged = isinstance(algorithm, Ditto | FedAvgFT) and problem.common_row is None
            return self._driver.output() if is_unchanged else row
        row = row if problem.common_row is None else problem.common_row.cpu()
        if rule := getattr(algorithm, "robust", None):
            return robustly_averaged(row, self._common_model(), rule, self._method, self._job)
        return averaged(row, self._method, float(problem.scale[self.rank]))

    @property
    def _has_one_state(self) -> bool:
        """Whether all ranks take the same steps, and so have the same state."""
        algorithm = self._method.algorithm
        return type(algorithm) is AllReduceSGD and algorithm.order == "mean_first" and not self._model.layout.local_dim

    @property
    def _averages_every_gradient(self) -> bool:
        """Whether every step uses the mean gradient of all ranks, as with DistributedDataParallel, or an estimate."""
        algorithm = self._method.algorithm
        is_plain_mean = self._has_one_state or type(algorithm) in (EF21, DIANA)
        return is_plain_mean and getattr(algorithm, "robust", None) is None

    def _common_model(self) -> torch.Tensor:
        """Return the server's model if there is one, or else the mean of the nodes' models. All ranks call this."""
        flat_model = self._driver.server()
        if flat_model is None:
            flat_model = self._driver.output()
        # `averaged` skips the parts that all ranks already share, such as the parameters of a server's model.
        return averaged(flat_model, self._method)

    def train(self) -> None:
        """Undo `eval`, but keep weights that the script has changed. Without an earlier `eval`, it does nothing."""
        if self._model.is_evaluating:
            self._model.end_evaluation(self._driver.request.point)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Reject further parameters after the method has started."""
        # torch's constructor calls this for the initial groups, before `_model` exists.
        if hasattr(self, "_model"):
            raise InputError(f"model: a running method cannot get further parameters. {START_AGAIN}")
        super().add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank after the last complete round. It contains the model, and needs no message."""
        self._refuse_copy()
        if self._collected_states is not None:
            first, *others = self._collected_states
            # The trainer creates the folder before it asks for the state.
            if others and self._checkpoint_folder is not None and self._checkpoint_folder.is_dir():
                return rank_files.written(self._collected_states, self._checkpoint_folder)
            return first | {"other ranks": others}
        if unsaved := self._driver.n_unsaved_gradients:
            warnings.warn(
                f"optimizer.state_dict: the state is that after round {self.round}, without the {unsaved}"
                " gradients since then. Save it when optimizer.round has just increased",
                FedsimWarning,
                stacklevel=2,
            )
        return self._own_state()

    def _own_state(self) -> dict[str, Any]:
        state = {
            "format": FORMAT,
            **self._identity(),
            "time": self._driver.time,
            "arrays": {name: torch.from_numpy(array.copy()) for name, array in self._driver.save().items()},
            "other tensors": self._other_tensors.save(),
            "weights of script": any(self._model.differences()),
            "has marked state": self._has_marked_state,
            "steps": self.steps,
            "skipped": self._n_skipped_steps,
            "wire_bytes": self._driver.wire_bytes,
        }
        of_torch = super().state_dict()
        # `torch.load` only accepts plain dictionaries.
        entries = {number: dict(entry) for number, entry in of_torch["state"].items()}
        return of_torch | {"state": entries, "fedsim": state}

    def _collect_states(self, own_state: dict[str, Any], saves: bool, folder: Path | None = None) -> None:
        """Let `state_dict` return the states of all ranks on those that save it, until the next step.

        Trainers write one file, and give it to `load_state_dict` on all ranks. An entry "trainer" of `own_state` comes
        back in `_loaded_trainer_state`. If the checkpoint is a `folder`, each state gets a separate file there. All
        ranks call this.
        """
        states = self._job.collect("a checkpoint of the trainer", own_state, saves)
        self._collected_states = states or [own_state]
        self._checkpoint_folder = folder

    def _end_training(self) -> None:
        """Load the trained model at the end of a trainer's loop."""
        self._has_callback = False
        self.eval()

    def _identity(self) -> dict[str, Any]:
        """Return the values that must not differ between a checkpoint and the optimiser that loads it."""
        layout = self._model.layout
        algorithm = self._method.algorithm
        optimisers = [getattr(algorithm, key, None) for key in ("optimiser", "server")]
        return {
            "method": algorithm.called,
            "optimisers": [optimiser.kind for optimiser in optimisers if isinstance(optimiser, SGD | Adam | Muon)],
            "rank": self.rank,
            "processes": self.world_size,
            "tensor sizes": list(layout.sizes),
            "running statistics": layout.buffers,
            "personal parameters": layout.local_dim,
            "type": str(self._model.dtype),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from the result of `state_dict` on the same rank, and load its model. All ranks call this.

        Raises:
            InputError: a rank has got the state of another rank, round, method or model. Nothing has changed.
        """
        self._refuse_copy()
        if 0 < self.rank <= len(state_dict.get("other ranks", ())):
            state_dict = state_dict["other ranks"][self.rank - 1]
        why_unreadable = None
        if rank_files.KEY in state_dict:
            content = rank_files.read(state_dict[rank_files.KEY], self.rank)
            state_dict, why_unreadable = ({}, content) if isinstance(content, str) else (content, None)
        state = state_dict.get("fedsim")
        if state is not None:
            state = current_state(state, self._identity(), self._groups)
        self._check_states_of_all_ranks(state, why_unreadable)
        assert state is not None
        has_weights_of_script = any(self._model.differences())
        # Scripts load an earlier state to reset the moments, which in torch keeps the weights.
        if state["steps"] < self.steps and not has_weights_of_script:
            warnings.warn(
                f"optimizer.load_state_dict: this also returns the model to its weights of step {state['steps']}. If"
                f" you want that, load the model first. To reset only the moments: {START_AGAIN}",
                FedsimWarning,
                stacklevel=2,
            )

        entries = moments.with_plain_marks(state_dict["state"])
        super().load_state_dict({"state": entries, "param_groups": state_dict["param_groups"]})
        self._groups.read(self.param_groups)
        arrays = {name: tensor.cpu().numpy().copy() for name, tensor in state["arrays"].items()}
        has_moved = any(self._job.transport.gather_objects(self._model.follow_device()))
        if has_moved and isinstance(self._driver, RoundsDriver):
            self._driver.use_device(self._model.device)
        self._driver.load(arrays)
        self._other_tensors.load(state["other tensors"])
        self.steps = state["steps"]
        self._n_skipped_steps = state["skipped"]
        self._driver.wire_bytes = state["wire_bytes"]
        self._has_marked_state = state["has marked state"]
        moments.renew_marks(self.state)
        self._collected_states = None
        self._loaded_trainer_state = state_dict.get("trainer")

        # Libraries move an optimiser to a device by loading its own state. That must not undo the script's changes.
        keeps_weights = has_weights_of_script and state["weights of script"]
        self._warn_of_other_weights(has_weights_of_script and not keeps_weights)
        if keeps_weights:
            self._model.expect(self._driver.request.point)
        else:
            self._model.write(self._driver.request.point, self._driver.request.statistics)

    def _warn_of_other_weights(self, replaces_weights: bool) -> None:
        """Warn if the script has loaded weights that do not belong to the state that it loads. All ranks call this."""
        gather = self._job.transport.gather_objects
        if not any(gather(replaces_weights)):
            return
        # The script may have saved the trained model, or the point of one rank.
        models = (self._common_model(), self._driver.request.point)
        belongs_to_state = any(not any(self._model.differences(model)) for model in models)
        if not any(gather(belongs_to_state)) and replaces_weights:
            warnings.warn(
                "optimizer.load_state_dict: the model in the state replaces the other weights that the script has"
                " loaded. To train these weights, create a new optimiser instead",
                FedsimWarning,
                stacklevel=3,
            )

    def _check_states_of_all_ranks(self, state: dict[str, Any] | None, why_unreadable: str | None) -> None:
        """Raise the same error on all ranks if one cannot load its state, or if the states are of different rounds."""
        own_round = state.get("time") if state else None
        own_report = (why_unreadable or self._why_unloadable(state), own_round)
        report_by_rank = self._job.meet("optimizer.load_state_dict()", own_report)
        for rank, (why_unloadable, _) in enumerate(report_by_rank):
            if why_unloadable:
                raise InputError(
                    f"optimizer.load_state_dict: on rank {rank}, {why_unloadable}. Save one file on each rank, and load"
                    " it on the same rank"
                )
        saved_rounds = [saved_round for _, saved_round in report_by_rank]
        if len(set(saved_rounds)) > 1:
            raise InputError(
                f"optimizer.load_state_dict: the states are from the rounds {saved_rounds}. Save all together"
            )

    def _why_unloadable(self, state: dict[str, Any] | None) -> str | None:
        """Return the reason why this rank cannot load a state, or None."""
        if state is None:
            return "the state does not come from fedsim.Optimizer, or has lost its entry fedsim"
        if state["format"] > FORMAT:
            return "the state comes from a later version of fedsim"
        identity = self._identity()
        if self._has_one_state:
            del identity["rank"]
        for name, value in identity.items():
            if state[name] != value:
                return f"the state has {name} {quoted(state[name])} instead of {quoted(value)}"
        return None


def _called(closure: Callable[[], Any] | None) -> Any:
    with torch.enable_grad():
        return None if closure is None else closure()


def _has_gradient(parameter: torch.Tensor) -> bool:
    return parameter.grad is not None and bool(parameter.grad.to_dense().any())


def _callback_of_calling_trainer() -> str | None:
    """Return the module with the callback for the trainer that is calling, or None in a plain loop."""
    return next((CALLBACK_BY_TRAINER[module] for module, _ in running_calls() if module in CALLBACK_BY_TRAINER), None)
