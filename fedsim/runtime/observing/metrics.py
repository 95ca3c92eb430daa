"""Metrics of the nodes' models. They are summed over nodes in a fixed order, without a copy of all states.

The objective is `(1/n) sum_i f_i + r`, with f_i the mean loss over the records of node i. With `problem.weights:
samples` it is the mean over all records instead. The optimum x* is that of this objective.

| metric | definition |
|---|---|
| `consensus` | `(1/n) sum_i ||x_i - xbar||^2`, with xbar the mean model |
| `distance` | `(1/n) sum_i ||x_i - x*||^2`; it does not exist if x* is not unique |
| `loss` | objective at the mean model |
| `stationarity` | squared norm of the proximal gradient mapping at the mean model, with a step that is recorded |

For an equilibrium, `stationarity` is the squared natural residual. If its nodes have private variables, means over
nodes leave these out, and every node is compared with its own row of the solution.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.problem import goal_of, private_dim, refuse_step
from fedsim.api.rows import alike, parts, repeated, squared_distances, squares
from fedsim.columns import OVER_NODES, TABLE, column_of, direction_note, on_test_records, score_in
from fedsim.components.registry import comes_with_fedsim
from fedsim.engine.row_blocks import Models, RowBlocks, as_tensor, in_blocks
from fedsim.engine.sums import total, total_of_array, total_of_equal
from fedsim.errors import InputError, did_you_mean, few
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.problems.held_out import TestScore
from fedsim.problems.minimiser import minimiser
from fedsim.runtime.long_waits import announced_if_slow
from fedsim.runtime.observing.metric_times import MetricTimes
from fedsim.runtime.observing.quantities import Quantities
from fedsim.runtime.observing.scores import PREDICTION, Cache, Scores
from fedsim.system.generators import seeded

if TYPE_CHECKING:
    from fedsim.api.byzantine import Attack
    from fedsim.api.problem import Problem
    from fedsim.parallel.layout import Layout

BUILT_IN = tuple(c.name for c in TABLE if c.of or c.name == "test_perplexity")

# Metrics that have no meaning for a goal of the problem.
MEANINGLESS_BY_GOAL = {"minimum": (), "equilibrium": ("suboptimality",), "bilevel": ("suboptimality", "stationarity")}
METRICS_NEEDING_OPTIMUM = ("distance", "relative_error", "suboptimality")
SMALL_PROBLEM_SIZE = 1 << 22  # records times dim up to which frames always show the distance to the optimum
ROUNDING = 1000  # rounding error of an objective, in units of its last place
MAX_LOSS_FOR_PERPLEXITY = 700  # the exponential of a larger loss has no float64
USUAL_MODEL = ""  # the name of the model that each node trains, as opposed to the algorithm's further models


class Evaluation(NamedTuple):
    """The models and scores that the names of metrics can refer to.

    Attributes:
        models: names of the algorithm's further models.
        scores: computes metrics from outputs and labels.
        tuned_on: the metric of `select`. If it is a score, it is recorded together with its value on the test records.
        prediction: the algorithm's function `(model, inputs, ...) -> outputs`, if it has one.
        quantities: takes the names that are unknown here, if the algorithm has `state_metrics`.
    """

    models: Sequence[str] = ()
    scores: Scores | None = None
    tuned_on: str = ""
    prediction: Callable[..., Any] | None = None
    quantities: Quantities | None = None


class _Models(NamedTuple):
    """The models of this rank's nodes, the common one, and their predictions so far."""

    rows: Models
    common: torch.Tensor
    predictions: Cache


def _new_model_cache(x: Models, common: torch.Tensor, predictions: Cache) -> dict[str, _Models]:
    """Return a cache for the models of one observation, by name. It starts with the models x that the nodes train.

    `Observer._cached_model` adds the algorithm's further models when a metric first needs them.
    """
    return {USUAL_MODEL: _Models(rows=x, common=common, predictions=predictions)}


class _AlgorithmPrediction(NamedTuple):
    """The algorithm's own way to compute outputs, with the further models that it reads at one observation.

    Attributes:
        function: `(model, inputs, *further_models) -> outputs`.
        further_models: one tensor `[rows, dim]` for each further argument, such as the nodes' personal models.
        means: the mean `[dim]` of each of these over the nodes.
    """

    function: Callable[..., Any]
    further_models: Sequence[Models]
    means: Sequence[torch.Tensor]

    def predictor_for_row(self, row: int | None) -> Callable[..., torch.Tensor]:
        """Return `function` with the further models filled in: those of the node in `row`, or for None their means."""
        if row is None:
            return partial(_predict, self.function, self.means)
        return partial(_predict, self.function, [rows[row] for rows in self.further_models])


class _WithScaledRegulariser:
    """A problem whose regulariser r is replaced by `factor * r`, as far as `prox` is concerned."""

    def __init__(self, problem: Problem, factor: float) -> None:
        self._problem = problem
        self._factor = factor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._problem, name)

    def prox(self, v: torch.Tensor, step: float) -> torch.Tensor:
        return self._problem.prox(v, self._factor * step)


class Observer:
    """Computes the chosen metrics of `x [rows, dim + buffers]` in position order.

    Args:
        problem: the problem that is solved.
        layout: assigns the rows to nodes.
        names: names of the metrics. With None, all metrics of the problem are computed, except `stationarity`.
        step: step size of the proximal gradient mapping in `stationarity` (default 1 / max L).
        own: metrics of the algorithm, which replace those of the problem.
        attack: the Byzantine nodes. They are left out of all metrics and of the optimum, as are unseen clients.
        evaluation: further models and scores.

    Attributes:
        model_by_name: function that returns the rows of one of the algorithm's further models. The run sets it.

    Raises:
        InputError: a metric is unknown, or needs a unique optimum that does not exist.
    """

    def __init__(
        self,
        problem: Problem,
        layout: Layout,
        names: Sequence[str] | None = None,
        step: float | None = None,
        own: Mapping[str, Callable[[torch.Tensor], float | None]] | None = None,
        attack: Attack | None = None,
        evaluation: Evaluation | None = None,
    ) -> None:
        """Choose the metrics to record and the nodes that count, and check that every metric can be computed.

        `own` has the algorithm's own metrics, and `step` is the step size of the metric `stationarity`.
        """
        evaluation = evaluation or Evaluation()
        tuned_on = evaluation.tuned_on  # the metric by which a study selects its best run
        self._problem = problem
        self._layout = layout
        self._store_models_and_scores(evaluation)
        self._is_builtin = comes_with_fedsim(problem)
        self._notes: list[str] = []
        self.quantities = evaluation.quantities or Quantities()

        # Find the optimum with which the models are compared. It depends on the nodes that count.
        optimum_of_all_nodes = _optimum_for(problem, names, tuned_on)
        self._goal = goal_of(problem)  # "minimum", "equilibrium" or "bilevel"
        self._private_dim = private_dim(problem)  # how many last coordinates of a model each node has for itself
        self._store_counted_nodes(attack)
        self.optimum = self._optimum_of_counted_nodes(optimum_of_all_nodes)
        self._optimal_loss: float | None = None  # objective at the optimum, computed on first use

        # Choose from the available metrics. The default choice depends on whether there is an optimum.
        self._store_metric_functions(of_algorithm=own)
        self.names = self._names_to_record(names, tuned_on)
        self._note_unrecorded_scores()
        self._stationarity_step = self._checked_step(step)

        # Raise an error if a chosen metric is unknown, or if the run lacks something that it needs.
        self._check_and_register_names()
        self._check_optimum_and_step()
        # By default, every observation computes all metrics. A run replaces `times` to apply `record.intervals`.
        self.times = MetricTimes(self.names, intervals={}, every=1.0)

    def _store_models_and_scores(self, evaluation: Evaluation) -> None:
        """Store the algorithm's further models and the scores, to which the names of metrics can refer."""
        self._model_names = evaluation.models
        self.model_by_name: Callable[[str], Models] | None = None  # The run sets it.
        self._prediction = evaluation.prediction
        self._prediction_model_names = _model_names_in_signature(self._prediction, self._model_names)
        # By default, there are only the built-in scores. They load no files, so the folder `base` does not matter.
        self._scores = evaluation.scores or Scores(self._problem, self._layout, custom={}, base=Path())

    def _store_counted_nodes(self, attack: Attack | None) -> None:
        """Leave the Byzantine nodes and the unseen clients out of the metrics and the objective.

        Unseen clients never train, and have the last node numbers. This method sets four attributes:

        - `_is_uncounted` marks the nodes that are left out, among all n nodes.
        - `_is_row_uncounted` is the part `[rows, 1]` of this mask for this rank's nodes, or None if all nodes count.
        - `_n_counted` is the number of the nodes that count.
        - `_mean_counted_weight` is their mean weight in the objective.
        """
        n = self._layout.n
        n_unseen = self._problem.unseen_clients
        is_unseen = np.arange(n) >= n - n_unseen
        self._is_uncounted = is_unseen if attack is None else is_unseen | attack.bad(n)
        self._n_counted = int((~self._is_uncounted).sum())
        self._is_row_uncounted = None
        # `problem.scale` has the weight of each node. Over all nodes, the mean weight is taken to be 1.
        self._mean_counted_weight = 1.0
        if attack is not None or n_unseen:
            self._mean_counted_weight = float(self._problem.scale[~self._is_uncounted].mean())
            self._is_row_uncounted = torch.from_numpy(self._is_uncounted[self._layout.nodes])[:, None]

    @property
    def _counts_all_nodes(self) -> bool:
        """Whether the run has neither an attack of Byzantine nodes nor unseen clients."""
        return self._is_row_uncounted is None

    def _store_metric_functions(
        self, of_algorithm: Mapping[str, Callable[[torch.Tensor], float | None]] | None
    ) -> None:
        """Store the functions of the problem's metrics by name. If the algorithm has metrics, they replace them all."""
        problem = self._problem
        self._uses_algorithm_metrics = of_algorithm is not None
        if of_algorithm is None:
            of_mean = problem.metrics()  # `metric(mean)` is one number.
            of_nodes = dict(problem.local_metrics())  # `metric(x)` has a number for each node's model.
            of_clients = problem.own_metrics()  # `metric(x, nodes)` tests each node's model on its own records.
        else:
            of_mean, of_nodes, of_clients = of_algorithm, {}, {}
        self._mean_model_metrics = of_mean
        self._node_model_metrics = of_nodes | _with_nodes_filled_in(of_clients, self._layout.nodes)
        self.client_metrics = of_clients
        self._delegated_to_scores = _names_of_test_scores({**of_mean, **of_nodes, **of_clients})
        self._notes += _notes_on_guessed_directions([*of_mean, *of_nodes])

    def _names_to_record(self, requested: Sequence[str] | None, tuned_on: str) -> tuple[str, ...]:
        """Return the requested metrics or the default ones, followed by those that tuning needs.

        A requested `NAME.*` is expanded to all metrics with that prefix. `tuned_on` is the metric by which a study
        selects its best run.
        """
        if requested is None:
            chosen = self._default_names()
        else:
            per_node_names = (f"{name}.{node}" for name in self._node_model_metrics for node in range(self._layout.n))
            chosen = _expanded(requested, [*self._mean_model_metrics, *per_node_names])
        for_tuning = self._scores_needed_for_tuning(tuned_on, with_worst=requested is None)
        return tuple(dict.fromkeys((*chosen, *for_tuning)))

    def _note_unrecorded_scores(self) -> None:
        """Add a note for each custom score that no recorded metric uses."""
        parsed_names = filter(None, map(score_in, self.names))
        recorded = {name_parts["score"] for name_parts in parsed_names}  # "f1" for the metric `own_test_f1`
        self._notes += [
            f"record.scores: {name} has no column. It needs held-out records, and test_{name} among the metrics"
            for name in self._scores.custom_names
            if name not in recorded
        ]

    def _checked_step(self, step: float | None) -> float | None:
        """Return the step size of `stationarity`, or None if no metric needs one."""
        records_stationarity = "stationarity" in self._metrics_without_model_prefix()  # or `server.stationarity`
        if step is not None and not records_stationarity:
            raise InputError(
                "record.step: only the metric stationarity uses it. Add stationarity to record.metrics, "
                "or remove the step"
            )
        if step is None and records_stationarity:
            return _default_step(self._problem)
        return step

    def _metrics_without_model_prefix(self) -> list[str]:
        """Return the recorded names without the model that they may begin with: `loss` for `server.loss`."""
        return [metric for _model, metric in map(self._model_and_metric, self.names)]

    def _default_names(self) -> list[str]:
        """Return the metrics to record if the scenario lists none."""
        # `_mean_model_metrics` are those of the algorithm if it has any, and otherwise those of the problem. They may
        # include groups such as `load.0`, `load.1`, ..., which are only recorded on request.
        of_mean_model = [name for name in self._mean_model_metrics if "." not in name]
        if self._uses_algorithm_metrics:  # They replace all other metrics.
            return of_mean_model
        names = ["consensus"] if self.optimum is None else ["distance", "consensus"]
        has_loss = not self._problem.only_ranks  # Some problems can only say which of several points is better.
        if has_loss:
            names += ["stationarity" if self._goal == "equilibrium" else "loss"]
        # A metric of the clients comes with its summaries over the clients, such as `own_test_loss.worst`.
        for name in self.client_metrics:
            names += [name, *(f"{name}.{summary}" for summary in OVER_NODES)]
        return [*names, *of_mean_model, *self._default_scores()]

    def _default_scores(self) -> list[str]:
        """Return the names of the scores on held-out records that a run records by default.

        | records | scores |
        |---|---|
        | test | the user's custom scores, since the problem's own metrics already cover accuracy and loss |
        | validation | accuracy, loss and the custom scores |
        | each further, named test set | one score, as in `test_noisy_accuracy` |
        | those of clients that never train | the metrics of the clients, as in `own_test_loss.unseen` |
        """
        problem = self._problem
        has_accuracy = "accuracy" in self._mean_model_metrics or "test_accuracy" in self._mean_model_metrics
        standard_scores = ["accuracy", "loss"] if has_accuracy else ["loss"]
        main_score = "accuracy" if has_accuracy else "loss"
        custom_scores = self._scores.custom_names
        names = [*self._score_names("test", custom_scores)]
        names += self._score_names("validation", [*standard_scores, *custom_scores])
        names += [f"test_{test_set}_{main_score}" for test_set in problem.test_sets]
        if problem.unseen_clients:
            names += [f"{name}.unseen" for name in self.client_metrics]
        return names

    def _score_names(self, split: str, scores: Sequence[str]) -> list[str]:
        """Return the metrics for these scores on the "test" or "validation" records, as far as the problem has any.

        `own_test_f1` uses each node's own records, and `test_f1` the common ones.
        """
        names = []
        if self._problem.has_records(split, own=True):
            names += [f"own_{split}_{score}" for score in scores]
        if self._problem.has_records(split, own=False):
            names += [f"{split}_{score}" for score in scores]
        return names

    def _scores_needed_for_tuning(self, tuned_on: str, with_worst: bool) -> list[str]:
        """Return the scores to record so that a study can select its best run by the metric `tuned_on`.

        For example, `own_validation_f1` needs itself, and `own_test_f1` to report. `with_worst` adds
        `own_test_f1.worst`, the score of the worst clients. A metric that is no score of predictions needs nothing.
        """
        name_parts = score_in(tuned_on)
        if name_parts is None:
            return []
        _, metric = self._model_and_metric(tuned_on)  # `test_loss` for `server.test_loss`
        # Some names look like a score, but belong to a built-in metric or to one of the problem or the algorithm.
        is_ordinary_metric = metric in (*BUILT_IN, *self._mean_model_metrics)
        if is_ordinary_metric or not self._makes_predictions():
            return []
        return [tuned_on, *self._test_scores_to_report(tuned_on, name_parts, with_worst)]

    def _test_scores_to_report(self, tuned_on: str, name_parts: re.Match[str], with_worst: bool) -> list[str]:
        """Return the counterparts on the test records of the score `tuned_on`, whose name has these parts."""
        # With "own_", each client is scored on its own records. With "pooled_", these records are scored together.
        uses_own_records = name_parts["scope"] in ("own_", "pooled_")
        if not self._problem.has_records("test", own=uses_own_records):
            return []
        test_score = on_test_records(tuned_on)
        suffix = name_parts["over"]  # such as "worst"
        is_mean_over_clients = name_parts["scope"] == "own_" and not suffix
        if with_worst and is_mean_over_clients:
            return [test_score, f"{test_score}.worst"]
        return [test_score]

    def _makes_predictions(self) -> bool:
        """Return whether the problem predicts classes or numbers for its records, which every score needs."""
        return bool(self._problem.answer_kinds())

    def _optimum_of_counted_nodes(self, optimum_of_all_nodes: torch.Tensor | None) -> torch.Tensor | None:
        """Return the optimum with which this rank's models are compared, or None if it is unknown.

        Byzantine nodes and clients that never train do not count. If there are any, the optimum of the other nodes is
        computed.
        """
        if optimum_of_all_nodes is None:
            return None
        if self._counts_all_nodes:
            # If each node has `_private_dim` coordinates for itself, the optimum has a row for each node.
            return optimum_of_all_nodes[self._layout.nodes] if self._private_dim else optimum_of_all_nodes
        if self._goal != "minimum":  # fedsim cannot solve an equilibrium or a bilevel problem for a subset of nodes.
            return None
        return self._minimiser_of_counted_nodes()

    def _minimiser_of_counted_nodes(self) -> torch.Tensor | None:
        """Compute the minimiser of `mean(w_i f_i) / mean(w_i) + r`, or return None if that is not possible.

        Node i has the weight w_i and the loss f_i, and r is the regulariser. The means are over the nodes that count.
        """
        counted_nodes = np.flatnonzero(~self._is_uncounted)
        # `minimiser` does not divide by mean(w_i), so it gets the objective times this number, which has the same
        # minimiser: `mean(w_i f_i) + mean(w_i) r`.
        problem = _WithScaledRegulariser(self._problem, factor=self._mean_counted_weight)
        return minimiser(cast("Problem", problem), counted_nodes)

    @property
    def notes(self) -> list[str]:
        """Notes for readers of the results."""
        return [*self._notes, *self._scores.notes, *self.quantities.notes]

    @property
    def facts(self) -> dict[str, Any]:
        """Facts for interpreting the metrics: directions of scores, and what `stationarity` and `suboptimality` use."""
        facts: dict[str, Any] = {"scores": self._scores.directions} if self._scores.directions else {}
        if self._stationarity_step is not None:
            facts["stationarity_step"] = self._stationarity_step
        if self._optimal_loss is not None:
            facts["optimal_loss"] = self._optimal_loss
        return facts

    def __call__(self, x: Models, skipped: Collection[str] = ()) -> dict[str, float | None]:
        """Return the metrics by name, in the requested order. A metric without a value, or a skipped one, is None.

        If all nodes have the server's model, x is one expanded row, which is evaluated only once.
        """
        values: dict[str, float | None] = dict.fromkeys(self.names)
        if self._problem.node_states is not None:
            # Nodes may have changed Python attributes of their modules. The ranks exchange them before an evaluation.
            self._problem.node_states.share(self._layout)
        names = [name for name in self.names if name not in skipped]
        if names:
            values |= self._compute_metrics(names, x, self.server_or_mean_model(x))
        return values

    def _compute_metrics(self, names: Sequence[str], x: Models, common: torch.Tensor) -> dict[str, float | None]:
        """Return these metrics of the nodes' models x, and time each. `common` is the server's or the mean model."""
        # The metrics share this cache, so that each model and its predictions are computed only once.
        model_cache = _new_model_cache(x, common, self._new_prediction_cache())
        with self._fixed_random_seed():  # A custom metric may draw random numbers.
            return {name: self.times.timed(name, self._evaluate_named_metric, name, model_cache) for name in names}

    def _new_prediction_cache(self) -> Cache:
        """Return a cache for the model outputs of one observation.

        It starts empty, unless the algorithm has its own function to compute outputs. `Scores` then gets this function
        through the key `PREDICTION`.
        """
        if self._prediction is None:
            return {}
        # The function may read further models of a node, such as a personal one.
        further_models = [self._rows_of(name) for name in self._prediction_model_names]
        means = [self.mean_of(rows)[0] for rows in further_models]
        prediction = _AlgorithmPrediction(self._prediction, further_models, means)
        return {PREDICTION: prediction.predictor_for_row}

    @property
    def can_postpone_metrics(self) -> bool:
        """Whether the metrics depend only on the nodes' models, and so can be computed later from a copy."""
        # The algorithm's other models, prediction function and metrics may read a state that later rounds change.
        if self._model_names or self._prediction or self._uses_algorithm_metrics:
            return False
        # With coordinates that are private to each node, there is no single mean model at which to evaluate.
        if self._private_dim:
            return False
        # The user's code may read anything.
        if not self._is_builtin or self._scores.custom_names:
            return False
        # A compiled problem only runs fedsim's functions, without side effects.
        return self._problem.is_compiled

    def metrics_of_observations(
        self, xs: Sequence[torch.Tensor], names: Sequence[str]
    ) -> list[dict[str, float | None]]:
        """Return these metrics for each of several observations. The caller must have checked `can_postpone_metrics`.

        `xs` has the models `[nodes, width]` of each observation. They are stacked, so that the default metrics take one
        call each. The values equal those of single observations, bit for bit.
        """
        stack = _stack_observations(xs)  # `[nodes, observations, width]`
        means = self.mean_of(stack.flatten(1)).reshape(len(xs), -1)  # `[observations, width]`
        batched = self._batched_metrics(names, stack, means)  # for each metric, its value in every observation
        results = [{name: values[index] for name, values in batched.items()} for index in range(len(xs))]
        # The remaining metrics are computed for one observation at a time.
        remaining = [name for name in names if name not in batched]
        if remaining:
            for result, x, mean in zip(results, xs, means, strict=True):
                result.update(self._compute_metrics(remaining, x, mean[None]))
        return results

    def _batched_metrics(
        self, names: Sequence[str], stack: torch.Tensor, means: torch.Tensor
    ) -> dict[str, list[float | None]]:
        """Compute distance, consensus and loss for all observations at once, as far as `names` asks for them.

        `stack` has the models `[nodes, observations, width]`, and `means` their means `[observations, width]`. `timed`
        calls each function and counts its seconds.
        """
        compute: dict[str, Callable[[], NDArray]] = {
            "distance": partial(self._mean_squares, stack, cast("torch.Tensor", self.optimum)),
            "consensus": partial(self._mean_squares, stack, means),
            "loss": partial(self._objectives, means),
        }
        return {name: self.times.timed(name, compute[name]).tolist() for name in names if name in compute}

    def server_or_mean_model(self, x: Models) -> torch.Tensor:
        """Return the server's model if the algorithm names one, and otherwise the mean of x, `[1, dim + buffers]`."""
        return self.mean_of(self._rows_of("server") if "server" in self._model_names else x)

    def _rows_of(self, model: str) -> Models:
        assert self.model_by_name is not None
        return self.model_by_name(model)

    def _model_and_metric(self, name: str) -> tuple[str, str]:
        """Split a name such as `server.test_loss` into the model and the metric.

        A name without a known model, such as `test_loss` or `own_test_loss.worst`, refers to `USUAL_MODEL`.
        """
        model, _, metric = name.partition(".")
        begins_with_model = metric and model in ("server", *self._model_names)
        # A problem or an algorithm may have a metric of its own that is called, say, `server.loss`. It is not split.
        if begins_with_model and name not in self._mean_model_metrics:
            return (model, metric)
        return (USUAL_MODEL, name)

    def _cached_model(self, model_name: str, cache: dict[str, _Models]) -> _Models:
        """Return each node's version of a named model, and their common one. Each model is computed once, and cached.

        `cache` comes from `_new_model_cache`, so its entry `USUAL_MODEL` has the models that the nodes train.
        """
        if model_name in cache:
            return cache[model_name]
        if model_name == "server":
            # Every node gets the common model, which is the server's, or the mean if the algorithm names no server.
            usual = cache[USUAL_MODEL]
            common = usual.common
            rows = repeated(common, len(usual.rows))
        else:
            rows = self._rows_of(model_name)
            common = self.mean_of(rows)
        cache[model_name] = _Models(rows, common, predictions={})
        return cache[model_name]

    def _evaluate_named_metric(self, name: str, cache: dict[str, _Models]) -> float | None:
        """Return a metric whose name may begin with that of a model, such as `server.test_loss`.

        `cache` has the models of this observation by name, as far as they have been computed.
        """
        model_name, metric = self._model_and_metric(name)
        # `rows` has each node's model. `common` is one model for all nodes: their mean, or the server's model.
        models = self._cached_model(model_name, cache)
        if metric == "test_perplexity":
            return _perplexity(self._test_loss(models))
        if self._is_left_to_scores(metric):
            # A score, such as `test_f1`, is a function of the models' predictions on held-out records.
            return self._scores(
                metric, models.rows, models.common, left_out=self._is_uncounted, cache=models.predictions
            )
        if metric == "consensus":  # It compares the nodes with their mean, even if there is a server's model.
            return self._metric(metric, models.rows, self._mean_model(models))
        return self._metric(metric, models.rows, models.common)

    def _mean_model(self, models: _Models) -> torch.Tensor:
        """Return the mean of the nodes' models, without computing it again if `models.common` is known to be it."""
        may_have_server_model = bool(self._model_names)  # It would be one of the algorithm's further models.
        return self.mean_of(models.rows) if may_have_server_model else models.common

    def _test_loss(self, model: _Models) -> float | None:
        """Return the test loss of the common model, from `Scores` or from the function of the problem or algorithm."""
        if "test_loss" in self._delegated_to_scores:
            return self._scores("test_loss", model.rows, model.common, self._is_uncounted, model.predictions)
        return self._mean_model_metrics["test_loss"](model.common)

    def _is_left_to_scores(self, name: str) -> bool:
        """Return whether a metric, such as `test_f1`, is passed on to `Scores`, which computes it from predictions.

        This includes every name for which the observer has no function, even if it is no valid score.
        """
        without_suffix = name.partition(".")[0]  # A suffix is a node's number, or a summary such as `worst`.
        if without_suffix in self._delegated_to_scores:
            return True
        has_function = (
            name in BUILT_IN
            or name in self._mean_model_metrics
            or name in self._node_model_metrics
            or self._is_node_metric_with_suffix(name)
        )
        return not has_function

    def of_clients(self, x: Models) -> dict[str, torch.Tensor]:
        """Return the metrics of each node's model on its own held-out records, `[rows]` by name.

        The result has, in this order:

        - the problem's `client_metrics`, each computed by `self._scores` or by the problem's own function;
        - all other recorded scores on the nodes' own records, such as `own_test_f1`.
        """
        cache = self._new_prediction_cache()
        columns = {}
        with self._fixed_random_seed():
            for name, metric in self.client_metrics.items():
                if name in self._delegated_to_scores:
                    columns[name] = self._scores.of_nodes(name, x, cache)
                else:
                    columns[name] = metric(as_tensor(x), self._layout.nodes)
        self._add_own_scores(columns, x, cache)
        return columns

    def _add_own_scores(self, columns: dict[str, torch.Tensor], x: Models, predictions: Cache) -> None:
        """Complete `columns` with the run's scores of each node on its own held-out data, such as `own_test_f1`.

        Each new column is `[rows]`, and existing columns stay. x has the models that the nodes train, with their
        `predictions` so far. A name such as `personal.own_test_f1` scores another model of the algorithm instead.
        """
        own_scores = self._recorded_own_scores()
        missing = {column: (model_name, score) for column, model_name, score in own_scores if column not in columns}
        if not missing:
            return
        model_cache = _new_model_cache(x, self.server_or_mean_model(x), predictions)
        for column, (model_name, score) in missing.items():
            models = self._cached_model(model_name, model_cache)
            columns[column] = self._scores.of_nodes(score, models.rows, models.predictions)

    def _recorded_own_scores(self) -> Iterator[tuple[str, str, str]]:
        """Yield `(column, model, score)` for each recorded metric that scores the nodes on their own held-out data."""
        for name in self.names:  # such as "server.own_test_f1.worst"
            model, score_with_suffix = self._model_and_metric(name)  # "server" and "own_test_f1.worst"
            score = score_with_suffix.partition(".")[0]  # "own_test_f1"
            name_parts = score_in(score)
            has_name_of_own_score = name_parts is not None and name_parts["scope"] == "own_"
            # A problem without predictions has no scores, even if one of its metrics has such a name.
            if has_name_of_own_score and self._makes_predictions():
                column = score if model == USUAL_MODEL else f"{model}.{score}"  # "server.own_test_f1"
                yield column, model, score

    def _fixed_random_seed(self) -> AbstractContextManager[None]:
        """Return a context with a fixed seed, because custom problems may use random numbers for a metric."""
        return nullcontext() if self._is_builtin else seeded(0)

    def _metric(self, name: str, x: Models, mean: torch.Tensor) -> float | None:
        """Return the value of a metric: a built-in one, one that evaluates each node's model, or one at `mean`."""
        built_in_function = column_of(name).of
        if built_in_function is not None:
            return self._built_in_metric(built_in_function, x, mean)
        base_name, _, suffix = name.partition(".")
        evaluates_each_node = base_name in self._node_model_metrics
        if evaluates_each_node:
            return self._metric_of_node_models(base_name, suffix, x)
        function_of_mean = self._mean_model_metrics[name]
        value = function_of_mean(mean)
        return None if value is None else float(value)

    def _built_in_metric(self, function: Callable[..., float], x: Models, mean: torch.Tensor) -> float | None:
        """Call the function of a built-in metric. The result is None if a black box could not evaluate the mean.

        If some coordinates are private to the nodes, the function gets the mean with each node's own values in these.
        """
        value = function(self, x, self._with_private_variables(mean, x))
        is_missing = isinstance(self._problem, BlackBox) and math.isnan(value)
        return None if is_missing else value

    def _with_private_variables(self, mean: torch.Tensor, rows: Models) -> torch.Tensor:
        """Return a copy of `mean [1, dim]` for each of the `rows`, in which that row keeps its private variables.

        These are the last `_private_dim` coordinates. If the problem has none, `mean` itself is returned.
        """
        if not self._private_dim:
            return mean
        private = as_tensor(rows)[:, -self._private_dim :]
        shared = mean[:, : -self._private_dim].expand(len(rows), -1)
        return torch.cat([shared, private], dim=1)

    def _metric_of_node_models(self, name: str, suffix: str, x: Models) -> float | None:
        """Evaluate a metric on each node's model, and reduce the values to one number.

        An empty `suffix` gives their mean. The suffixes "worst" and "spread" (`OVER_NODES`) give these summaries. A
        number gives the value of that node.
        """
        values = self._node_model_metrics[name](as_tensor(x)).double()
        if suffix in OVER_NODES:
            counted = ~self._is_uncounted  # all nodes but the Byzantine ones and those that never train
            return self._scores.summary(f"{name}.{suffix}", suffix, values, counted)
        if not suffix:
            one_row_per_node = values[:, None]
            return float(self.mean_of(one_row_per_node).item())
        return self._value_of_node(values, node=int(suffix))

    def _value_of_node(self, values: torch.Tensor, node: int) -> float:
        """Return the value of one node on every rank, given the `values [rows]` of each rank's own nodes."""
        # All other values become 0, so the sum over all ranks is the value of this node.
        of_node = torch.where(torch.from_numpy(self._layout.nodes) == node, values, 0.0)
        return float(total(of_node[:, None], self._layout)[0])

    def objective(self, mean: torch.Tensor) -> float:
        """Return the objective `(1/n) sum f_i + r` at the point `mean [1, dim]`.

        In an equilibrium, nodes may have private variables, which are coordinates with a separate solution for each
        node. `mean` is then `[rows, dim]`, and each node is evaluated at its own row.
        """
        if self._private_dim:
            values = self._problem.loss(mean, self._layout.nodes) + self._problem.composite(mean)
            return self._mean_over_nodes(values)
        return float(self._objectives(mean)[0])

    def _mean_over_nodes(self, values: torch.Tensor) -> float:
        """Return the mean of one number per node, without the Byzantine nodes and the clients that never train."""
        return float(self.mean_of(values[:, None])[0, 0])

    def _objectives(self, points: torch.Tensor) -> NDArray:
        """Return the objective `(1/n) sum_i f_i + r` at each of the `points [count, dim]`.

        f_i is the loss of node i, and r is the composite term, such as an L1 penalty.
        """
        problem = self._problem
        mean_losses = self._mean_losses(points)
        # A custom problem may define r although `has_composite` is false.
        may_have_composite_term = not self._is_builtin or problem.has_composite
        if not may_have_composite_term:
            return mean_losses
        return mean_losses + torch.cat([problem.composite(point) for point in points.split(1)]).numpy(force=True)

    def _mean_losses(self, points: torch.Tensor) -> NDArray:
        """Return the weighted mean of the nodes' losses at each of the `points [count, dim]`.

        With the losses f_i and the weights w_i, this is `mean(w_i f_i) / mean(w_i)`. Both means leave out Byzantine
        nodes and clients that never train.
        """
        return self._mean_of_counted_rows(self._weighted_losses(points)) / self._mean_counted_weight

    def _weighted_losses(self, points: torch.Tensor) -> NDArray:
        """Return the loss of each node, times its weight, at each of the `points [count, dim]`: `[nodes, count]`."""
        nodes = self._layout.nodes
        count = len(points)
        if count == 1:
            losses = self._problem.loss(points, nodes)
        else:
            # There is one row for each pair of a node and a point: (node 0, point 0), (node 0, point 1), and so on.
            point_of_pair = torch.from_numpy(np.tile(points.numpy(), (len(nodes), 1)))
            node_of_pair = nodes.repeat(count)
            losses = self._problem.loss(point_of_pair, node_of_pair)
        return losses.numpy(force=True).reshape(-1, count)

    def own_loss(self, x: Models, parameters: torch.Tensor | None = None) -> float:
        """Return the mean over honest nodes of `f_i(x_i)`, the loss of every node's own model on its own data.

        A row of x has `dim` parameters, followed by buffers such as the statistics of batch norm. If `parameters`
        `[rows, dim]` are given, they replace those in x, and the buffers stay.
        """
        losses = []
        for node_block, models in in_blocks(x).pieces():
            if parameters is not None:
                models = torch.cat([parameters[node_block].to(models.device), models[:, self._problem.dim :]], dim=1)
            losses.append(self._problem.loss(models.cpu(), self._layout.nodes[node_block]))
        return self._mean_over_nodes(torch.cat(losses))

    def suboptimality(self, mean: torch.Tensor) -> float:
        """Return the objective at the model `mean` minus its minimum.

        A negative rounding error becomes 0. A clearly negative value stays, and adds a note for the user.
        """
        assert self.optimum is not None
        if self._optimal_loss is None:
            self._optimal_loss = self.objective(self.optimum[None])
        gap = self.objective(mean) - self._optimal_loss
        largest_rounding_error = ROUNDING * torch.finfo(self._problem.dtype).eps * max(abs(self._optimal_loss), 1.0)
        if gap < -largest_rounding_error:
            self._note_negative_suboptimality(gap)
            return gap
        return 0.0 if gap < 0 else gap

    def _note_negative_suboptimality(self, gap: float) -> None:
        """Tell the user that the problem's optimum is wrong. The note replaces an earlier one of its kind."""
        self._notes = [note for note in self._notes if not note.startswith("suboptimality")]
        self._notes.append(
            f"suboptimality is negative ({gap:.3g}), so the problem's optimum() is not its minimiser. Correct it, or"
            ' set goal = "equilibrium" if it is a saddle point'
        )

    def relative_error(self, x: Models) -> float:
        """Return `sqrt(sum_i ||x_i - x*||^2 / (n ||x*||^2))`."""
        assert self.optimum is not None
        return (self.mean_square(x, self.optimum) / float((self.optimum**2).sum())) ** 0.5

    def stationarity(self, mean: torch.Tensor) -> float:
        """Return `||(x - prox(x - step * gradient)) / step||^2` at the point x = `mean [1, dim + buffers]`.

        The gradient is the mean over the nodes, except in private variables, which each node has for itself. If there
        are any, `mean` has a row for each node, and the result is the mean over these rows.
        """
        mean_gradient = self._mean_gradient_at(mean)
        assert self._stationarity_step is not None
        point = mean[:, : self._problem.dim]  # without the buffers
        step = self._stationarity_step
        mapping = (point - self._problem.prox(point - step * mean_gradient, step)) / step
        if self._private_dim:
            squared_norm_by_node = squares(mapping)
            return self._mean_over_nodes(squared_norm_by_node)
        return float((mapping**2).sum())

    def _mean_gradient_at(self, point: torch.Tensor) -> torch.Tensor:
        """Return the weighted mean of the nodes' gradients at a point, `mean(w_i g_i) / mean(w_i)`, as `[1, dim]`.

        In some problems, each node has the last coordinates for itself (private variables). These are not averaged.
        The result is then `[rows, dim]`: each row has the mean in the shared coordinates, and its node's gradient in
        the others.
        """
        point_of_each_node = point.expand(self._layout.rows, -1).contiguous()
        gradients = self._problem.gradient(point_of_each_node, self._layout.nodes)  # weight w_i times gradient g_i
        # mean(w_i) is 1, unless Byzantine nodes or unseen clients are left out. Dividing by 1 would only cost a copy.
        if self._mean_counted_weight != 1:
            gradients = gradients / self._mean_counted_weight
        return self._with_private_variables(self.mean_of(gradients), gradients)

    def mean_of(self, values: Models) -> torch.Tensor:
        """Return the mean `[1, d]` over the nodes that count: all but the Byzantine ones and the unseen clients.

        The rows are stored in blocks, or as one row that all nodes share (`alike`), or as a plain tensor.
        """
        if isinstance(values, RowBlocks):
            counted = values
            if self._is_row_uncounted is not None:
                is_left_out = self._is_row_uncounted.numpy()[:, 0]  # The mask is stored as a column.
                counted = values.without(is_left_out)
            return torch.from_numpy(counted.total(self._layout)[None] / self._n_counted)
        if alike(values):
            # Summing and dividing gives the same rounding as if every row were stored.
            return (total_of_equal(values[0], self._n_counted) / self._n_counted)[None]
        return torch.from_numpy(self._mean_of_counted_rows(values.numpy(force=True))[None])

    def _mean_of_counted_rows(self, values: NDArray) -> NDArray:
        """Return the mean `[d]` of `values [rows, d]`, as `mean_of` does. NumPy beats torch on small arrays."""
        if self._is_row_uncounted is None:
            counted = values
        else:
            counted = np.where(self._is_row_uncounted.numpy(), values.dtype.type(0), values)
        return total_of_array(counted, self._layout) / self._n_counted

    def mean_square(self, x: Models, point: torch.Tensor) -> float:
        """Return `(1/n) sum_i ||x_i - point||^2`, without the buffers of the models.

        The mean leaves out Byzantine nodes and clients that never train. If each node has some coordinates for itself
        (`_private_dim`), `point` has a separate row for each node.
        """
        if self._private_dim or isinstance(x, RowBlocks):
            return self._mean_of_counted_numbers(self._row_squared_distances(x, point))
        # For one tensor and one point, the code for several observations is reused, with a single observation.
        stack = x[:, None]  # `[nodes, 1, width]`
        return float(self._mean_squares(stack, point)[0])

    def _mean_of_counted_numbers(self, numbers: NDArray[np.float64]) -> float:
        """Return the mean over the nodes that count, given one number for each of this rank's nodes."""
        column = numbers[:, None]
        return float(self._mean_of_counted_rows(column)[0])

    def _mean_squares(self, stack: torch.Tensor, points: torch.Tensor) -> NDArray[np.float64]:
        """Return for each observation the mean over nodes of the squared distance from a point, `[observations]`.

        `stack` has the models `[nodes, observations, width]`. `points` has one point for each observation, or one for
        all. Only the first `dim` coordinates count, and not the buffers after them.
        """
        models = stack.numpy(force=True)
        point_rows = points.numpy(force=True).reshape(-1, points.shape[-1])  # A single vector becomes one row.
        centres = point_rows[:, : self._problem.dim]
        if alike(stack):  # All nodes have the same model, so the distances of the first one are the means.
            return squared_distances(models[0], centres)
        return self._mean_of_counted_rows(_squared_distances_in_stack(models, centres))

    def errors(self, x: Models) -> NDArray[np.float64]:
        """Return the squared distance `[rows]` of each node's model from the optimum.

        If no optimum is known, the distance is from the mean model, and coordinates that are private to a node do not
        count.
        """
        if self.optimum is None:
            point = self._with_private_variables(self.mean_of(x), x)
        else:
            point = self.optimum
        return self._row_squared_distances(x, point)

    def _row_squared_distances(self, x: Models, point: torch.Tensor) -> NDArray[np.float64]:
        """Return the squared distance `[rows]` of each row of x from a point.

        Only the first `dim` coordinates count, and not the buffers after them, such as the statistics of batch norm.
        If some coordinates are private to the nodes, `point` has a separate row for each row of x.
        """
        dim = self._problem.dim
        point_rows = point.detach().reshape(-1, point.shape[-1])  # A single vector becomes one row.
        centres = point_rows[:, :dim]
        if self._private_dim:  # Each row of x has its own centre.
            return squares(as_tensor(x)[:, :dim] - centres).numpy(force=True)
        return _squared_distances_from_one_centre(x, centres)

    def _is_node_metric_with_suffix(self, name: str) -> bool:
        """Return whether a name is `METRIC.SUFFIX`, for a metric that is evaluated on each node's model.

        The suffix must be the number of a node, or a summary over nodes (`OVER_NODES`): "worst" or "spread".
        """
        metric, _, suffix = name.partition(".")
        return metric in self._node_model_metrics and (
            suffix in OVER_NODES or (suffix.isdigit() and int(suffix) < self._layout.n)
        )

    def _check_and_register_names(self) -> None:
        """Register the recorded scores with `Scores`. Raise an error for a metric that is unknown or meaningless."""
        meaningless = self._meaningless_metrics()
        allowed = [name for name in self._available_metrics() if name not in meaningless]
        for full_name in self.names:
            _, name = self._model_and_metric(full_name)
            with self.quantities.may_provide(full_name):
                if not self._register_if_score(name):
                    self._check_metric(name, allowed, meaningless)
        self.names = tuple(name for name in self.names if name not in self.quantities)
        for name in self._scores.declared_columns:
            with self.quantities.may_provide(name):
                if name not in self.names:
                    raise InputError(f"record.scores.{name}: no recorded metric has this name. Give its function")

    def _available_metrics(self) -> list[str]:
        """Return the names of the built-in metrics and of those of the problem."""
        names = [*BUILT_IN, *self._mean_model_metrics, *self._node_model_metrics]
        # Perplexity needs a test loss of classes, and only problems with classes have an accuracy.
        has_perplexity = {"test_loss", "test_accuracy"} <= self._mean_model_metrics.keys()
        return names if has_perplexity else [name for name in names if name != "test_perplexity"]

    def _meaningless_metrics(self) -> tuple[str, ...]:
        """Return the built-in metrics that have no meaning for this problem."""
        names = MEANINGLESS_BY_GOAL[self._goal]
        if self._private_dim:
            # Some coordinates have a separate solution for each node, so there is no single optimum to divide by.
            names += ("relative_error",)
        if self._problem.only_ranks:
            # The problem can only say which of some points is better, and has no loss.
            names += ("loss", "suboptimality", "stationarity")
        if not self._problem.has_gradient:
            names += ("stationarity",)
        return names

    def _register_if_score(self, name: str) -> bool:
        """Return whether a name is a score of predictions, such as `test_f1`. If so, `Scores` checks and registers it.

        The caller has already removed the prefix of a model that exists, such as `server.`.

        Raises:
            InputError: the name is a score of a model that does not exist, such as `teacher.test_f1`.
        """
        if not self._is_left_to_scores(name):
            return False
        if self._scores.register_if_score(name):
            return True
        model, _, rest = name.partition(".")
        is_score_of_unknown_model = score_in(rest) is not None
        if is_score_of_unknown_model:
            models = ", ".join(dict.fromkeys(("server", *self._model_names)))
            raise InputError(f"record.metrics: this method has no model {model!r}, as in {name!r}. Use {models}")
        return False

    def _check_metric(self, name: str, allowed: Sequence[str], meaningless: Collection[str]) -> None:
        """Raise an error if a metric has no meaning for this problem, or is unknown."""
        if name in meaningless:
            raise InputError(
                f"record.metrics: {name!r} has no meaning for problem {self._problem.kind!r}. Use one of {few(allowed)}"
            )
        # `allowed` does not list the variants with a suffix, such as `NAME.3` or `NAME.worst`.
        if name not in allowed and not self._is_node_metric_with_suffix(name):
            hint = _hint_for(name, allowed)
            raise InputError(f"record.metrics: {name!r} is unknown{hint}. This problem has {', '.join(allowed)}")

    def _check_optimum_and_step(self) -> None:
        """Raise an error if a metric needs an optimum or a step size that this run does not have."""
        metrics = self._metrics_without_model_prefix()
        needing_optimum = [name for name in METRICS_NEEDING_OPTIMUM if name in metrics]
        if needing_optimum and self.optimum is None:
            kind = self._problem.kind
            raise InputError(
                f"record.metrics: {needing_optimum[0]!r} needs a unique optimum, which problem {kind!r} does "
                "not have here (mu = 0, or not convex). Remove it, or add l2"
            )
        if "relative_error" in metrics and self.optimum is not None and not self.optimum.any():
            raise InputError("record.metrics: 'relative_error' is relative to ||x*||, which is 0 here. Use 'distance'")
        if "stationarity" in metrics and self._stationarity_step is None:
            raise InputError("record.metrics: 'stationarity' needs record.step, because L is unknown for this problem")
        if "stationarity" in metrics and self._stationarity_step is not None:
            refuse_step(self._problem, self._stationarity_step, "record.step")


def _model_names_in_signature(
    prediction: Callable[..., Any] | None, known_model_names: Sequence[str]
) -> tuple[str, ...]:
    """Return the names of the further models that the algorithm's method `prediction` asks for.

    It asks by the names of its parameters: `prediction(model, inputs, personal)` gives `("personal",)`.

    Raises:
        InputError: such a name is not among the `known_model_names`.
    """
    if not prediction:
        return ()
    arguments = tuple(signature(prediction).parameters)[2:]  # those after `model` and `inputs`
    unknown = [name for name in arguments if name not in known_model_names]
    if unknown:
        raise InputError(
            f"algorithm: its method `prediction` has the argument {unknown[0]}, but there is no such model. Return "
            "one under this name from the method `models`"
        )
    return arguments


def _optimum_for(problem: Problem, names: Sequence[str] | None, tuned_on: str) -> torch.Tensor | None:
    """Return the problem's optimum, or None if it has none or it is not worth computing.

    A small problem always computes its optimum. For a large one, this can take longer than the run, so a metric must
    need it: one of `names`, or `tuned_on`, by which a study selects. `names=None` means the defaults, which need it.
    """
    is_small = problem.dim * int(problem.records.sum()) <= SMALL_PROBLEM_SIZE
    if is_small:
        return problem.optimum()
    # A name may begin with that of a model, as in `server.distance`.
    needs_optimum = names is None or any(
        name.rpartition(".")[2] in METRICS_NEEDING_OPTIMUM for name in (*names, tuned_on)
    )
    if not needs_optimum:
        return None
    with announced_if_slow("the optimum, for the metric distance", "set record.metrics: [loss, consensus]"):
        return problem.optimum()


def _stack_observations(xs: Sequence[torch.Tensor]) -> torch.Tensor:
    """Stack the models `[nodes, width]` of several observations to `[nodes, observations, width]`.

    The nodes stay on the first axis, so that sums over them round as they do for a single observation.
    """
    first = xs[0]
    if alike(first):  # All nodes share one stored row, and so does the stack.
        return repeated(torch.stack([x[:1] for x in xs], 1), len(first))
    return torch.stack([*xs], 1)


def _hint_for(name: str, allowed: Sequence[str]) -> str:
    """Return the likely reason why a metric is unknown."""
    if "test_" not in name:
        return did_you_mean(name, allowed)
    needs = "partition.held_out" if name.startswith("own_") else "data.held_out or partition.held_out"
    return f" (metrics of held-out records need {needs}, and accuracy needs classes, as does perplexity)"


def _squared_distances_in_stack(stack: NDArray, points: NDArray) -> NDArray[np.float64]:
    """Return `||stack[i, t, :dim] - points[t]||^2` for each node i and observation t, `[nodes, observations]`.

    `points` is `[observations, dim]`, or `[1, dim]` if all observations have the same point.
    """
    n_nodes, n_observations, width = stack.shape
    rows = stack.reshape(-1, width)  # all observations of node 0, then all of node 1, and so on
    # `squared_distances` starts again with the first point after the last one, and so for each node.
    return squared_distances(rows, points).reshape(n_nodes, n_observations)


def _squared_distances_from_one_centre(x: Models, centre: torch.Tensor) -> NDArray[np.float64]:
    """Return `||x[i, :dim] - centre||^2` for each row i and `centre [1, dim]`, without joining the blocks of x."""
    blocks = in_blocks(x)
    centre_on_device = centre.to(blocks[0].device, torch.float64)
    return blocks.of_each_row(partial(_squares_from, centre_on_device))


def _squares_from(point: torch.Tensor, rows: torch.Tensor) -> NDArray[np.float64]:
    """Return the squared distance of each row from `point [1, dim]`. Only the first `dim` columns of a row count."""
    if rows.is_cpu:
        return squared_distances(rows.numpy(force=True), point.numpy())
    parameters = rows[:, : point.shape[1]]
    # The sums stay on the GPU, and take one range of columns at a time, so that the differences need little memory.
    column_ranges = parts(parameters)
    sums = [(parameters[:, columns] - point[:, columns]).square().sum(dim=1) for columns in column_ranges]
    return torch.stack(sums).sum(dim=0).numpy(force=True)


def _perplexity(loss: float | None) -> float | None:
    if loss is None:
        return None
    return math.exp(loss) if loss < MAX_LOSS_FOR_PERPLEXITY else math.inf


def _names_of_test_scores(metrics: Mapping[str, Any]) -> set[str]:
    """Return the names of the metrics that `Scores` computes, together with all other scores of their predictions."""
    return {name for name, metric in metrics.items() if isinstance(metric, TestScore)}


def _notes_on_guessed_directions(names: Sequence[str]) -> list[str]:
    """Return a note for each metric for which fedsim guesses from its name that higher values are better."""
    notes = [direction_note(name) for name in dict.fromkeys(names)]  # None if fedsim makes no such guess
    return [note for note in notes if note is not None]


def _with_nodes_filled_in(
    metrics: Mapping[str, Callable[..., torch.Tensor]], nodes: NDArray[np.int64]
) -> dict[str, Callable[[torch.Tensor], torch.Tensor]]:
    """Turn each function `metric(x, nodes)` into a function of x alone, for these node numbers."""
    return {name: partial(_of_nodes, metric, nodes) for name, metric in metrics.items()}


def _of_nodes(metric: Callable[..., torch.Tensor], nodes: NDArray[np.int64], x: torch.Tensor) -> torch.Tensor:
    return metric(x, nodes)


def _expanded(names: Sequence[str], available: Sequence[str]) -> list[str]:
    """Replace each `NAME.*` by all `available` metrics that begin with `NAME.`, such as one for each node.

    A pattern without a match stays in the list, and is later reported as an unknown metric.
    """
    expanded: list[str] = []
    for name in names:
        is_pattern = name.endswith(".*")
        prefix = name.removesuffix("*")
        matches = [metric for metric in available if metric.startswith(prefix)] if is_pattern else []
        expanded += matches or [name]
    return expanded


def _default_step(problem: Problem) -> float | None:
    """Return the default step size of `stationarity`: 1/L. If L is unknown, it is 1 for an equilibrium, else None."""
    if problem.largest_L is None:
        return 1.0 if goal_of(problem) == "equilibrium" else None
    return 1.0 / problem.largest_L


def _predict(
    function: Callable[..., Any], further_models: Sequence[torch.Tensor], model: Any, inputs: Any
) -> torch.Tensor:
    """Return `function(model, inputs, *further_models)`, with copies of the further models on the model's device."""
    copies = [further_model.to(model.device, copy=True) for further_model in further_models]
    return function(model, inputs, *copies)
