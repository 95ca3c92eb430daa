"""Whether tuning depends on the units of a black box: `python -m benchmarks.box_units [METHOD ...]`.

The values of Rosenbrock's function are multiplied by a factor. A ratio is the median final loss of a tuned method on
five seeds, divided by this factor and by the loss without a factor.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from statistics import median

import fedsim

FACTORS = 1e-3, 1e6, 3e4
METHODS = {
    "fd_sgd": {"kind": "fd_sgd"},
    "fedzo": {"kind": "fedzo"},
    "fedzo_sgd": {"kind": "fedzo", "optimiser": {"kind": "sgd"}},
}
FUNCTION = """
def f(x, node):
    x = x + 0.01 * node
    return {factor} * float((100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2).sum())
"""


def tuned_loss(method: str, factor: float) -> float:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "box.py").write_text(FUNCTION.format(factor=factor))
        study = fedsim.run(
            topology={"kind": "server", "n": 2},
            problem={"kind": "function", "function": f"{folder}/box.py:f", "dim": 4, "lower": -5, "upper": 10},
            algorithm=METHODS.get(method, {"kind": method}),
            baselines=[],
            select={"metric": "loss", "at": {"queries": 200}},
            schedule={"horizon": 100},
            record={"metrics": ["loss"]},
            seeds=5,
            folder=Path(folder, "study"),
        )
        return median(run.last("loss") for run in study.runs) / factor


def main() -> None:
    """Print a line for each method."""
    for method in sys.argv[1:] or METHODS:
        plain = tuned_loss(method, 1.0)
        ratios = ", ".join(f"{tuned_loss(method, factor) / plain:.2f} for {factor:g}" for factor in FACTORS)
        print(f"{method}: loss {plain:.3g}, ratios {ratios}", flush=True)


if __name__ == "__main__":
    main()
