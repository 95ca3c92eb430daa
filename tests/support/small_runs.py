"""Three small scenarios with checkpoints: on events, in rounds, and with minibatches."""

EVENTS = {
    "name": "events",
    "topology": {"kind": "ring", "n": 6},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "dadao"},
    "schedule": {"horizon": 12},
    "checkpoint": {"every": 5},
}
ROUNDS = EVENTS | {"name": "rounds", "problem": {"kind": "quadratic", "dim": 3}, "algorithm": {"kind": "adom_plus"}}
BATCHES = EVENTS | {
    "name": "batches",
    "problem": {"kind": "logistic", "data": {"kind": "breast_cancer", "normalise": "columns"}, "l2": 0.1},
    "algorithm": {"kind": "a2cid2", "step": 0.05, "momentum": 0.5, "batch": {"size": 4, "kind": "epoch"}},
}
