"""Settings that name a quantity of the algorithm's `state_metrics`.

These names are only known once the algorithm has a state. So an unknown metric is no error before the run has started.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from fedsim.api.algorithm import has_state_metrics
from fedsim.columns import column_of
from fedsim.errors import InputError, few
from fedsim.scenario.selection import OF_COLUMN, score_directions

if TYPE_CHECKING:
    from fedsim.api.algorithm import Algorithm
    from fedsim.scenario.scenario import Scenario


class Quantities:
    """The names in `record`, `keep` and `stop` that only the algorithm's `state_metrics` can provide.

    Attributes:
        exist: whether the algorithm has this method.
        names: the recorded quantities, after `confirm`.
        notes: notes for readers of the results, after `confirm`.
    """

    def __init__(self, algorithm: Algorithm | None = None) -> None:
        self.exist = has_state_metrics(algorithm)
        self.names: list[str] = []
        self.notes: list[str] = []
        self._error_by_name: dict[str, InputError] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._error_by_name

    def warnings(self) -> list[str]:
        """Return a warning for each name that `confirm` would have to look for."""
        return [
            f"only the run can tell whether the method records {name}. If it does not, the run fails with: {error}"
            for name, error in self._error_by_name.items()
        ]

    @contextmanager
    def may_provide(self, name: str) -> Iterator[None]:
        """Keep an error about the metric `name` for `confirm`, if the algorithm may have such a quantity."""
        try:
            yield
        except InputError as error:
            if not self.exist:
                raise
            self._error_by_name.setdefault(name, error)

    def confirm(self, names: Collection[str], scenario: Scenario) -> None:
        """Raise the error about a metric that is not among the `names` of the started runner's own columns."""
        self.names = [name for name in names if column_of(name).kind == "metric"]
        for name, error in self._error_by_name.items():
            if name not in names:
                if self.names:
                    error.args = (f"{error}. The method records {few(self.names)}",)
                with scenario.origin.with_source_location("record"):
                    raise error

        declared = score_directions(scenario.record)
        deciding = (scenario.kept_metric, scenario.tuned_on, *(scenario.stop or {}))
        for name in self.names:
            if name in deciding and OF_COLUMN + name not in declared:
                best = "highest" if scenario.higher_is_better(name) else "lowest"
                exception = ", unless select.best says otherwise" if name == scenario.tuned_on else ""
                self.notes.append(
                    f"record.scores: the {best} value of {name} counts as best{exception}. Declare its direction, as "
                    f"in {{{name}: {{best: {best}}}}}"
                )
