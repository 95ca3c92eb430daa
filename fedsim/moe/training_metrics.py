"""Metrics of expert-parallel training, computed from the mean of all hosts' output vectors."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.ranges import Count, NonNegativeFloat
from fedsim.moe import theory
from fedsim.moe.rules import Balancing

if TYPE_CHECKING:
    from fedsim.moe.byte_language import ByteLanguage


@dataclass(frozen=True)
class Step(Balancing):
    """Size of a training step, and a model of its duration.

    Attributes:
        sequences: number of sequences per host and micro-batch.
        accumulation: number of micro-batches per step.
        latency: modelled latency of a message, in seconds.
        seconds_per_byte: modelled time for a byte that the busiest host sends or receives.
        seconds_per_flop: modelled time for a floating-point operation on the host with the most tokens.
    """

    sequences: Count = 8
    accumulation: Count = 1
    latency: NonNegativeFloat = 1e-5
    seconds_per_byte: NonNegativeFloat = 1e-9
    seconds_per_flop: NonNegativeFloat = 1e-10

    def tokens(self, problem: ByteLanguage) -> int:
        """Return the number of bytes on which all hosts train in one step."""
        return problem.n * self.sequences * self.accumulation * problem.p.sequence


class TrainingView:
    """The model, the biases and loads of all hosts, and sums over the hosts, extracted from the mean `[numbers]`."""

    def __init__(self, mean: NDArray[np.float64], problem: ByteLanguage, rule: Step) -> None:
        """Unpack the mean of the vectors that the hosts report: the model, biases, loads, sent rows, and the loss.

        `sent` counts the selections that were not dropped. Counts are rounded, because taking the mean may have made
        them inexact. Despite its name, `first_bias` is the mean of the hosts' biases.
        """
        self.problem = problem
        self.rule = rule
        n = problem.n
        shape = problem.shape
        size = n * shape.layers * shape.experts
        model, bias, host_loads, sent, loss = np.split(mean, np.cumsum([problem.dim, size, size, size]))
        self.model = model
        self.train_loss = float(loss[0])
        self.bias = bias.reshape(n, shape.layers, shape.experts)
        self.first_bias = self.bias.mean(axis=0)
        self.loads = np.round(host_loads.reshape(n, shape.layers, shape.experts)).sum(axis=0)
        self.sent = np.round(sent.reshape(n, shape.layers, shape.experts))

    def metric(self, name: str) -> float | None:
        """Return one metric by its name, or None if it belongs to the last step and there is none yet."""
        problem = self.problem
        if name == "val_loss":
            return self._validation()["loss"]
        if name == "maxvio_global":
            return theory.load_metrics(self._validation()["loads"].astype(float), problem.n)["maxvio"]
        if name == "maxvio_floor":
            return theory.sampling_floor(self.rule.tokens(problem), problem.shape.experts, problem.shape.top_k)
        if name.startswith("bias"):
            return theory.balance_metric(name, self.loads, self.first_bias, self.bias)
        has_trained = self.loads.any()
        return self._metric_of_last_step(name) if has_trained else None

    def _validation(self) -> dict[str, Any]:
        return self.problem.evaluate(torch.from_numpy(self.model), self.first_bias, self.rule.bias_rule)

    def _metric_of_last_step(self, name: str) -> float:
        """Return a metric of the last step's loss, traffic or loads.

        A route is one all-to-all exchange of tokens. The tokens go to their experts once for each layer and each of the
        `accumulation` micro-batches. `self.bias` has the biases of all hosts, and `first_bias` their mean.
        """
        if name == "train_loss":
            return self.train_loss
        if name == "dropped":
            return float(1 - self.sent.sum() / self.loads.sum())
        if name == "bytes_per_route":
            crossing_bytes = self._rows_to_other_hosts().sum() * self._bytes_per_row
            return float(crossing_bytes / self.problem.shape.layers / self.rule.accumulation)
        if name == "modelled_seconds":
            return self._modelled_seconds()
        return theory.balance_metric(name, self.loads, self.first_bias, self.bias)

    @property
    def _bytes_per_row(self) -> int:
        return self.problem.shape.d * (4 if self.problem.p.dtype == "float32" else 8)

    def _rows_between_hosts(self) -> NDArray[np.float64]:
        """Return the number of rows sent from host to host in the last step, `[layers, n, n]`, without dropped rows."""
        n = self.problem.n
        shape = self.problem.shape
        return self.sent.reshape(n, shape.layers, n, -1).sum(axis=3).transpose(1, 0, 2)

    def _rows_to_other_hosts(self) -> NDArray[np.float64]:
        rows = self._rows_between_hosts()
        return rows * (1 - np.eye(self.problem.n))

    def _modelled_seconds(self) -> float:
        """Return `latency * messages + bytes of the busiest host * seconds_per_byte + flops * seconds_per_flop`.

        Every layer sends rows in both directions, in the forward and in the backward pass. The host with the most
        tokens determines the time. The model assumes that all micro-batches of a step are similar, and determines the
        busiest host from the whole step.
        """
        problem = self.problem
        step_settings = self.rule
        crossing = self._rows_to_other_hosts()
        shape = problem.shape
        # The counts of rows have the axes [layer, sender, receiver]. Each layer has its own busiest host.
        most_sent = crossing.sum(axis=2).max(axis=1)
        most_received = crossing.sum(axis=1).max(axis=1)
        busiest_rows = np.maximum(most_sent, most_received).sum()
        tokens_by_layer_and_host = self._rows_between_hosts().sum(axis=1)
        tokens = tokens_by_layer_and_host.max(axis=1).sum()
        expert_width = shape.expert
        # Forward and backward cost three passes, with two operations for each entry of an expert's three matrices.
        flops = 3 * 2 * 3 * shape.d * expert_width * tokens
        # A layer has five exchanges: the counts, and the four of the rows.
        messages = 5 * shape.layers * step_settings.accumulation * (problem.n - 1)
        return float(
            step_settings.latency * messages
            + 4 * busiest_rows * self._bytes_per_row * step_settings.seconds_per_byte
            + flops * step_settings.seconds_per_flop
        )
