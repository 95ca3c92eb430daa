"""The events of a run in virtual time as a table, for use in other programs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedsim.engine.events.clocks import NO_PEER
from fedsim.engine.events.run import Events
from fedsim.errors import InputError
from fedsim.results.ownership import saved_scenario
from fedsim.results.result import load_run
from fedsim.runtime.build import prepare

if TYPE_CHECKING:
    import pandas as pd


def events(folder: str | Path, until: float | None = None) -> pd.DataFrame:
    """Return all events of a run in their order.

    Runs do not record their events, so this function computes them again from the scenario. The initial computations of
    an algorithm are not events, although the counts of the first observation include them.

    Args:
        folder: the folder of one run in Poisson time.
        until: virtual time up to which events are returned (default: the end of the run).

    Returns:
        A data frame with the columns `time`, `kind` (gradient or gossip), `node`, `peer` (number of the other node) and
        `edge` (number of the edge). For a gradient, `peer` and `edge` are -1. Nodes have the numbers of the topology.

    Raises:
        InputError: the folder contains a study, or a run without Poisson events.
    """
    run = load_run(folder)
    scenario = saved_scenario(run)
    kind = scenario.schedule["kind"]
    if kind != "poisson":
        raise InputError(
            f"{run.folder}: schedule.kind is {kind!r}, but only the events of poisson follow from the scenario"
        )
    if until is None and not run.observations:
        raise InputError(f"{run.folder}: there are no observations yet. Give `until`")
    # With the local transport, the runner covers all nodes, even if this process is one of a job of several.
    engine = {**scenario.engine, "transport": "local"}
    prepared = prepare(replace(scenario, sections={**scenario.sections, "engine": engine}))
    runner = prepared.runner()
    if not isinstance(runner, Events):
        raise InputError(f"{run.folder}: the events of a MailboxAlgorithm depend on its values. Use fedsim.steps")
    end = run.last("time") if until is None else until
    return _table(runner, end, prepared.layout.nodes)


def _table(runner: Events, end: float, nodes: np.ndarray) -> pd.DataFrame:
    """Return the events up to the time `end`. `nodes` maps the runner's rows to the numbers of the topology."""
    import pandas as pd

    batch = runner.clocks().until(end)
    node_rows = batch.first_row
    peer_rows = batch.second_row
    is_gossip = peer_rows != NO_PEER
    return pd.DataFrame(
        {
            "time": batch.time,
            "kind": pd.Categorical.from_codes(is_gossip.astype(int), ["gradient", "gossip"]),
            "node": nodes[node_rows],
            "peer": np.where(is_gossip, nodes[peer_rows], -1),  # A gradient has no peer.
            "edge": batch.edge,
        }
    )
