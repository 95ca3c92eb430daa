"""Clustered federated learning: the server has several models, and every client uses one of them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

import torch

from fedsim.algorithms.federated import Parts, ServerState, Update
from fedsim.algorithms.personalised import Personalised
from fedsim.algorithms.robust import Median, applied
from fedsim.api.algorithm import Draws, Model, Oracle, Provenance, Setting
from fedsim.api.ranges import Count, Finite, Positive
from fedsim.api.requests import Collect, Shared
from fedsim.errors import InputError


@dataclass
class ClusterState:
    """The models of the clusters with their running statistics, `[1, clusters, dim + buffers]`.

    With a robust rule, `change [1, clusters, dim]` has its last results. `moments [1, clusters, ...]` are the states of
    the server's optimisers.
    """

    models: Shared
    change: Shared | None = None
    moments: Shared | None = None


def _require_network(setting: Setting) -> None:
    """Ask the problem for the mask of all its layers, which raises an InputError unless it is a neural network."""
    setting.problem.mask(["*"], "algorithm")


def _latest_changes(changes: torch.Tensor, previous_changes: torch.Tensor) -> torch.Tensor:
    """Return `changes [1, clusters, dim]`, but the previous change `[clusters, dim]` for each unchanged cluster."""
    has_changed = changes.any(dim=2, keepdim=True)
    return changes.where(has_changed, previous_changes)


def total_loss(model: Any, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Return the sum of the losses of some records."""
    return model.loss(model(inputs), labels).sum()


@dataclass(frozen=True, kw_only=True)
class IFCA(Personalised):
    """IFCA: every client trains the one among the server's models that has the lowest loss on its training records.

    Use it if the clients form a few groups with similar data. The server takes the unweighted mean of each cluster, and
    an empty cluster keeps its model. A client receives all models, and sends one with the number of its cluster.

        j_i = argmin_j f_i(w_j);   x_i: local steps on f_i from w_(j_i);   w_j = mean of the x_i with j_i = j

    Attributes:
        clusters: number of models.
        spread: standard deviation of the noise that separates the initial models from the common start.
        starts: the initial models, `[clusters][dim]`, instead of random ones.

    The other options work as in `fedavg`, except for `safeguard`. A robust rule applies to each cluster that has
    enough clients for it. With `server`, each cluster has its own optimiser, which skips rounds without a change.

    Reference: Ghosh, Chung, Yin & Ramchandran, *An efficient framework for clustered federated learning*, NeurIPS 2020,
    with model averaging.

    Checked against the authors' program for MNIST, on a tiny problem with full batches. fedsim lacks the averaging of
    gradients, which their synthetic study uses.

    Differences from the authors' code: that code initialises the models independently (see `starts`), and assigns
    clients by their test loss in an evaluation.
    """

    kind: ClassVar[str] = "ifca"
    paper: ClassVar[str] = "Ghosh, Chung, Yin & Ramchandran, NeurIPS 2020"
    provenance: ClassVar[Provenance] = "reconstruction"
    shares_buffers: ClassVar[bool] = False
    lacks: ClassVar[Mapping[str, str]] = {"safeguard": "its server has several models, and each client uses only one"}
    scalars: ClassVar[int] = 1
    scalars_are: ClassVar[str] = "number of the cluster"
    _model_field: ClassVar[str | None] = "models"

    clusters: Count = 2
    spread: Positive = 0.1
    starts: list[list[Finite]] | None = None
    safeguard: bool = field(default=False, init=False)

    def resolve(self, setting: Setting) -> Self:
        """Raise an error if the model is not a neural network, or if `starts` has the wrong shape."""
        _require_network(setting)
        if self.starts is not None:
            has_one_per_cluster = len(self.starts) == self.clusters
            have_model_length = all(len(start) == setting.dim for start in self.starts)
            if not (has_one_per_cluster and have_model_length):
                raise InputError(
                    f"algorithm.starts: wrong shape. Give {self.clusters} lists of {setting.dim} numbers each"
                )
        return super().resolve(setting)

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> ClusterState:
        """Start each cluster at a given model, or near the server's first point x.

        A row of `models` has a cluster's parameters, and then its running statistics. `moments` are those of the
        server's optimiser. Both get a leading axis of length 1, as all shared fields of a state have.
        """
        x = await self.begin(x0, f)
        noise = torch.from_numpy(rng.shared("clusters").normal(0, self.spread, (self.clusters, x.shape[1]))).to(x)
        if self.starts is None:
            starts = x + noise
        else:
            starts = x.new_tensor(self.starts)
        models = torch.cat([starts, f.initial_buffers.to(x).expand(self.clusters, -1)], dim=1)
        moments = self.memory(starts)
        return ClusterState(models[None], moments=None if moments is None else moments[None])

    def chosen(self, s: ClusterState, f: Oracle) -> torch.Tensor:
        """Return the cluster of each client, `[rows]`: the one whose model has the lowest loss on its records."""
        losses = torch.stack([f.statistic(total_loss, model[None]) for model in s.models[0]])  # [clusters, rows]
        return losses.argmin(0)

    @property
    def _model_choice(self) -> Model:
        return self.chosen

    def train_clients(self, s: ClusterState, k: int, f: Oracle, rng: Draws) -> Update:
        """Let every client train its cluster's model. It also sends its running statistics and its cluster's number."""
        clusters = self.chosen(s, f)
        trained = self.with_loss(s, f).train(s.models[0, clusters], k, f, rng).x
        parameters, running_statistics = trained[:, : f.dim], trained[:, f.dim :]
        return Update(parameters, extra=(running_statistics, clusters.to(trained)))

    def message(self, s: ClusterState, update: Update, f: Oracle) -> Parts:
        """Return the clients' messages, whose changes refer to the models of their clusters."""
        cluster_numbers = update.extra[1].long()  # `extra` is (running statistics, cluster numbers)
        client_starts = s.models[0, cluster_numbers, : f.dim]
        # If clients send changes, the base class subtracts the state's `x`. So it gets a state with these starts.
        return super().message(ServerState(x=client_starts), update, f)

    async def exchange(self, s: ClusterState, message: Parts, f: Oracle) -> tuple[Parts, dict[str, torch.Tensor]]:
        """Average the clients' models within each cluster. Return `((new models,), changed fields of the state)`.

        The server works with one row per cluster. The fields of the state and the result have a further leading axis of
        length 1, which `[0]` removes and `Collect` adds.
        """
        models = s.models[0]  # [clusters, dim + running statistics]
        # A robust rule needs the previous change of each cluster.
        previous_changes = torch.zeros_like(models[:, : f.dim]) if s.change is None else s.change[0]
        parameters, *statistics_and_cluster_numbers = message
        uploads = (await self.sent(parameters, f), *statistics_and_cluster_numbers)

        def server(parts: Parts) -> Parts:
            return (self._cluster_means(parts, models, previous_changes, f),)

        (new_models,) = await Collect(uploads, server)  # [1, clusters, dim + running statistics], like `s.models`
        if not self.aggregates_robustly:
            return (new_models,), {}

        # Store each cluster's change for the next round. A cluster that has not moved keeps its previous change.
        parameter_changes = (new_models - s.models)[..., : f.dim]
        return (new_models,), {"change": _latest_changes(parameter_changes, previous_changes)}

    def _cluster_means(
        self, uploads: Parts, models: torch.Tensor, previous_changes: torch.Tensor, f: Oracle
    ) -> torch.Tensor:
        """Return the new model of each cluster, on the CPU. A cluster with too few clients keeps its model.

        A row of `models` has a cluster's dim parameters, and then its running statistics, such as those of batch norm.
        `previous_changes` has each cluster's last change of parameters, which a robust rule may need.

        Clients upload their parameters, or the changes of these if `_sends_changes` is set, as for a robust rule.
        """
        parameters_or_changes, running_statistics, cluster_of_client = uploads
        client_rows = torch.cat([parameters_or_changes, running_statistics], dim=1)
        new_models = models.to("cpu", copy=True)  # starts with the old models, which the loop replaces one by one
        for cluster in range(len(new_models)):
            member_rows = client_rows[cluster_of_client == cluster]
            if len(member_rows) >= self.min_clients:
                old_parameters = new_models[cluster, : f.dim]
                previous_change = previous_changes[cluster].cpu()
                # `of_cluster` averages all columns of the rows. If they are changes, it adds the old parameters.
                new_models[cluster] = self.of_cluster(member_rows, old_parameters, previous_change, f.rng)
        return new_models

    def target(self, s: ClusterState, received: Parts, f: Oracle) -> tuple[torch.Tensor, dict[str, Any]]:
        return received[0], {}

    async def server_fields(self, s: ClusterState, k: int, to: torch.Tensor, f: Oracle) -> dict[str, Any]:
        """Apply the server's optimiser to each cluster that has changed, and return the new fields of the state.

        `to` has the mean model of each cluster. Like `s.models`, it is `[1, clusters, dim + running statistics]`. The
        optimiser's `s.moments` are `[1, clusters, moments, dim]`.
        """
        if self.server is None:
            return {"models": to}
        cluster_means = to[0]
        mean_parameters = cluster_means[:, : f.dim]
        mean_statistics = cluster_means[:, f.dim :]  # running statistics take no step
        old_parameters = s.models[0, :, : f.dim]
        old_moments = None if s.moments is None else s.moments[0]
        # The optimiser treats the clusters as rows.
        stepped, stepped_moments = await self.advance(ServerState(old_parameters, old_moments), k, mean_parameters, f)

        # A cluster whose mean equals its old model skips the step: it keeps its parameters and its moments.
        has_changed = (mean_parameters != old_parameters).any(dim=1, keepdim=True)  # [clusters, 1]
        new_models = torch.cat([torch.where(has_changed, stepped, old_parameters), mean_statistics], dim=1)
        if stepped_moments is None or old_moments is None:
            return {"models": new_models[None], "moments": stepped_moments}
        new_moments = torch.where(has_changed[..., None], stepped_moments, old_moments)
        return {"models": new_models[None], "moments": new_moments[None]}

    def of_cluster(self, rows: torch.Tensor, old: torch.Tensor, last: torch.Tensor, rng: Draws | None) -> torch.Tensor:
        """Return the new model of a cluster, followed by its running statistics.

        Args:
            rows: for each of its clients, the parameters or their change, followed by the running statistics.
            old: the cluster's parameters before this round.
            last: the cluster's last change, for the robust rule.
        """
        dim = len(old)
        if self.robust is None:
            mean = rows.mean(0)
        else:
            robust_parameters = applied(self.robust, rows[:, :dim], last, rng)
            median_statistics = Median()(rows[:, dim:], last=None)
            mean = torch.cat([robust_parameters, median_statistics])

        if not self._sends_changes:
            return mean
        change, statistics = mean[:dim], mean[dim:]
        return torch.cat([old + change, statistics])

    def local_model(self, s: ClusterState, f: Oracle) -> torch.Tensor:
        return s.models[0, self.chosen(s, f)]

    def models(self) -> Mapping[str, Model]:
        return {"tuned": super().models()["tuned"]}
