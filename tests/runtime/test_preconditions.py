"""Checks before a run that depend on its kind or on its job."""

from dataclasses import replace

import pytest
from support.runs import prepared_run
from support.threads import in_ranks

import fedsim
from fedsim.parallel.layout import Layout
from fedsim.runtime.previews import state_memory

TASK = {"topology": {"kind": "ring", "n": 7}, "problem": {"kind": "quadratic", "dim": 2}, "schedule": {"horizon": 5}}


@pytest.mark.parametrize("call", [fedsim.check, fedsim.run])
@pytest.mark.parametrize(("kind", "cost"), [("dadao", "round"), ("extra", "time"), ("extra", "cluster_seconds")])
def test_a_spacing_needs_a_recorded_cost(call, kind, cost):
    """The error names the cost, and those that the run has."""
    with pytest.raises(fedsim.InputError, match=f"record.spacing: this run does not record {cost}. Use .*gradients"):
        call(TASK, algorithm={"kind": kind}, record={"spacing": {cost: 1.1}})


@pytest.mark.parametrize(("algorithm", "n_nodes"), [({"kind": "extra"}, 3), ({"kind": "swift", "eta": 0.1}, 7)])
def test_a_rank_needs_memory_for_its_share_of_the_nodes(monkeypatch, algorithm, n_nodes):
    """Three ranks have at most three of seven nodes each. With mailboxes, each one simulates all."""
    whole = prepared_run(TASK | {"algorithm": algorithm})
    size = state_memory.StateSize(per_node=100, shared=10, is_known=False)
    for p in in_ranks(3, lambda transport: replace(whole, layout=Layout(whole.topology, transport=transport))):
        monkeypatch.setattr(state_memory, "memory", lambda: 100 * n_nodes + 10)
        state_memory.refuse_large_state(p, size)
        monkeypatch.setattr(state_memory, "memory", lambda: 100 * n_nodes + 9)
        with pytest.raises(fedsim.InputError, match=f"takes at least {n_nodes}10 bytes"):
            state_memory.refuse_large_state(p, size)
