"""The check at the end of a run whether the nodes' models have drifted apart."""

from dataclasses import replace

from support.runs import prepared_run
from support.threads import in_ranks

from fedsim.parallel.layout import Layout
from fedsim.runtime.observing.drift import drift_note
from fedsim.runtime.play import observer_of


def test_ranks_with_a_single_node_communicate_as_the_others():
    """Six nodes on four ranks: some ranks have two nodes, others one, and all of them come to the same result."""
    sections = {
        "topology": {"kind": "ring", "n": 6},
        "problem": {"kind": "quadratic", "dim": 4},
        "algorithm": {"kind": "adom_plus"},
        "schedule": {"horizon": 10},
    }
    whole = prepared_run(sections)

    def check(transport):
        prepared = replace(whole, layout=Layout(whole.topology, transport=transport))
        player, observer = prepared.runner(), observer_of(prepared)
        player.start()
        player.advance(10)
        x = player.outputs()
        mean = observer.mean_of(x)
        return observer.mean_square(x, mean) > float((mean**2).sum()), drift_note(prepared, player, observer)

    # The models are far apart, so that the check compares them with the start.
    assert in_ranks(4, check) == [(True, [])] * 4


def test_a_rank_with_one_client_computes_the_same_mean():
    """Its single row of clients that never took part is not taken for the row of all nodes."""
    sections = {
        "topology": {"kind": "server", "n": 3},
        "problem": {"kind": "quadratic", "dim": 4},
        "algorithm": {"kind": "local_only", "local_steps": 1, "optimiser": {"kind": "sgd", "step": 0.1}},
        "schedule": {"horizon": 2},
        "start": {"kind": "normal"},
    }
    whole = prepared_run(sections)

    def means(transport):
        prepared = replace(whole, layout=Layout(whole.topology, transport=transport))
        player, observer = prepared.runner(), observer_of(prepared)
        player.start()
        found = []
        for until in range(3):
            player.advance(until)
            found.append(observer.mean_of(player.outputs()).tolist())
        return found

    (alone,) = in_ranks(1, means)
    assert in_ranks(2, means) == [alone] * 2
