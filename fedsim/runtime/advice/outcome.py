"""Two yardsticks for the outcome of a run on a user's table: the best constant, and the optimum."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.api.problem import smooth_part
from fedsim.data.files import Arrays, FileSource
from fedsim.data.record_lists import RecordLists
from fedsim.problems.analytic.compiled import RecordsProblem
from fedsim.results.advice import Finding, rounded
from fedsim.results.preparation_file import fitted_of
from fedsim.runtime.advice import methods
from fedsim.runtime.advice.tables import linear_model_of, options_of

if TYPE_CHECKING:
    import torch

    from fedsim.runtime.observing.observation import Observation
    from fedsim.runtime.prepared import Prepared

# Distances from the optimum, as shares of the norm of the coefficients.
FAR = 0.1
NEAR = 0.02
N_MARKS = 16  # parts of the horizon, of which each keeps its last observation
STRAIGHT = 0.8  # smallest share of a path's length that is progress. Noise gives about 1 / steps.
MOST_HORIZONS = 20  # An extrapolation beyond this multiple would be a guess.
MOST_COEFFICIENTS = 1 << 18  # of a model whose copies are kept


def is_judged(p: Prepared) -> bool:
    """Return whether a run is reported, is not private, and trains on the table or the arrays of its user."""
    if p.setting.privacy is not None or p.scenario.is_tuning or not fitted_of(p.problem, is_private=False):
        return False
    source = getattr(options_of(p), "data", None)  # A custom class may return a built-in problem.
    return p.scenario.provided.problem is not None or isinstance(source, FileSource | Arrays)


def constant_scores(p: Prepared) -> dict[str, float]:
    """Return the test score of the constant that is best on the training records, if it is known. All ranks call this.

    It is the largest class, the mean for a squared error, and otherwise the minimiser of the problem's own loss. A
    private run takes the constant from the test records, so that it reveals nothing of the training records.
    """
    is_private = p.setting.privacy is not None
    if not (is_judged(p) or (is_private and not p.scenario.is_tuning and fitted_of(p.problem, is_private=False))):
        return {}
    problem: Any = smooth_part(p.problem)
    data, outputs = problem.data, problem.described_outputs()
    is_classifier = bool(data.classes) and outputs.classes is not None and not data.has_ignored_class
    if not data.tests or data.labels.ndim > 1 or (data.classes and not is_classifier):
        return {}

    def mean(total_of: Callable[[NDArray[Any]], Any], on_tests: bool = is_private) -> NDArray[np.float64]:
        """Return the mean over records of a quantity, for which `total_of(labels)` adds up some of them."""

        def sums(labels: NDArray[Any]) -> NDArray[np.float64]:
            return np.append(total_of(labels), float(len(labels)))

        lists = data.own_tests if on_tests else problem.parts
        if on_tests and data.held_out is not None:
            total = sums(data.held_out.labels)
        elif data.holding:
            total = data.holding.total(sums(data.labels[:0]), lambda k: sums(data.labels[lists[k]]))
        else:
            total = sums(data.labels[RecordLists.of(lists).records])
        return total[:-1] / total[-1]

    if is_classifier:
        counts = partial(np.bincount, minlength=len(data.classes))
        return {"test_accuracy": float(mean(counts, on_tests=True)[mean(counts).argmax()])}
    if outputs.has_squared_loss:
        (centre,) = mean(np.sum)
        return {"test_loss": float(mean(lambda y: np.square(y - centre).sum(), on_tests=True)[0])}
    best = problem._best_constant(mean=mean) if isinstance(problem, RecordsProblem) else None
    if best is None:
        return {}
    return {"test_loss": float(mean(lambda y: problem._losses_of_constant(best, y).sum(), on_tests=True)[0])}


class Approach:
    """Follows a convex run, and tells whether it has ended on its way to a distant optimum.

    It uses the recorded distance, or else the movement of this rank's first model. So it computes no optimum, and
    sends no message. A resumed run only judges the observations since its checkpoint.
    """

    def __init__(self, p: Prepared) -> None:
        self._prepared = p
        self._by_mark: dict[int, tuple[float, float | None, torch.Tensor]] = {}

    @staticmethod
    def applies_to(p: Prepared) -> bool:
        linear = linear_model_of(p)
        is_convex = linear is not None and linear._is_convex and not p.problem.weak_convexity
        is_single = not (p.scenario.variant or p.scenario.cell)
        has_one_goal = p.kind.has_models and not p.has_personal_models and p.setting.adversary is None
        # Over an imperfect channel, neither a larger step nor a longer run need reach the optimum.
        has_one_goal &= p.scenario.imperfect_channel is None
        is_bounded = 0 < p.scenario.horizon < math.inf and p.problem.dim <= MOST_COEFFICIENTS
        return is_convex and is_single and has_one_goal and is_bounded

    def follow(self, seen: Observation) -> None:
        p = self._prepared
        mark = math.ceil(N_MARKS * seen.now / p.scenario.horizon)
        self._by_mark[mark] = seen.now, seen.row.get("distance"), seen.models[0][: p.problem.dim].clone()
        if seen.ending:  # The user has chosen this goal or limit.
            self._by_mark.clear()

    def findings(self, losses: list[float]) -> list[Finding]:
        """Return the advice of a larger step or a longer horizon, if a run with these losses needs it."""
        p = self._prepared
        # A small loss shows nearly separable records, on which a longer run would only overfit.
        if self._may_lack_optimum() and not (losses and losses[-1] > losses[0] / 3):
            return []
        # With few points, the noise of minibatches could look like progress.
        fewest = 3 if p.has_exact_gradients else 5
        n_points = max(fewest, sum(2 * mark >= N_MARKS for mark in self._by_mark))
        if len(self._by_mark) < n_points:
            return []
        times, squares, tensors = zip(*[*self._by_mark.values()][-n_points:], strict=True)
        models = np.array([tensor.numpy(force=True) for tensor in tensors])
        knows_optimum = None not in squares
        path = np.sqrt(squares)[:, None] if knows_optimum else models
        length = np.linalg.norm(np.diff(path, axis=0), axis=1).sum()
        progress = path[0, 0] - path[-1, 0] if knows_optimum else np.linalg.norm(path[-1] - path[0])
        if not progress > STRAIGHT * length:
            return []

        # If the speed continues to decay at its rate, the rest of the way is `speed / rate`.
        ends = [0, n_points // 2, -1]
        early, late = np.linalg.norm(np.diff(path[ends], axis=0), axis=1) / np.diff(np.array(times)[ends])
        if not (early and late) or (not knows_optimum and self._may_lack_optimum() and late < STRAIGHT * early):
            return []
        horizon = times[-1]
        rate = max(2 * math.log(early / late) / (horizon - times[0]), 1 / (MOST_HORIZONS * horizon))
        remaining = late * math.sqrt(min(late / early, 1)) / rate
        size = self._norm_of_coefficients(models[-1])
        if knows_optimum:
            # A method with a bias stops before the optimum, and no horizon helps against that.
            halfway, distance = path[ends[1:], 0]
            remaining = distance if remaining > distance / 10 else remaining
            if halfway and distance:  # Rounding may put a converged model exactly on the optimum.
                rate = math.log(halfway / distance) / (horizon - times[ends[1]])
        if not remaining > FAR * size > 0:
            return []

        if knows_optimum:
            cause = f"the model is still approaching the optimum, at a distance of {path[-1, 0] / size:.0%}"
        else:
            cause = (
                f"the model has not reached an optimum: towards the end, it has still moved by {progress / size:.0%}"
            )
        cause += " of the norm of its coefficients"
        needed = horizon + math.log(remaining / (NEAR * size)) / max(rate, 1e-12)
        return self._remedies(cause, needed / horizon)

    def _remedies(self, cause: str, factor: float) -> list[Finding]:
        """Return the overrides for a run that needs this multiple of its progress."""
        p = self._prepared
        overrides: dict[str, Any] = {}
        step = methods.step_of(methods.as_given(p))
        # A larger step would raise the floor of any noise.
        suitable = step and p.has_exact_gradients and methods.suitable_step(p, p.setting.L)
        if step and suitable and suitable > 3 * step:
            overrides[methods.name_of_step(p)] = suitable
            factor *= step / suitable
        mixing = methods.stable_mixing(p) if overrides else []
        if factor > 1:
            overrides["schedule.horizon"] = math.ceil(rounded(p.scenario.horizon * min(max(factor, 2), MOST_HORIZONS)))
        return [Finding(cause, overrides), *mixing]

    def _may_lack_optimum(self) -> bool:
        """Return whether the coefficients may grow for ever, as those of a classifier do on separable records."""
        p = self._prepared
        problem: Any = p.problem
        return problem.tells_classes and not (options_of(p).l2 or problem.has_composite)

    def _norm_of_coefficients(self, model: NDArray[Any]) -> float:
        """Leave out the intercepts, which may be far larger than all other coefficients."""
        problem: Any = self._prepared.problem
        by_output = model.reshape(-1, problem.features.shape[1])
        return float(np.linalg.norm(by_output[:, :-1] if problem.data.preparation.bias else by_output))
