"""Writes the page "Which method when" from the results that `make suite` has stored in `docs/suite`."""

from __future__ import annotations

import json
import re
import textwrap
from pathlib import Path

import yaml

DOCS = Path(__file__).parent
FILE = DOCS / "suite" / "README.md"

INTRODUCTION = """# Which method when

The suite has small tasks that need no download. On each of them, fedsim has tuned every method that applies with the
same effort, at most 64 cells, and has stored the selected values. This command tunes only
[your method](../guide/own-method.md), and ranks it among the others:

```text
fedsim run suite/quadratic algorithm.kind=mine.py:Mine
```

Your class gets the task's `batch`, `participants`, `local_steps` and `compress` if it has these keys. The stored values
only hold for their task. If you change the graph, the problem or the question, add `baselines=all`, which tunes all
methods again.

Use the tables to choose candidates, and then [compare them on your problem](../guide/fair-comparison.md). The tasks
have at most ten nodes, so they do not show how a method scales. Tuned steps often exceed those that theory permits.
Accelerated methods are tuned by the L and mu that they assume.

Numbers are medians and quartiles on seeds that the tuning has not seen. The other costs are those up to the answer. A
dual gradient is the exact solution of a local problem, and costs many gradients. A dagger, †, means that the search had
not settled, or that random cells in wider ranges gained more than a quarter. If a method misses the target, this
gain refers to its final value. `make suite` computes everything again.

The values were tuned with version 0.6.0, without `schedule.ratio` and `select.budget`. So asynchronous methods may do
better than shown, and a method that misses a target within the horizon may still reach it at a low cost.
"""

# What follows from each task, and what does not. Read these again after `make suite`.
LESSONS = {
    "quadratic": """Acceleration and local steps both save more than half of the communications of NIDS, and OPAPC needs
        by far the fewest gradients. Its curve oscillates, and may leave the target again. DADAO needs a longer
        horizon. It never waits for a slow node, which no task of the suite rewards.""",
    "logistic": """Several gossip steps for each gradient pay off here. OPAPC needs little more than half the gradients
        of NIDS, with similar communications. Dual methods are left out, because gradients do not count their work.""",
    "barbell": """The continuized method communicates least, but solves two local problems for each exchange. With plain
        gradients, take exact diffusion or NIDS. Gradient tracking also converges, but needs a longer horizon.""",
    "barbell-sdp": """These rates about halve the communications of DADAO and of the continuized method. The gain comes
        from the bottleneck: on a ring, uniform rates are already optimal.""",
    "sparse": """Compression saves two thirds of the bytes of DProxSGT. The lead over exact diffusion, which does not
        compress, is small, and costs almost four times the communications. So it may vanish if latency matters.""",
    "network": """Compression and rare communication both beat plain gossip at this budget. ProxSkip tunes how often it
        communicates, whereas other methods have at most two local steps. The theory of LEAD does not cover top-k. This
        is the training loss of the mean model, which says nothing about generalisation.""",
    "federated": """FedDyn and a server with momentum improve on FedAvg, whereas FedProx and MOON hardly do. EF21 and
        DIANA have no local steps, so a comparison after equally many rounds does not suit them. Twelve rounds only
        show the early phase of a training.""",
    "private": """DIFF2 has the lower median at the same epsilon, with twice the traffic, but five seeds do not prove a
        difference. All records have the same curvature, which favours it. This epsilon does not cover the tuning.""",
    "black-box": """FZooS gets much further with the same queries. It sends hundreds of times more bytes, and fits
        Gaussian processes, so it suits expensive functions. Only the step sizes are tuned, and a smooth quadratic is
        easy for a surrogate.""",
}


def section(task: str) -> list[str]:
    """Return the paragraphs on a task: its answer, figure and table, and the methods without a row."""
    scenario = yaml.safe_load((DOCS.parent / "scenarios" / "suite" / f"{task}.yaml").read_text(encoding="utf-8"))
    facts = json.loads((FILE.parent / f"{task}.json").read_text(encoding="utf-8"))
    costs = [cost for cost in ("communications", "bytes", "local work") if cost != scenario["select"].get("cost")]
    if scenario["select"].get("cost") == "gradients":
        costs.remove("local work")
    table = [["method", facts["question"], *costs], ["---", *["---:"] * (1 + len(costs))]]
    missed, gains = [], []
    for name, row in facts["rows"].items():
        label = f"`{name}`{'†' if name in scenario['baselines']['unsettled'] else ''}"
        if row["answer"] == "not reached":
            missed.append(f"{label} ({row['final'].partition(' ')[0]})")
        else:
            label += f", same as `{row['same_as']}`" if row["same_as"] else ""
            table.append([label, row["answer"], *(row.get(cost, "–") for cost in costs)])
        if "random_gain" in row:
            gains.append(f"`{name}` {100 * row['random_gain']:.0f}\N{NO-BREAK SPACE}%")

    notes = []
    if missed:
        horizon = f"{scenario['schedule']['horizon']} rounds or units of time"
        notes.append(f"These methods miss the target within {horizon}, and end at these values: {', '.join(missed)}.")
    notes.append(f"The best of {facts['random_cells']} random cells gained this much: {', '.join(gains)}.")
    return [
        f"## {task}",
        wrapped(f"[`suite/{task}`](../../scenarios/suite/{task}.yaml): {scenario['claim']} {LESSONS.get(task, '')}"),
        wrapped(f"**{facts['answer']}**"),
        f"![The curves of the best methods on the task {task}]({task}.png)",
        "\n".join(f"| {' | '.join(cells)} |" for cells in table),
        *map(wrapped, notes),
    ]


def wrapped(text: str) -> str:
    return textwrap.fill(re.sub(r"\n *", " ", text).strip(), 120, break_long_words=False, break_on_hyphens=False)


def page() -> str:
    stored = sorted(file.stem for file in FILE.parent.glob("*.json"))
    tasks = [task for task in dict.fromkeys([*LESSONS, *stored]) if task in stored]
    return INTRODUCTION + "".join(f"\n{paragraph}\n" for task in tasks for paragraph in section(task))


if __name__ == "__main__":
    FILE.write_text(page(), encoding="utf-8")
