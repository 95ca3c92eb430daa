"""A table of patients with loose public ranges, for private runs."""

import numpy as np
import pandas as pd

RANGES = {"age": [0, 400], "dose": [-1000, 3000], "ward": ["east", "west", "north"]}
LABELS = {"ill": [0, 1], "days": [0, 1000], "stage": ["a", "b", "c"]}
PRIVACY = {"epsilon": 1, "delta": 1e-6}


def patients(n=600):
    rng = np.random.default_rng(0)
    age, dose, ward = rng.normal(60, 10, n), rng.normal(200, 30, n), rng.choice(RANGES["ward"], n)
    score = (age - 60) / 10 - (dose - 200) / 40 + (ward == "east")
    return pd.DataFrame(
        {
            "age": age.round(2),
            "dose": dose.round(2),
            "ward": ward,
            "ill": (2 * score + rng.logistic(size=n) > 0).astype(int),
            "days": (100 + 10 * score + rng.normal(0, 4, n)).round(2),
            "stage": np.array(LABELS["stage"])[np.digitize(score + rng.logistic(size=n) / 2, [-0.5, 1])],
        }
    )


def scenario(method="dp_gd", kind="logistic", label="ill", data=None, privacy=None, n=3, **keys):
    """Return a run on `t.csv` that only has the name of its method."""
    source = {"kind": "csv", "file": "t.csv", "label": label, "drop": [name for name in LABELS if name != label]}
    source |= {"ranges": RANGES | {label: LABELS[label]}, **(data or {})}
    return {
        "topology": {"kind": "ring" if "gossip" in method else "server", "n": n},
        "problem": {"kind": kind, "data": source, **keys},
        "algorithm": {"kind": method},
        "privacy": PRIVACY | (privacy or {}),
        "record": {"every": 1000},
    }
