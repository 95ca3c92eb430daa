"""Router scores as a problem: hosts have tokens, and every token must select K of E experts."""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import Minibatch, Nodes, Problem
from fedsim.api.ranges import Count, Finite, Positive
from fedsim.data.draws import generator, generators
from fedsim.errors import InputError, Unsupported
from fedsim.moe.selection import Selected, refuse_impossible, select
from fedsim.moe.streams import MOVING, ScoreFunc, Workload, offsets, recorded, to_scores
from fedsim.problems.parameters import Parameters, Seed

if TYPE_CHECKING:
    from fedsim.moe.theory import Curvature

SAMPLED = 2**23  # largest number of scores from which the best fixed bias is computed
HELD_OUT = 2**15  # number of tokens that represent the stream's distribution in estimates


@dataclass(frozen=True)
class RouterScoresParameters(Parameters):
    """Scores of tokens for experts, on which you can test any balancing rule.

    Attributes:
        tokens: number of tokens in a global batch, T. The hosts have equal parts of it. By default, it is 512, or the
            number in the file.
        moe_num_experts: number of experts, E. By default, it is 8, or the number in the file.
        moe_top_k: number of experts for each token, K.
        layers: number of layers with experts, which have separate scores. By default, it is 1, or the number in the
            file.
        workload: pattern of the differences between the experts' mean logits, which may change over time.
        skew: size of these differences.
        period: number of steps in one period of a workload that changes over time.
        fresh: sample a new batch in every step. By default, all steps use the same batch, unless the workload changes.
        file: file with recorded scores (.npy, .npz or .parquet). Its steps are used in order, and repeated from the
            first one. The options workload, skew, period, fresh and noise then have no effect.
        file_holds: content of the file: scores, or logits to which fedsim applies `score_func`.
        score_func: function that computes scores from logits: sigmoid, softmax or sqrtsoftplus.
        noise: distribution of the logits around their means: normal, or uniform on [-1, 1].
        shard: assignment of tokens to hosts. `order` follows the batch. `favourite` groups tokens by their best expert,
            so that the hosts differ. `ragged` gives host h a share proportional to h + 1.
        num_expert_groups: number of groups of equal size into which the experts are divided.
        num_limited_groups: number of groups from which a token can select its experts. By default, it can use all
            groups.
        route_norm: divide the gates of a token by their sum over its K experts (if K > 1).
        route_scale: factor of the gates after this normalisation.
        seed: seed of a batch that all steps use. By default, it is the seed of the scenario's data.
    """

    tokens: Count | None = None
    moe_num_experts: Count | None = None
    moe_top_k: Count = 2
    layers: Count | None = None
    workload: Workload = "skew"
    skew: Finite = 1.0
    period: Count = 100
    fresh: bool = False
    file: str | None = None
    file_holds: Literal["scores", "logits"] = "scores"
    score_func: ScoreFunc = "sigmoid"
    noise: Literal["normal", "uniform"] = "normal"
    shard: Literal["order", "favourite", "ragged"] = "order"
    num_expert_groups: Count = 1
    num_limited_groups: Count | None = None
    route_norm: bool = False
    route_scale: Positive = 1.0
    seed: Seed | None = None

    def problem(self, n: int, seed: int, base: Path) -> RouterScores:
        """Return the problem for n hosts."""
        return RouterScores(self, n, seed if self.seed is None else self.seed, base)


class Batch:
    """One global batch, and the tokens of each host.

    Attributes:
        logits: `[layers, T, E]`, or None for recorded scores.
        scores: `[layers, T, E]`.
        hosts: tokens of each host.
        optimum: largest total score, once it has been computed.
    """

    def __init__(self, logits: NDArray | None, scores: NDArray, hosts: list[NDArray[np.int64] | slice]) -> None:
        """Store a batch. `hosts` has the token indices of each host, as an array or a slice.

        `optimum` caches the largest total score under balanced loads, once `optimum_of` has computed it.
        """
        self.logits = logits
        self.scores = scores
        self.hosts = hosts
        self.optimum: float | None = None


class RouterScores(Problem):
    """Tokens of n hosts with scores for E experts. The "models" are biases, with `dim = layers * E`."""

    kind = "router_scores"
    has_gradient = False

    def __init__(self, p: RouterScoresParameters, n: int, seed: int, base: Path) -> None:
        """Load the recorded scores if there is a file, and check the sizes.

        `limited` is the number of groups of experts that a token may use. `records` is the number of tokens of each
        host, because tokens are this problem's records.
        """
        self.p = p
        self.n = n
        self._seed = seed
        self._base = base
        self._recorded = None if p.file is None else recorded(base / p.file)
        self.steps, self.layers, self.tokens, self.experts = self._sizes()
        self.dim = self.layers * self.experts
        self.top_k = p.moe_top_k
        self.groups = p.num_expert_groups
        self.limited = self.groups if p.num_limited_groups is None else p.num_limited_groups
        refuse_impossible(self.experts, self.top_k, self.groups, self.limited)
        self.records = self._tokens_per_host()
        self._last: tuple[Any, Batch] | None = None  # (cache key, batch) of the last call of `batch`

    def _tokens_per_host(self) -> NDArray[np.int64]:
        """Return the number of tokens of each host. Raise an InputError if a host would have none."""
        if self.tokens < self.n:
            raise InputError(
                f"problem.tokens: got {self.tokens} tokens for {self.n} hosts. Use at least one for each host"
            )
        counts = np.array([len(part) for part in self._shares()], dtype=np.int64)
        if not counts.all():
            raise InputError(
                f"problem.shard: {self.p.shard} leaves host {int(counts.argmin())} of {self.n} without "
                f"any of the {self.tokens} tokens"
            )
        return counts

    def _sizes(self) -> tuple[int, int, int, int]:
        """Return the numbers of steps, layers, tokens and experts. If there is a file, they are those of the file."""
        p = self.p
        declared = {"layers": p.layers, "tokens": p.tokens, "moe_num_experts": p.moe_num_experts}
        if self._recorded is None:
            return 1, p.layers or 1, p.tokens or 512, p.moe_num_experts or 8
        for (name, value), in_file in zip(declared.items(), self._recorded.shape[1:], strict=True):
            if value not in (None, in_file):
                raise InputError(
                    f"problem.{name}: got {value}, but {p.file} has {in_file}: [steps, layers, tokens, experts] ="
                    f" {list(self._recorded.shape)}. Remove {name}"
                )
        steps, layers, tokens, experts = self._recorded.shape
        return steps, layers, tokens, experts

    @property
    def stationary(self) -> bool:
        """Whether every step has the same batch."""
        if self._recorded is not None:
            return self.steps == 1
        return not (self.moving or self.p.fresh)

    @property
    def iid(self) -> bool:
        """Whether batches are sampled independently from one distribution."""
        return self._recorded is None and self.p.fresh and not self.moving

    @property
    def limited_groups(self) -> bool:
        """Whether group limits restrict the selection. The dual bound of the biases is then not valid."""
        return self.groups > self.limited

    @property
    def moving(self) -> bool:
        """Whether the distribution of the scores changes from step to step."""
        return self._recorded is None and self.p.workload in MOVING

    def batch(self, step: int, fresh: np.random.Generator) -> Batch:
        """Return the global batch of a step. The last batch is cached.

        `fresh` is this step's random generator. It is only used if the option `p.fresh` asks for a new sample in every
        step. The cache key is whatever identifies the batch: the generator's Philox key, or the step, or 0 if all steps
        have the same batch.
        """
        is_sampled = self._recorded is None and self.p.fresh
        if is_sampled:
            # The generator of each step has its own key, so equal keys give equal batches.
            key = tuple(fresh.bit_generator.state["state"]["key"])
        else:
            key = 0 if self.stationary else step
        if self._last is not None:
            last_key, last_batch = self._last
            if key == last_key:
                return last_batch
        batch = self._make_batch(step, fresh if is_sampled else None)
        self._last = key, batch
        return batch

    def select(self, scores: NDArray, bias: NDArray, multiply: bool = False) -> Selected:
        """Return the selection of tokens `[T, E]` under a bias `[E]`, within the group limits."""
        return select(scores, bias, self.top_k, self.groups, self.limited, multiply)

    def optimum_of(self, batch: Batch) -> float:
        """Return the largest total score of a batch under balanced loads and group limits, summed over layers."""
        from fedsim.moe.group_limits import limited_assignment
        from fedsim.moe.oracle import exact_assignment

        if batch.optimum is None:
            # A token may use `limited` groups. Its K experts lie in at most K groups, so a larger limit never matters.
            does_limit_matter = self.limited < min(self.groups, self.top_k)
            if does_limit_matter:
                best = (limited_assignment(s, self.top_k, self.groups, self.limited) for s in batch.scores)
            else:
                best = (exact_assignment(s, self.top_k) for s in batch.scores)
            batch.optimum = sum(assignment.value for assignment in best)
        return batch.optimum

    def sample(self, tokens: int) -> NDArray:
        """Return scores `[layers, T, E]` of about `tokens` tokens from the stream's distribution."""
        is_recording_of_several_steps = self.steps > 1
        if is_recording_of_several_steps:
            return self._sample_of_recording(tokens)
        if self.stationary:
            # All steps use one batch. It is the whole distribution, whatever number of tokens is asked for.
            return self.batch(0, generator(self._seed, "router scores")).scores
        # Fresh batches give other tokens than the simulation's. A changing distribution is sampled over a period.
        return self._sample_of_random_stream(tokens)

    def _sample_of_recording(self, tokens: int) -> NDArray:
        """Return the scores of evenly spaced steps that have about this number of tokens together."""
        n_batches = math.ceil(tokens / self.tokens)
        steps = np.unique(np.linspace(0, self.steps - 1, n_batches).round().astype(int))
        return np.concatenate([self._make_batch(int(step), fresh=None).scores for step in steps], axis=1)

    def _sample_of_random_stream(self, tokens: int) -> NDArray:
        """Return the scores of about this number of tokens, from random batches that are spread over one period."""
        p = self.p
        batch_size = self.tokens
        n_batches = math.ceil(tokens / batch_size)
        if self.moving and p.fresh:
            # Every batch has new noise. Cover the period with at least 32 of its steps, or all if it has fewer.
            n_batches = max(n_batches, min(p.period, 32))
        elif self.moving:
            # All batches have the same noise, so there are only `period` different ones.
            n_batches = min(n_batches, p.period)
        streams = generators(self._seed, "router sample", range(n_batches)) if p.fresh else [None] * n_batches
        batches = [self._draw_logits(step=k * p.period // n_batches, rng=rng) for k, rng in enumerate(streams)]
        tokens_per_batch = math.ceil(tokens / n_batches)
        return to_scores(np.concatenate([logits[:, :tokens_per_batch] for logits in batches], axis=1), p.score_func)

    @cached_property
    def held_out(self) -> NDArray:
        """Scores `[layers, T, E]` that represent the stream's distribution."""
        return self.sample(min(HELD_OUT, max(1, SAMPLED // self.dim)))

    @cached_property
    def best_fixed(self) -> NDArray[np.float64]:
        """The bias `[layers, E]` that balances a large sample of the stream, or all recorded scores."""
        from fedsim.moe.theory import best_fixed as best_bias_of_layer

        is_recording_of_several_steps = self.steps > 1
        if is_recording_of_several_steps:
            tokens = self.steps * self.tokens
        else:
            scores_per_token = self.dim
            tokens = max(1, SAMPLED // scores_per_token)  # `SAMPLED` limits the number of scores
        return np.stack([best_bias_of_layer(part, self.top_k) for part in self.sample(tokens)])

    @cached_property
    def bends(self) -> list[tuple[NDArray[np.float64], Curvature]]:
        """For each layer, the optimal biases `[E]` (prices), and the curvature of the dual function at these biases.

        Random layers all have the same distribution, so only the first one gets an entry. The list is empty if every
        token uses all experts, if all scores are equal, or if there are fewer than 40 tokens per expert, which are too
        few for the estimate.
        """
        from fedsim.moe.oracle import exact_prices
        from fedsim.moe.theory import curvature

        if self._recorded is not None:
            layers = self.held_out
        else:
            layers = self.held_out[:1]
        if self.top_k == self.experts or layers.shape[1] < 40 * self.experts:
            return []
        prices = [exact_prices(part, self.top_k) for part in layers]
        by_layer = [(p, curvature(part, p, self.top_k)) for p, part in zip(prices, layers, strict=True)]
        if any(bend.largest == 0 for _, bend in by_layer):
            return []
        return by_layer

    def gradient(self, x: torch.Tensor, nodes: Nodes, batch: Minibatch | None = None) -> torch.Tensor:
        """Raise an error, because biases follow loads, not gradients."""
        raise Unsupported("problem 'router_scores' has no gradients. Use algorithm router_replay")

    def loss(self, x: torch.Tensor, nodes: Nodes) -> torch.Tensor:
        """Raise an error, because `router_replay` has separate metrics."""
        raise Unsupported("problem 'router_scores' has no loss. Algorithm router_replay records maxvio and gap")

    def facts(self) -> dict[str, Any]:
        """Return the sizes, the source (with the hash of a file), and the lower bound of maxvio for random samples."""
        from fedsim.moe.theory import sampling_floor

        floor = sampling_floor(self.tokens, self.experts, self.top_k)
        names = {"tokens": self.tokens, "experts": self.experts, "top_k": self.top_k, "layers": self.layers}
        source: dict[str, Any] = {"source": self.p.file or self.p.workload}
        if self.p.file is not None:
            source["sha256"] = hashlib.sha256((self._base / self.p.file).read_bytes()).hexdigest()
        return {**names, **source, "maxvio_floor": floor}

    def _make_batch(self, step: int, fresh: np.random.Generator | None) -> Batch:
        """Return the batch of a step: from the recording, which repeats, or from random logits.

        `fresh` is the generator of this step's noise. With None, every step has the same noise. `self.p` has the
        problem's options.
        """
        if self._recorded is None:
            logits = self._draw_logits(step, fresh)
        elif self.p.file_holds == "logits":
            logits = self._recorded[step % self.steps]
        else:
            scores = self._recorded[step % self.steps]
            return Batch(logits=None, scores=scores, hosts=self._tokens_of_hosts(scores))
        scores = to_scores(logits, self.p.score_func)
        return Batch(logits, scores, self._tokens_of_hosts(scores))

    def _draw_logits(self, step: int, rng: np.random.Generator | None) -> NDArray[np.float64]:
        """Return random logits `[layers, T, E]`. Without a generator, every step has the same noise."""
        if rng is None:
            rng = np.random.default_rng(self._seed)
        shape = (self.layers, self.tokens, self.experts)
        if self.p.noise == "normal":
            noise = rng.standard_normal(shape)
        else:
            noise = rng.uniform(-1, 1, shape)
        return noise + offsets(self.p.workload, self.p.skew, self.experts, self.n, step, self.p.period)

    def _shares(self) -> list[NDArray[np.int64]]:
        """Return consecutive token numbers for each host. With `shard: ragged`, the sizes grow as 1, 2, ..., n."""
        if self.p.shard == "ragged":
            weights = np.arange(1, self.n + 1)
        else:
            weights = np.ones(self.n)
        ends = np.round(np.cumsum(weights) / weights.sum() * self.tokens).astype(np.int64)
        return np.split(np.arange(self.tokens), ends[:-1])

    def _tokens_of_hosts(self, scores: NDArray) -> list[NDArray[np.int64] | slice]:
        """Return the token indices of each host.

        With `shard: favourite`, the tokens are first sorted by their best expert in layer 0, so that the hosts differ.
        """
        consecutive_indices = self._shares()
        if self.p.shard != "favourite":
            # Slices need no copies. An empty part has no first and last index, and stays an array.
            return [slice(int(part[0]), int(part[-1]) + 1) if len(part) else part for part in consecutive_indices]
        best_expert = scores[0].argmax(axis=1)
        by_best_expert = np.argsort(best_expert, kind="stable")
        return [np.sort(by_best_expert[part]) for part in consecutive_indices]
