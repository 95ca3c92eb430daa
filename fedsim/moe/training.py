"""Expert-parallel training: experts are distributed over hosts, and biases balance their loads."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.algorithm import Constant, Draws, Oracle, Setting, SyncAlgorithm
from fedsim.api.ranges import Fraction, NonNegativeFloat, NonNegativeInt, Positive
from fedsim.api.requests import Mean, Route, Rows, Shared, Sum
from fedsim.errors import InputError
from fedsim.moe import model, rules, theory
from fedsim.moe.byte_language import ByteLanguage
from fedsim.moe.expert_host import Host
from fedsim.moe.losses import Losses
from fedsim.moe.training_metrics import Step, TrainingView


@dataclass
class TrainingState:
    """Weights with the state of the optimiser, and every host's copy of the biases.

    Weights and moments are on the device of the run, and the other fields on the CPU.

    Attributes:
        weights, m, v: common weights and their moments, `[1, common]`, equal on all hosts.
        experts, m_experts, v_experts: weights of the hosts' experts and their moments, `[rows, per_host]`.
        bias, velocity: float64 `[rows, layers, E]`.
        own: selections in the last step, int64 `[rows, layers, E]`.
        sent: the selections that were not dropped, int64 `[rows, layers, E]`.
        known: loads that the rule uses, newest first, int64 `[rows, delay + 1, layers, E]`.
        loss: training loss of the host in the last step, float64 `[rows, 1]`.
    """

    weights: Shared
    m: Shared
    v: Shared
    experts: Rows
    m_experts: Rows
    v_experts: Rows
    bias: Rows
    velocity: Rows
    own: Rows
    sent: Rows
    known: Rows
    loss: Rows


@dataclass(frozen=True)
class MoETraining(Step, SyncAlgorithm):
    """Trains a language model with a mixture of experts, which are distributed over the hosts.

    Use it to study load balancing and communication in expert-parallel training. A round is one step of AdamW. Every
    host has E/n experts of each layer.

    In each micro-batch and layer, the hosts select experts for their tokens by biased scores. They announce the number
    of rows, send the rows to the experts' hosts, and receive the results (three `Route` operations). The backward pass
    sends gradients along the same paths (two `Route` operations). Gates are unbiased scores. The gradients of common
    weights are averaged over the hosts (`Mean`). The norm for clipping and the loads are added up (`Sum`; the loads of
    all layers are one int64 message). After the last micro-batch of a step, the biases are updated from the loads of
    that step, counted before any dropping. The next step uses the new biases.

    fedsim records `val_loss` (nats per byte of the validation text, with constant biases) and `maxvio_global` (on the
    same text). The following metrics belong to the last step and start after the first one: `train_loss`, `maxvio` and
    other metrics of its loads, `bytes_per_route` and `modelled_seconds`. `bytes_per_route` is the size of the rows of
    one all-to-all exchange, without rows that stay on their host or were dropped. `modelled_seconds` adds up the
    latency of the messages, the time for the bytes of the busiest host, and the computing time of the host with the
    most tokens.

    Attributes:
        learning_rate: learning rate of AdamW.
        learning_rate_end: final learning rate, which a cosine schedule reaches in the last step. By default, the
            learning rate stays constant after the warm-up.
        warmup: number of steps in which the learning rate increases.
        beta1: decay factor of AdamW's mean gradient.
        beta2: decay factor of AdamW's mean squared gradient.
        epsilon: number that AdamW adds to the denominator.
        weight_decay: weight decay of AdamW, which applies to matrices.
        clip: largest norm of the whole gradient. null means no limit.
        aux_loss_coeff: weight alpha of the auxiliary loss alpha E sum f_k P_k. 0 turns it off.
        aux_loss_scope: tokens that determine f in the auxiliary loss: those of the host's micro-batch (`micro_batch`),
            or of all hosts in the step's micro-batches so far (`global_batch`). Both count the actual selections,
            including the bias. With `sequence`, there is a separate loss for every sequence, and f counts unbiased
            selections, as in DeepSeek-V3.
        z_loss_coeff: weight of the mean squared log-sum-exp of the logits.
        importance_loss_coeff: weight of the squared coefficient of variation of the experts' summed scores in a
            micro-batch.
        simbal_coeff: weight of the sum of |R'R - I| over the router's weights R.
        capacity_factor: capacity factor cf. An expert accepts ceil(cf K T / E) slots of each host's T tokens in a
            micro-batch and drops the others. By default, it accepts all.
        drop_policy: slots that an expert accepts: those with the largest gates (`probs`), or the first ones
            (`position`).

    Reference: Wang, Gao, Zhao, Sun & Dai, *Auxiliary-Loss-Free Load Balancing Strategy for Mixture-of-Experts*, arXiv
    2408.15664, Algorithm 1; auxiliary loss: Fedus, Zoph & Shazeer, *Switch Transformers*, JMLR 2022.

    Differences from the papers: the model is small, so that it trains in minutes. The error unit and the centring of
    the biases are options.
    """

    kind: ClassVar[str] = "moe_training"
    routes_anywhere: ClassVar[bool] = True
    paper: ClassVar[str] = "Wang et al., arXiv 2408.15664, Algorithm 1"

    learning_rate: Positive = 2e-3
    learning_rate_end: NonNegativeFloat | None = None
    warmup: NonNegativeInt = 20
    beta1: Fraction = 0.9
    beta2: Fraction = 0.95
    epsilon: Positive = 1e-8
    weight_decay: NonNegativeFloat = 0.1
    clip: Positive | None = 1.0
    aux_loss_coeff: NonNegativeFloat = 0.0
    aux_loss_scope: Literal["micro_batch", "sequence", "global_batch"] = "micro_batch"
    z_loss_coeff: NonNegativeFloat = 0.0
    importance_loss_coeff: NonNegativeFloat = 0.0
    simbal_coeff: NonNegativeFloat = 0.0
    _problem: Any = field(default=None, init=False, repr=False)
    _steps: int = field(default=0, init=False, repr=False)

    def resolve(self, setting: Setting) -> MoETraining:
        """Raise an error for other problems, and for rules that need the whole batch in one place."""
        problem = setting.problem
        if not isinstance(problem, ByteLanguage):
            raise InputError(f"moe_training needs problem 'byte_language', got {problem.kind!r}")
        if self.bias_rule not in ("none", *rules.BY_LOADS):
            raise InputError(
                f"algorithm.bias_rule: got {self.bias_rule}, but training supports none, "
                f"{', '.join(rules.BY_LOADS)}. For an auxiliary loss, use aux_loss_coeff with "
                "bias_rule none; router_replay supports the other rules"
            )
        rules.refuse_senseless(self)
        end = self.learning_rate_end
        if end is not None and (end > self.learning_rate or setting.rounds <= self.warmup):
            raise InputError(
                f"algorithm.learning_rate_end: {end:g} given; it must not be above learning_rate"
                f" ({self.learning_rate:g}), and the schedule ({setting.rounds} steps) must outlast warmup"
                f" ({self.warmup})"
            )
        return self.derived(_problem=problem, _steps=0 if end is None else setting.rounds)

    def notes(self, setting: Setting) -> tuple[str, ...]:
        return rules.notes(self, self._problem.p.score_func)

    def constants(self, setting: Setting) -> tuple[Constant, ...]:
        """Return the target load, the sampling floor, and the size of a balanced all-to-all exchange."""
        p = self._problem
        s = p.shape
        tokens = self.tokens(p)
        bytes_per_token = s.d * (4 if p.p.dtype == "float32" else 8)
        crossing_bytes = tokens / self.accumulation * s.top_k * bytes_per_token * (1 - 1 / p.n)
        return (
            Constant("parameters", p.dim, "common weights and all experts"),
            Constant("L", tokens * s.top_k / s.experts, "K T / E, tokens per expert and step"),
            Constant("maxvio_floor", theory.sampling_floor(tokens, s.experts, s.top_k), "of a batch, i.i.d. tokens"),
            Constant("bytes_per_route", crossing_bytes, "T K d width (1 - 1/n), one all-to-all of balanced rows"),
        )

    async def start(self, x0: torch.Tensor, f: Oracle, rng: Draws) -> TrainingState:
        """Start from the problem's initial weights, with biases of 0. The scenario's `start` is not used."""
        p: ByteLanguage = self._problem
        rows = len(f.nodes)
        s = p.shape
        weights = p.initial[None, : p.common].to(x0.device, copy=True)
        experts = p.initial[p.common :].view(p.n, -1)[f.nodes].to(x0.device)
        bias = torch.zeros(rows, s.layers, s.experts, dtype=torch.float64)
        known = torch.zeros(rows, self.bias_delay + 1, s.layers, s.experts, dtype=torch.int64)
        # These zeros are both moments of AdamW. The zero biases are also their velocity.
        moment = torch.zeros_like(weights)
        expert_moment = torch.zeros_like(experts)
        loss = torch.zeros(rows, 1, dtype=torch.float64)
        loads = known[:, 0]
        return TrainingState(
            weights, moment, moment, experts, expert_moment, expert_moment, bias, bias, loads, loads, known, loss
        )

    async def round(self, s: TrainingState, k: int, f: Oracle, rng: Draws) -> TrainingState:
        problem: ByteLanguage = self._problem
        # Forward and backward passes over all micro-batches, which add up the gradients.
        places = rng.integers("sequences", self.sequences * self.accumulation, problem.records[f.nodes])
        hosts = [self._host(s, row) for row in range(len(f.nodes))]
        losses = np.zeros(len(hosts))
        for micro in range(self.accumulation):
            part = slice(micro * self.sequences, (micro + 1) * self.sequences)
            for host, node, host_places in zip(hosts, f.nodes, places, strict=True):
                host.begin(problem.sequences(int(node), host_places[part]))
            losses += await self._micro_batch(hosts, f)
        f.charge(gradients=len(hosts) * self.accumulation, samples=places.numel())
        # One clipped AdamW step for the common weights, and one for each host's experts.
        common = await Mean(torch.stack([_flat([host.weights]) for host in hosts]))
        # The loss is a mean over the hosts. The gradient of an expert already sums over their tokens.
        expert_gradients = [_flat([expert for layer in host.experts for expert in layer]) for host in hosts]
        experts = torch.stack(expert_gradients) / problem.n
        scale = await self._clipping(common, experts)
        weights = self._adamw(s.weights, s.m, s.v, common * scale, k, problem.shape.common())
        own_experts = self._adamw(s.experts, s.m_experts, s.v_experts, experts * scale, k, problem.shape.one_expert())
        # Update the biases from the loads.
        host_loads = torch.from_numpy(np.stack([host.loads for host in hosts]))
        loads = await self._total_loads(host_loads)
        if self.bias_sync == "local":
            newest = host_loads
        else:
            newest = loads.expand_as(host_loads)
        # `known [rows, bias_delay + 1, layers, E]` has the loads of the last steps, the newest first.
        known = torch.cat([newest[:, None], s.known[:, :-1]], dim=1)
        # Before round `bias_delay`, no loads are known. With equal ones, the error is 0.
        if k >= self.bias_delay:
            delayed_loads = known[:, -1]
        else:
            delayed_loads = torch.ones_like(host_loads)
        bias, velocity = rules.updated(self, s.bias, s.velocity, delayed_loads, problem.shape.top_k, k + 1)
        sent = torch.from_numpy(np.stack([host.sent for host in hosts]))
        loss = torch.from_numpy(losses)[:, None]
        return TrainingState(*weights, *own_experts, bias, velocity, host_loads, sent, known, loss)

    def local_model(self, s: TrainingState, f: Oracle) -> torch.Tensor:
        """Return for each host the common weights, and its experts, biases and loads at its position."""
        rows = len(s.experts)
        device = s.experts.device
        parts = [s.weights.expand(rows, -1).double()]
        for value in (s.experts, s.bias, s.own, s.sent):
            flat = value.flatten(1).to(device, torch.float64)
            # The mean over the n hosts is then the model with every host's part.
            placed = flat.new_zeros(rows, f.n, flat.shape[1])
            placed[torch.arange(rows), torch.from_numpy(f.nodes)] = flat * f.n
            parts.append(placed.flatten(1))
        return torch.cat([*parts, s.loss.to(device)], dim=1)

    def metrics(self, setting: Setting) -> Mapping[str, Callable[[torch.Tensor], float | None]]:
        shape = self._problem.shape
        names = ["val_loss", "train_loss", "maxvio_global", *theory.load_metrics(np.ones((1, shape.experts)), 1)]
        names += ["maxvio_floor", "bias_range", "bias_spread", "bytes_per_route", "modelled_seconds"]
        names += ["dropped"] if self.capacity_factor is not None else []
        names += theory.names_by_expert(shape.layers, shape.experts)
        return {name: partial(self._metric, name) for name in names}

    def _metric(self, name: str, mean: torch.Tensor) -> float | None:
        return TrainingView(mean[0].numpy(), self._problem, self).metric(name)

    def _host(self, s: TrainingState, row: int) -> Host:
        """Return a host with differentiable copies of the common weights and of its experts."""
        p: ByteLanguage = self._problem

        def leaves(flat: torch.Tensor, sizes: Any) -> dict[str, torch.Tensor]:
            return {name: w.clone().requires_grad_() for name, w in model.named(flat, sizes).items()}

        common = leaves(s.weights[0], p.shape.common())
        expert_sizes = p.shape.one_expert()
        experts = [[leaves(expert, expert_sizes) for expert in layer] for layer in p.host_experts(s.experts[row])]
        capacity = None
        if self.capacity_factor is not None:
            tokens = self.sequences * p.p.sequence
            capacity = math.ceil(self.capacity_factor * p.shape.top_k * tokens / p.shape.experts)
        return Host(p.shape, common, experts, s.bias[row].numpy(), self.bias_rule, capacity, self.drop_policy)

    async def _micro_batch(self, hosts: list[Host], f: Oracle) -> NDArray[np.float64]:
        """Run the forward and backward pass, and return each host's weighted loss.

        The gradients are added up in the hosts' leaves.
        """
        share = 1.0 / self.accumulation
        addresses = []
        for layer in range(self._problem.shape.layers):
            addresses.append(await self._forward(hosts, layer, f))
        losses = np.array([host.loss(share) * share for host in hosts])
        aux_gradients = await self._aux_gradients(hosts)
        for layer in reversed(range(self._problem.shape.layers)):
            to_experts, to_owners = addresses[layer]
            # The gradients take the same ways as the tokens in the forward pass.
            gradients = [host.returned_gradient(layer) for host in hosts]
            arrived = await Route(torch.cat(gradients), *to_experts)
            input_gradients = [
                host.back_experts(layer, part) for host, part in zip(hosts, arrived.by_row(), strict=True)
            ]
            returned = await Route(torch.cat(input_gradients), *to_owners)
            for row, (host, part) in enumerate(zip(hosts, returned.by_row(), strict=True)):
                host.back(layer, part, aux_gradients[row, layer], self._losses, share)
        return losses

    async def _forward(self, hosts: list[Host], layer: int, f: Oracle) -> tuple[Any, Any]:
        """Send tokens to their experts and back. Return the addresses (destinations, sources) for both directions."""
        n = f.n
        experts_per_host = self._problem.shape.experts // f.n
        sends = [host.dispatch(layer) for host in hosts]
        row = np.arange(len(hosts))
        table = torch.from_numpy(np.concatenate([counts.reshape(n, experts_per_host) for _, counts in sends]))
        # The hosts first learn how many tokens each of their experts gets from each host.
        counts_here = await Route(table.to(self._problem.text.device), np.tile(np.arange(n), len(hosts)), row.repeat(n))
        tokens_per_host = np.stack([counts.reshape(n, experts_per_host).sum(axis=1) for _, counts in sends])
        # `tokens_per_host` is [local hosts, n]. Each token gets its destination host, and the row of its sender.
        to_experts = (
            np.tile(np.arange(n), len(hosts)).repeat(tokens_per_host.ravel()),
            row.repeat(tokens_per_host.sum(axis=1)),
        )
        arrived = await Route(torch.cat([rows for rows, _ in sends]), *to_experts)
        results = [
            host.play_experts(layer, rows, counts.numpy(force=True))
            for host, rows, counts in zip(hosts, arrived.by_row(), counts_here.by_row(), strict=True)
        ]
        to_owners = arrived.source, row.repeat(np.diff(arrived.offsets))
        returned = await Route(torch.cat(results), *to_owners)
        for host, part in zip(hosts, returned.by_row(), strict=True):
            host.combine(part)
        return to_experts, to_owners

    async def _total_loads(self, own: torch.Tensor) -> torch.Tensor:
        """Return the sum `[1, layers, E]` of the hosts' loads. Messages start on the device of the run."""
        total = await Sum(own.flatten(1).to(self._problem.text.device))
        return total.cpu().reshape(1, *own.shape[1:])

    async def _aux_gradients(self, hosts: list[Host]) -> torch.Tensor:
        """Return the gradient `alpha E f_k` of the auxiliary loss for the mean scores, `[rows, layers, E]`."""
        loads = torch.from_numpy(np.stack([host.micro_loads for host in hosts])).double()
        if not self.aux_loss_coeff or self.aux_loss_scope == "sequence":
            return torch.zeros_like(loads)
        if self.aux_loss_scope == "global_batch":
            host_loads = torch.from_numpy(np.stack([host.loads for host in hosts]))
            loads = (await self._total_loads(host_loads)).double().expand_as(loads)
        share = loads / loads.sum(dim=-1, keepdim=True)
        return self.aux_loss_coeff / self.accumulation * loads.shape[-1] * share

    @property
    def _losses(self) -> Losses:
        if self.aux_loss_scope == "sequence":
            sequence = self.aux_loss_coeff
        else:
            sequence = 0.0
        return Losses(self.z_loss_coeff, sequence, self.importance_loss_coeff, self.simbal_coeff)

    def rate_of_learning(self, k: int) -> float:
        """Return the learning rate at step k = 0, 1, ...

        It increases for `warmup` steps. Then it stays constant, or decreases by a cosine schedule.
        """
        if self.learning_rate_end is None or k < self.warmup:
            return self.learning_rate * min(1.0, (k + 1) / max(1, self.warmup))
        progress = min(1.0, (k + 1 - self.warmup) / (self._steps - self.warmup))
        return (
            self.learning_rate_end
            + (self.learning_rate - self.learning_rate_end) * (1 + math.cos(math.pi * progress)) / 2
        )

    async def _clipping(self, common: torch.Tensor, experts: torch.Tensor) -> float:
        """Return the factor that reduces the norm of the gradient to at most `clip`."""
        squares = await Sum((experts * experts).sum(dim=1, keepdim=True))
        norm = math.sqrt(float((common * common).sum()) + float(squares[0, 0]))
        if self.clip is None or norm <= self.clip:
            return 1.0
        return self.clip / norm

    def _adamw(
        self, x: torch.Tensor, m: torch.Tensor, v: torch.Tensor, g: torch.Tensor, k: int, sizes: model.Sizes
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return the weights and moments after step k (Loshchilov & Hutter, 2019). Weight decay applies to matrices."""
        rate = self.rate_of_learning(k)
        is_decayed = model.decayed(sizes, x.device).to(x.dtype)
        # A row of experts has several of them, so the mask of one is repeated.
        is_decayed = is_decayed.repeat(x.shape[1] // len(is_decayed))
        m = self.beta1 * m + (1 - self.beta1) * g
        v = self.beta2 * v + (1 - self.beta2) * g * g
        step = (m / (1 - self.beta1 ** (k + 1))) / ((v / (1 - self.beta2 ** (k + 1))).sqrt() + self.epsilon)
        return x - rate * (step + self.weight_decay * is_decayed * x), m, v


def _flat(groups: list[model.Weights]) -> torch.Tensor:
    """Return the gradients of all leaves as one vector. Missing gradients are 0."""
    leaves = [leaf for group in groups for leaf in group.values()]
    return torch.cat([(torch.zeros_like(w) if w.grad is None else w.grad).reshape(-1) for w in leaves])
