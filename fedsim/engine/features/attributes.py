"""Python attributes that the steps of a network change. Each node has its own (`system/node_states.py`)."""

from __future__ import annotations

from typing import ClassVar

from fedsim.engine.feature import Feature, Run


class NodeAttributes(Feature):
    """Undoes their changes together with a round, and sends them to the ranks that may run a client next."""

    name: ClassVar[str] = "attributes"

    def join(self, run: Run) -> None:
        """Attach this feature to a run whose nodes keep Python attributes of their own."""
        assert run.problem.node_states is not None
        self._states = run.problem.node_states
        self._layout = run.layout
        # If the algorithm selects clients in each round (a cohort), any rank may be the next to run a client.
        self._may_clients_change_rank = run.algorithm.plays_in_cohorts

    def end_round(self) -> None:
        self._states.accept()
        if self._may_clients_change_rank:
            self._states.share(self._layout)

    def undo_round(self) -> None:
        self._states.undo()

    def discard_steps(self) -> None:
        self._states.undo()
