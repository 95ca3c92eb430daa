"""HeteroFL: clients train submodels of different widths."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field

from fedsim import InputError, Problem, Serve
from fedsim.algorithms.federated import ServerState, Update
from fedsim.algorithms.on_gradients import WithEta
from fedsim.algorithms.robust import applied
from fedsim.api.algorithm import Draws, Oracle, Provenance, Setting
from fedsim.api.ranges import Share
from fedsim.compression import Packed, compressed
from fedsim.compression.packets import Decoded
from fedsim.errors import NeedsNetwork

NO_CHAIN = "problem: heterofl needs a network that is a chain of linear or convolutional layers. Use mlp"


def weights_in_order(problem: Problem) -> list[str]:
    """Return the names of the weights, in the order in which they act on a record.

    Raises:
        InputError: a weight does not depend on all earlier ones, so that the layers form no chain.
    """
    dependencies = _needed_weights(problem)  # for each weight, the weights on which its layer's output depends
    order = sorted(dependencies, key=lambda weight: len(dependencies[weight]))
    # In a chain, each layer depends on exactly its own weight and all weights before it.
    for place, weight in enumerate(order):
        if dependencies[weight] != set(order[: place + 1]):
            raise InputError(NO_CHAIN)
    return order


def _needed_weights(problem: Problem) -> dict[str, frozenset[str]]:
    """Return, by the name of each layer's weight, the names of all weights that this layer's output depends on.

    For two layers in a chain, the result is `{"first": {"first"}, "second": {"first", "second"}}`.
    """
    needed: dict[str, frozenset[str]] = {}

    def inspect_network(model: Any, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        needed.update(_needed_weights_of_model(model, inputs, labels))
        return torch.zeros(())  # `statistic` requires a tensor, which is not used here

    # `statistic` gives access to the network: it calls `inspect_network` with it and with one record of node 0.
    first_node = np.zeros(1, np.int64)
    any_parameters = torch.zeros(1, problem.dim, dtype=problem.dtype)
    problem.statistic(inspect_network, any_parameters, first_node, given=(), records=1)
    return needed


def _needed_weights_of_model(model: Any, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, frozenset[str]]:
    """Return for each weight the weights on which its layer's output depends, from the backward graph of the loss."""
    # Biases have one dimension, and weights have more.
    weight_names = {id(tensor): name for name, tensor in model.tensors.items() if tensor.dim() > 1}
    graph = _BackwardGraph(weight_names, needed={})
    with torch.enable_grad():
        loss = model.loss(model(inputs), labels)
    graph.visit(loss.grad_fn)
    graph.fill_needed()
    return graph.needed


@dataclass
class _BackwardGraph:
    """A walk through the operations of torch's backward graph.

    Attributes:
        names: names of the weights, by the ids of their tensors.
        needed: for each weight, the smallest set of weights that meet in an operation with it.
        visited: for each visited operation, the weights on which its result depends.
    """

    names: dict[int, str]
    needed: dict[str, frozenset[str]]
    visited: dict[Any, frozenset[str]] = field(default_factory=dict)

    def visit(self, operation: Any) -> frozenset[str]:
        """Return the names of all weights on which the result of an operation depends, even indirectly.

        `visited` stores this set, and that of each operation that leads to this one.
        """
        if operation is None:  # an input without a gradient
            return frozenset()
        if operation in self.visited:
            return self.visited[operation]
        weights_by_input = [self.visit(source) for source, _ in operation.next_functions]
        weights = self._own_weight(operation).union(*weights_by_input)
        self.visited[operation] = weights
        return weights

    def _own_weight(self, operation: Any) -> frozenset[str]:
        """Return the name of the weight whose gradient this operation collects, as a set that may be empty."""
        tensor = getattr(operation, "variable", None)
        name = self.names.get(id(tensor))
        return frozenset([name]) if name else frozenset()

    def fill_needed(self) -> None:
        """Store in `needed`, for each weight, the weights on which its layer's output depends. Call `visit` first."""
        # A layer applies its weight in an operation with several inputs, such as a product.
        weight_sets = [weights for operation, weights in self.visited.items() if len(operation.next_functions) > 1]
        all_weights = {weight for weights in weight_sets for weight in weights}
        for weight in all_weights:
            # These sets belong to the weight's own layer and to later operations, which can only add more weights.
            sets_with_weight = [weights for weights in weight_sets if weight in weights]
            self.needed[weight] = min(sets_with_weight, key=len)


def factors(shapes: dict[str, list[int]], order: list[str], rate: float) -> torch.Tensor:
    """Return the factor of each parameter in a submodel: 0 outside of it, 1 in its last layer, otherwise 1 / rate.

    The submodel keeps the share `rate` of the units of each hidden layer. `order` has the names of the layers' weights,
    from the input to the output.

    Raises:
        InputError: the shapes of the layers do not chain, or a tensor is no weight or bias of one of them.
    """
    _check_shapes_chain(shapes, order)
    factors_by_tensor = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
    for place, weight_name in enumerate(order):
        units, inputs, *_ = shapes[weight_name]
        if weight_name == order[-1]:
            kept_units, factor = units, 1.0
        else:
            kept_units = _ceil_of_share(rate, units)
            factor = 1 / rate  # HeteroFL's scaler, which makes up for the missing units
        if place == 0:
            kept_inputs = inputs
        else:
            previous_units, *_ = shapes[order[place - 1]]
            kept_inputs = _inputs_from_kept_units(inputs, previous_units, rate)
        factors_by_tensor[weight_name][:kept_units, :kept_inputs] = factor
        if _bias_of(weight_name) in factors_by_tensor:
            factors_by_tensor[_bias_of(weight_name)][:kept_units] = factor
    return torch.cat([part.flatten() for part in factors_by_tensor.values()])


def _inputs_from_kept_units(inputs: int, previous_units: int, rate: float) -> int:
    """Return how many of a layer's inputs remain if the previous layer keeps the share `rate` of its units."""
    inputs_per_unit = inputs // previous_units  # usually 1, but a channel of a flattened convolution gives several
    return _ceil_of_share(rate, previous_units) * inputs_per_unit


def _tensor_shapes(setting: Setting) -> dict[str, list[int]]:
    """Return the shapes of the network's tensors by name. Raise an error unless they make up exactly the model."""
    layout, _ = setting.problem.tensors()
    shapes = {tensor["name"]: tensor["shape"] for tensor in layout}
    n_numbers_in_tensors = sum(map(math.prod, shapes.values()))
    # The sizes differ if the problem is no neural network, or if it has tensors that are not trained.
    if n_numbers_in_tensors != setting.dim:
        raise NeedsNetwork(NO_CHAIN)
    return shapes


def _ceil_of_share(share: float, count: int) -> int:
    """Return `ceil(share * count)`, but ignore rounding errors: in floating point, `0.55 * 100` is above 55."""
    return math.ceil(round(share * count, ndigits=9))


def _bias_of(weight: str) -> str:
    return weight.removesuffix("weight") + "bias"


def _check_shapes_chain(shapes: dict[str, list[int]], order: list[str]) -> None:
    """Raise an error unless each layer takes the outputs of the one before, and all tensors belong to these layers."""
    units_before = 1
    for weight in order:
        units, inputs, *_ = shapes[weight]
        # After a convolution, a layer may have several inputs for each channel.
        if inputs % units_before != 0:
            raise InputError(NO_CHAIN)
        units_before = units
    tensors_of_layers = {*order, *map(_bias_of, order)}
    if not tensors_of_layers.issuperset(shapes):
        raise InputError(NO_CHAIN)


def _parameter_groups(is_trained: torch.Tensor, min_clients: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield the masks `(clients, parameters)` of each group of parameters that the same clients have trained.

    `is_trained` is `[clients, dim]`. Groups with fewer than `min_clients` clients are left out.
    """
    # The submodels are nested, so parameters with the same number of clients have the same clients.
    n_clients_by_parameter = is_trained.sum(dim=0)
    has_enough_clients = n_clients_by_parameter >= min_clients
    for n_clients in n_clients_by_parameter[has_enough_clients].unique().tolist():
        parameter_mask = n_clients_by_parameter == n_clients
        client_mask = is_trained[:, parameter_mask][:, 0]  # these columns are all equal
        yield client_mask, parameter_mask


@dataclass(frozen=True, kw_only=True)
class HeteroFL(WithEta):
    """Federated averaging of submodels: every client trains and sends only a share of each hidden layer.

    Use it if clients differ in bandwidth. Client i has the first `ceil(r_i h)` of the h units of each hidden layer, and
    divides their inputs by r_i. The server averages each parameter over the clients that have trained it. The network
    must be a chain of linear or convolutional layers, without norms.

    Attributes:
        rates: shares r_i of the clients. A list that is shorter than the number of clients is repeated.
        order: whether a number of `participants` take part in `turns`, or are sampled at `random`, as in the paper.

    The other options work as in `fedavg`. A robust rule applies to each group of parameters that the same clients have
    trained, if these are enough for it.

    Reference: Diao, Ding & Tarokh, *HeteroFL: Computation and Communication Efficient Federated Learning for
    Heterogeneous Clients*, ICLR 2021.

    Checked against an independent NumPy program, and against the authors' code without its clipping, on a tiny problem
    with full batches. If all rates are below 1, fedsim also evaluates the units that no client trains. On a cluster,
    the gradient of a submodel takes the time of the whole model.

    Differences from the authors' code: that code has static batch norm, masks absent labels, and can change the rates
    in every round. It uses `clip_grad: 1`, `epochs`, and an `optimiser` with momentum 0.9 and weight decay 5e-4.
    """

    kind: ClassVar[str] = "heterofl"
    paper: ClassVar[str] = "Diao, Ding & Tarokh, ICLR 2021"
    provenance: ClassVar[Provenance] = "reconstruction"
    needs: ClassVar[tuple[str, ...]] = ("gradient", "common start", "no statistics")
    goals: ClassVar[tuple[str, ...]] = ("minimum",)

    rates: Annotated[list[Share], Field(min_length=1)]
    order: Literal["turns", "random"] = "turns"
    _factors: Any = field(default=None, init=False, repr=False)
    _weights: Any = field(default=None, init=False, repr=False)

    def resolve(self, setting: Setting) -> Self:
        """Store the submodel of each rate, and how much each client counts in the objective.

        A submodel is a vector with a factor for each parameter. The factor 0 removes the parameter, and any other
        factor scales it.

        Raises:
            InputError: there are too many rates, or the model is no chain of layers that each feed the next one.
        """
        shapes = _tensor_shapes(setting)
        if len(self.rates) > setting.n:
            raise InputError(f"algorithm.rates: got more rates than the {setting.n} clients. Use fewer")
        layer_order = weights_in_order(setting.problem)  # the names of the layers' tensors, from input to output
        factors_by_rate = {rate: factors(shapes, layer_order, rate).to(setting.problem.dtype) for rate in self.rates}
        submodel_factors = [factors_by_rate[rate] for rate in self.rates]
        client_scales = torch.from_numpy(setting.problem.scale)
        return super().resolve(setting).derived(_factors=submodel_factors, _weights=client_scales)

    async def cohort(self, k: int, n: int, rng: Draws) -> NDArray[Any] | None:
        """Return the participants of round k, or None if all n clients take part."""
        n_participants = self.participants
        if not isinstance(n_participants, int):  # all clients, a Poisson sample or a user's function, as in FedAvg
            return await super().cohort(k, n, rng)
        if self.order == "turns":  # each round takes the next clients, in a cycle
            return (k * n_participants + np.arange(n_participants)) % n
        return rng.shared("clients").permutation(n)[:n_participants]

    def factors_of(self, nodes: NDArray[np.int64], like: torch.Tensor) -> torch.Tensor:
        """Return the factors `[nodes, dim]` that turn the full model's parameters into each node's submodel.

        A factor is 0 for a parameter outside the submodel. The nodes cycle through the submodel widths `rates`.
        """
        rows = [self._factors[node % len(self.rates)] for node in nodes]
        if not rows:
            return like.new_empty(0, len(self._factors[0]))
        return torch.stack(rows).to(like)

    def submodels(self, x: torch.Tensor, nodes: NDArray[np.int64]) -> Packed:
        """Return messages with these nodes' submodels of x. They decode to x with 0 outside each submodel."""

        def decode(received: torch.Tensor) -> torch.Tensor:
            """Return the received rows as they are, because `Packed` has filled in 0 for the values not sent."""
            return received

        is_in_submodel = self.factors_of(nodes, x) > 0
        masked_rows = (x.expand(len(nodes), -1), is_in_submodel)  # only the values inside the mask are sent
        return Packed(decode, masked_rows)

    def _zero_outside_submodels(self, x: torch.Tensor, f: Oracle) -> torch.Tensor:
        """Return x as a tensor `[rows, dim]` in which each client has 0 outside its submodel."""
        return self.submodels(x, f.nodes).dense

    async def round(self, s: ServerState, k: int, f: Oracle, rng: Draws) -> ServerState:
        """Count the cost of the clients' downloads of their submodels, then run the common round."""

        def server(_uploads: object, nodes: NDArray[np.int64]) -> tuple[Packed, None]:
            """Return the replies to the clients, and None, because the server has nothing to remember."""
            return self.submodels(s.x, nodes), None

        # The replies are not used, because `train_clients` takes the submodels directly from `s.x`.
        no_uploads = None
        await Serve(no_uploads, server)
        return await super().round(s, k, f, rng)

    def train_clients(self, s: ServerState, k: int, f: Oracle, rng: Draws) -> Update:
        """Let every client train its submodel, a narrower copy of the server's network."""
        factors = self.factors_of(f.nodes, s.x)

        def direction(active: Oracle, x: torch.Tensor) -> torch.Tensor:
            # The clients that still train are the first rows.
            return self._submodel_gradient(active, x, factors[: len(x)], rng)

        start = self._zero_outside_submodels(s.x, f)
        return Update(self.train(start, k, f, rng, direction=direction).x)

    def _submodel_gradient(self, f: Oracle, x: torch.Tensor, factors: torch.Tensor, rng: Draws) -> torch.Tensor:
        """Return the gradients of `loss(factors * x) + l2 penalty(x)`, within the norm `clip_grad`.

        A factor is 0 for a parameter outside the client's submodel. The others compensate for its smaller width.
        """
        penalty_gradient = f.regular_gradient  # of the l2 penalty, without the client's weight in the objective
        custom_loss_keywords = self._loss
        # `f.gradient` includes that weight, and `f.own` removes it. Below, y stands for `factors * x`.
        g = f.own(f.gradient(factors * x, self.batch, rng, **custom_loss_keywords))  # loss'(y) + penalty'(y)
        g = g - penalty_gradient(factors * x)  # loss'(y)
        g = factors * g  # the derivative of loss(y) with respect to x
        g = g + penalty_gradient(x)
        return self.limited(g, f)

    def packed(self, change: torch.Tensor, f: Oracle, purpose: str = "change") -> Decoded:
        """Return the changes, each compressed as a vector of the parameters of its client's submodel.

        Client i has the submodel number `i % len(rates)`. The changes decode to 0 outside of it.
        """
        assert self.compress is not None
        assert f.rng is not None
        stream_name = f.rng.fresh(purpose)  # names the compressor's random numbers, which are new in every call
        decoded_changes = torch.zeros_like(change)
        lengths = np.zeros(len(change), np.int64)
        for submodel_number, factors in enumerate(self._factors):
            is_in_submodel = (factors > 0).to(change.device)
            columns = is_in_submodel.nonzero().flatten()
            tensor_sizes = [int(tensor_mask.sum()) for tensor_mask in is_in_submodel.split(self._sizes)]
            # `f.rng` draws a row of random numbers for every client, so the compressor must get the rows of all.
            packet = compressed(self.compress, change[:, columns], f.rng, stream_name, tensor_sizes)

            # Keep the result only for the clients that have this submodel.
            rows = np.flatnonzero(f.nodes % len(self.rates) == submodel_number)
            decoded_changes[rows[:, None], columns] = packet.dense[rows]  # a block [len(rows), len(columns)]
            lengths[rows] = packet.lengths()[rows]
        return Decoded(decoded_changes, lengths)

    async def exchange(self, s: ServerState, message: tuple[torch.Tensor, ...], f: Oracle) -> tuple[tuple, dict]:
        """Upload the clients' submodels, or their changes, and average each parameter over the clients that have it.

        The result is `((mean of the uploads,), changed fields of the state)`. With a robust rule, the field `change`
        keeps this mean for the rule's next round.
        """

        def combine(uploads: torch.Tensor, nodes: NDArray[np.int64]) -> tuple[None, torch.Tensor]:
            """Return None as the reply to the clients, and the mean of the uploads, which stays at the server."""
            is_trained = self.factors_of(nodes, s.x) > 0  # the factor is 0 outside a client's submodel
            if self.robust is not None:
                return None, self._robust_mean(uploads, is_trained, s, f)
            weights = is_trained * self._weights[nodes, None].to(s.x)
            return None, self._weighted_mean(uploads, weights, s)

        models_or_changes = message[0]
        uploads = await self._uploads(models_or_changes, f)
        _no_reply, mean = await Serve(uploads, combine)
        changed_fields = {} if self.robust is None else {"change": mean}
        return (mean,), changed_fields

    async def _uploads(self, rows: torch.Tensor, f: Oracle) -> Any:
        """Return the clients' packets for `rows`, their models or changes, after the attack and the compression."""
        # `sent` applies the attack and the compressor. It returns a packet if it compresses, and otherwise a tensor.
        outgoing = await self.sent(self._zero_outside_submodels(rows, f), f)
        if isinstance(outgoing, torch.Tensor):
            # A tensor would cost all dim numbers of each row. This packet only costs those of the submodels.
            return self.submodels(outgoing, f.nodes)
        return outgoing

    def _weighted_mean(self, uploads: torch.Tensor, weights: torch.Tensor, s: ServerState) -> torch.Tensor:
        """Return the mean of the uploads with `weights [clients, dim]`.

        A parameter whose weights are all 0 stays as it is: the result has the change 0 or its old value, depending on
        whether clients upload changes or models.
        """
        mean = (uploads * weights).sum(dim=0) / weights.sum(dim=0)
        unchanged = 0 * s.x if self._sends_changes else s.x
        return torch.where(weights.any(dim=0), mean, unchanged)

    def _robust_mean(self, changes: torch.Tensor, is_trained: torch.Tensor, s: ServerState, f: Oracle) -> torch.Tensor:
        """Apply the robust rule to each parameter, over the clients that have trained it.

        `changes` and the mask `is_trained` are `[clients, dim]`. Parameters with too few clients get the change 0.

        `s.change [1, dim]` is the result of the previous round. Some rules, such as `clipping`, start from it.
        """
        assert self.robust is not None
        assert s.change is not None
        changes = changes.cpu()
        is_trained = is_trained.cpu()
        mean = torch.zeros_like(changes[:1])
        for client_mask, parameter_mask in _parameter_groups(is_trained, self.min_clients):
            group_changes = changes[client_mask][:, parameter_mask]
            previous_result = s.change[0].cpu()[parameter_mask]
            mean[0, parameter_mask] = applied(self.robust, group_changes, previous_result, f.rng)
        return mean.to(s.x.device)
