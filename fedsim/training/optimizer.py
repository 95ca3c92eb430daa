"""`fedsim.Optimizer`: a method of fedsim as the optimiser of a torch script."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, TypeVar

import torch
from torch.nn.parallel import DistributedDataParallel

from fedsim.algorithms.optimisers import SGD, Adam, Muon
from fedsim.api.algorithm import Algorithm, SyncAlgorithm
from fedsim.errors import InputError, quoted
from fedsim.system.generators import repeater
from fedsim.topology.topology import Topology
from fedsim.training.driver import Driver, averaged
from fedsim.training.groups import Groups
from fedsim.training.job import UNEQUAL_LOADERS, joined
from fedsim.training.methods import Method, Options, method_of
from fedsim.training.model import LoopModel
from fedsim.training.rounds import RoundsDriver

Batch = TypeVar("Batch")
FORMAT = 1  # of `state_dict`. Later versions of fedsim must read it.


def _is_same_batch(batch_number: int | None, next_batch_number: int | None) -> bool:
    """Return whether a method asks for the same batch again. None stands for a batch that is used only once.

    Raises:
        InputError: the method asks for an earlier batch, which the user's training loop has already left behind.
    """
    if batch_number is None or next_batch_number is None:
        return False
    if next_batch_number < batch_number:
        raise InputError("algorithm: this method returns to an earlier batch, which a loop cannot. Use fedsim.run")
    return next_batch_number == batch_number


def _ids_of_trained(parameters: Iterable[torch.Tensor]) -> set[int]:
    """Return the `id` of each parameter that is not frozen."""
    return {id(parameter) for parameter in parameters if parameter.requires_grad}


class Optimizer(torch.optim.Optimizer):
    """Trains a model with a method of fedsim, in a loop of your own. Every process of the job is one node.

    All ranks create it together, and start from the weights of rank 0. Between steps, the model has the point at which
    the method needs its next gradient. Call `eval` for the trained model.

    Args:
        model: a module, or its parameters or groups of parameters. Only with a module, fedsim averages the running
            statistics of batch norm.
        algorithm: the section `algorithm` of a scenario, or an instance of a custom class.
        topology: the section `topology`, its kind, or a graph. The number of nodes is the number of processes.
        groups: groups of the parameters of a module, which may have their own `weight_decay`.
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

    Attributes:
        steps: number of calls of `step`.
        rank: number of this process, and of its node.
        world_size: number of processes.

    Raises:
        InputError: an argument is wrong, or the method needs more than gradients.
    """

    # A GradScaler then calls `step` even after an overflow. Otherwise, the other ranks would wait for this one.
    _step_supports_amp_scaling = True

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
    ) -> None:
        # The docstring of the class describes the arguments.
        module = self._init_torch_optimizer(model, groups)
        self._job = joined(timeout)  # connects to the other ranks
        self.rank = self._job.transport.rank
        self.world_size = self._job.transport.size
        self._model = LoopModel(module, [local] if isinstance(local, str) else local)
        options = Options(algorithm, topology, mixing, rates, seed, rounds, L, mu)
        self._model.take_weights_of_first_rank(self._job)
        self._method = method_of(options, self._model, records, self._job)
        self._group_settings = Groups(self._method.algorithm, self._model)
        self._fill_in_group_defaults()
        self.steps = 0
        self._n_skipped_steps = 0
        self._driver = self._driver_of(self._method)  # runs the method from one gradient to the next
        # Close the driver when this optimiser is garbage-collected, but not when Python exits.
        weakref.finalize(self, self._driver.close).atexit = False
        self._load_next_point()

    def _init_torch_optimizer(self, model: Any, groups: Iterable[dict[str, Any]] | None) -> torch.nn.Module:
        """Initialise the base class `torch.optim.Optimizer`, and return a module that has all its parameters.

        `model` is either a module, with optional `groups` of its parameters, or the parameters or groups themselves.
        """
        if not isinstance(model, torch.nn.Module):
            if groups is not None:
                raise InputError("groups: model already lists the parameters. Pass the module as model")
            super().__init__(model, {})
            return torch.nn.ParameterList(self._grouped_parameters())
        module = model.module if isinstance(model, DistributedDataParallel) else model
        super().__init__(module.parameters() if groups is None else groups, {})
        if _ids_of_trained(self._grouped_parameters()) != _ids_of_trained(module.parameters()):
            raise InputError("groups: they differ from the trained parameters of the model. List each, or freeze it")
        return module

    def _grouped_parameters(self) -> list[torch.Tensor]:
        """Return the parameters of all groups."""
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def _fill_in_group_defaults(self) -> None:
        """Give each parameter group the method's `lr` and `weight_decay`, unless the group has its own."""
        settings = self._group_settings  # the link between torch's groups and the method
        self.defaults.update(settings.defaults)  # torch expects the defaults of all groups in `self.defaults`.
        for group in self.param_groups:
            for key, default in self.defaults.items():
                group.setdefault(key, default)
        # The method must learn of the values that the user has set.
        settings.update_from(self.param_groups)

    def _driver_of(self, method: Method) -> Driver:
        if isinstance(method.algorithm, SyncAlgorithm):
            return RoundsDriver(method, self._group_settings, self._job, self._model.parameters(), self._model.recycler)
        from fedsim.training.gossip import GossipDriver

        return GossipDriver(method, self._group_settings, self._job, self._model)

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
        if self._model.is_evaluating:
            raise InputError(
                "optimizer.step: the model is in evaluation. Call optimizer.train() before the forward pass"
            )
        self._group_settings.update_from(self.param_groups)
        # `repeater` remembers the random generators now. Each `with` block below starts them from these states.
        replay_random_numbers = nullcontext if closure is None else repeater()
        loss = self._call_closure(closure)
        # A GradScaler sets `found_inf` on the optimiser if the gradients have overflowed.
        is_skipped = bool(getattr(self, "found_inf", 0))
        needs_batch_again = self._pass_gradient(is_skipped)
        while needs_batch_again:
            if closure is None:
                raise InputError("optimizer.step: this method needs several gradients of a batch. Call step(closure)")
            self.zero_grad()
            with replay_random_numbers():
                self._call_closure(closure)
            needs_batch_again = self._pass_gradient(is_skipped)
        self.steps += 1
        self._n_skipped_steps += is_skipped
        return loss

    @staticmethod
    def _call_closure(closure: Callable[[], Any] | None) -> Any:
        with torch.enable_grad():
            return closure and closure()  # None without a closure

    def _pass_gradient(self, is_skipped: bool) -> bool:
        """Give the method its gradient, and load its next point. Return whether it needs the same batch again.

        With `is_skipped`, the gradient has overflowed, and counts as missing.
        """
        batch_number = self._driver.request.batch
        loss_scale = getattr(self, "grad_scale", None)  # A GradScaler sets this attribute during its step.
        # The method takes the gradient out of this list, so that it can free its memory.
        gradient = [self._model.gradient(loss_scale, is_skipped)]
        self._group_settings.add_decay(gradient[0], self._driver.request.point)
        self._driver.answer(gradient)
        self._load_next_point()
        return _is_same_batch(batch_number, next_batch_number=self._driver.request.batch)

    def _load_next_point(self) -> None:
        """Load the point at which the method needs its next gradient into the model, with its running statistics."""
        request = self._driver.request
        self._model.write(request.point, request.statistics)

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yield the batches of one epoch. All ranks call this.

        Ranks with a shorter loader start it again, until the longest one has ended. With an asynchronous method, they
        continue until the slowest rank has finished its loader. With `algorithm.epochs`, no loader is repeated.
        """
        yield from self._driver.batches(loader)

    def eval(self, own: bool = False) -> None:
        """Load the trained model after the last complete round, until `train` is called. All ranks call this.

        Args:
            own: load the model of this node, instead of the mean of all nodes or the server's model. Personal layers
                are always those of this node.
        """
        call = "optimizer.eval(own=True)" if own else "optimizer.eval()"
        # Wait for all ranks. If one makes a different call, the error shows this label, with advice on the usual cause.
        self._job.meet(f"{call} ({UNEQUAL_LOADERS})")
        flat_model = self._driver.output() if own else self._common_model()
        self._model.load_for_evaluation(flat_model)

    def _common_model(self) -> torch.Tensor:
        """Return the server's model if there is one, or else the mean of the nodes' models. All ranks call this."""
        flat_model = self._driver.server()
        if flat_model is None:
            flat_model = self._driver.output()
        # `averaged` skips the parts that all ranks already share, such as the parameters of a server's model.
        return averaged(flat_model, self._method)

    def train(self) -> None:
        """Undo `eval`. Without an earlier `eval`, it does nothing."""
        if not self._model.is_evaluating:
            return
        point_of_next_gradient = self._driver.request.point
        # During an evaluation, this returns the running statistics that `eval` has set aside.
        training_statistics = self._model.statistics()
        self._model.write(point_of_next_gradient, training_statistics)  # This also resets `is_evaluating`.

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Reject further parameters after the method has started."""
        # torch's constructor calls this for the initial groups, before `_model` exists.
        if hasattr(self, "_model"):
            raise InputError("model: a running method cannot get further parameters. Create a new optimiser")
        super().add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank after the last complete round. It contains the model, and needs no message."""
        arrays = {name: torch.from_numpy(array.copy()) for name, array in self._driver.save().items()}
        state = {
            "format": FORMAT,
            **self._identity(),
            "time": self._driver.time,
            "arrays": arrays,
            "steps": self.steps,
            "skipped": self._n_skipped_steps,
            "wire_bytes": self._driver.wire_bytes,
        }
        return super().state_dict() | {"fedsim": state}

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
        state = state_dict.get("fedsim")
        self._check_states_of_all_ranks(state)
        assert state is not None
        super().load_state_dict({key: state_dict[key] for key in ("state", "param_groups")})
        self._group_settings.update_from(self.param_groups)
        self._driver.load({name: tensor.cpu().numpy().copy() for name, tensor in state["arrays"].items()})
        self.steps = state["steps"]
        self._n_skipped_steps = state["skipped"]
        self._driver.wire_bytes = state["wire_bytes"]
        self._load_next_point()

    def _check_states_of_all_ranks(self, state: dict[str, Any] | None) -> None:
        """Raise the same error on all ranks if one cannot load its state, or if the states are of different rounds."""
        own_round = state.get("time") if state else None
        own_report = (self._why_unloadable(state), own_round)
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
            return "the state does not come from fedsim.Optimizer"
        if state["format"] > FORMAT:
            return "the state comes from a later version of fedsim"
        for name, value in self._identity().items():
            # Stored states may lack a name that was added later.
            if state.get(name, value) != value:
                return f"the state has {name} {quoted(state[name])} instead of {quoted(value)}"
        return None
