"""A round of the five methods has no Python loop over the nodes. Unlike times, calls are the same on every machine."""

import sys

import pytest

import fedsim

TABLE = {"kind": "synthetic_classification", "samples": 12, "dim": 6}
LOGISTIC = {"problem": {"kind": "logistic", "l2": 0.5, "data": TABLE}}
NETWORK = {"problem": {"kind": "module", "hidden": [4], "activation": "softplus", "data": TABLE}}
SCORES = {"kind": "router_scores", "tokens": 400, "layers": 2, "fresh": True}
EPOCHS = {"eta": 0.01, "batch": {"size": 4, "kind": "epoch"}}
DIFF2 = {"eta": 0.01, "restart_period": 2, "clip_grad": 1, "clip_diff": 1}
PRIVATE = {"epsilon": 3, "delta": 1e-5}
REPLAY = {"kind": "router_replay", "oracle": "none"}
CASES = {
    "dadao": ("complete", LOGISTIC | {"algorithm": {"kind": "dadao"}, "engine": {"player": "kernel"}}),
    "dproxsgt": ("ring", LOGISTIC | {"algorithm": {"kind": "dproxsgt", **EPOCHS}}),
    "cdproxsgt": ("ring", LOGISTIC | {"algorithm": {"kind": "cdproxsgt", **EPOCHS}}),
    "random_k": (
        "ring",
        LOGISTIC | {"algorithm": {"kind": "cdproxsgt", "compress": {"kind": "random_k", "ratio": 0.5}, **EPOCHS}},
    ),
    "diff2_gd": ("server", NETWORK | {"algorithm": {"kind": "diff2_gd", **DIFF2}, "privacy": PRIVATE}),
    "diff2_gossip": (
        "ring",
        LOGISTIC
        | {"algorithm": {"kind": "diff2_gossip", "gossip": 2, **DIFF2}, "privacy": PRIVATE | {"trust": "local"}},
    ),
    "replay": ("server", {"problem": SCORES, "algorithm": REPLAY}),
    "replay by gossip": (
        "ring",
        {"problem": SCORES | {"shard": "favourite"}, "algorithm": REPLAY | {"bias_sync": "gossip"}},
    ),
}


def calls_of_a_round(graph, sections, n):
    """Return the Python calls of a round without its metrics, as the mean of a long interval minus a short one."""

    def calls_of_last_interval(rounds):
        calls, counts = [], []

        def observed(*_):
            counts.append(len(calls))
            sys.setprofile(lambda _frame, event, _argument: event == "call" and calls.append(None))

        try:
            fedsim.run(
                topology={"kind": graph, "n": n},
                schedule={"horizon": 2 * rounds},
                record={"every": rounds, "metrics": ["maxvio" if "oracle" in sections["algorithm"] else "consensus"]},
                progress=observed,
                **sections,
            )
        finally:
            sys.setprofile(None)
        return counts[-1] - counts[-2]

    calls_of_last_interval(2)  # compiles
    return (calls_of_last_interval(12) - calls_of_last_interval(2)) / 10


@pytest.mark.parametrize("name", CASES)
def test_the_calls_of_a_round_do_not_grow_with_the_nodes(name):
    """Ninety more nodes add fewer than 30 calls to a round, so that no function is called for each of them."""
    few, many = (calls_of_a_round(*CASES[name], n) for n in (10, 100))
    assert many < few + 30
    assert name == "dadao" or few > 20  # DADAO's events are one compiled call.
