"""Writes "Which method when" and a page for each task, from the results that `make suite` has stored."""

from __future__ import annotations

import json
import re
import textwrap
from itertools import zip_longest
from pathlib import Path
from typing import Any

import yaml
from suite_lessons import ADVICE, LESSONS

FOLDER = Path(__file__).parent / "suite"
TASKS = FOLDER.parents[1] / "scenarios" / "suite"
NOTABLE_GAIN = 0.25

OVERVIEW = """# Which method when

{advice}

A method that is only *ahead* may owe its lead to one lucky tuning. Where DIFF2 ties, its tuning has almost always switched
off its gradient differences.

Each link leads to the figure and the tables of a task. Use them to choose candidates, and then
[compare these on your problem](../guide/fair-comparison.md). No task has directed edges, or absent nodes that can cut the
graph. The asynchronous method for these cases is [`asy_sonata`](../algorithms/asy_sonata.md).

## Rank your method

The tasks need no download, and their baselines are already tuned. This command tunes only
[your method](../guide/own-method.md), and ranks it among the others. Its curve is the thick one with stars.

```text
fedsim run suite/quadratic algorithm.kind=mine.py:Mine
```

Your class gets the task's `batch`, `participants`, `local_steps` and `compress` if it has these keys. If it requires
one that the task lacks, [give it to your method alone](../reference/tuning.md#stored-baselines). Tasks with an l1 term
need a proximal step. If a task varies a key, your method is tuned for each value, and `report.cluster.loss=0.3` takes
only one value of `suite/lost-messages`. The task `bias-or-loss` tunes nothing, and has no such ranking.

Your method gets one tuning with 64 trials. If a panel names 128 trials or 6 tuning seeds, add `select.trials=128` or
`select.seeds=6` for an equal effort.

The stored values only hold for their task, so fedsim warns if you change the graph, the problem or the question. Then
add `baselines=all` or a list such as `baselines=[dadao,opapc]`, which tunes these methods and the task's `variants`
again.

## How the numbers were made

All methods of a panel had the same budget and the same search. Its table is followed by the numbers of trials and tuning
seeds, and its page names any exception. Tasks with random data, values or times have at least three tuning seeds. Most others have
one, even for methods with random clocks. No task was adjusted to make a method win, but `attack` was chosen because it
suits FZooS.

Tuned steps often exceed those that theory permits. Accelerated methods are tuned by the L and mu that they assume.
The reference explains when a method [wins](../reference/tuning.md#winner-or-ahead).
`make suite` tunes everything again, and also replaces the values that come from further searches.

Numbers are medians and quartiles on seeds that the tuning has not seen. The other costs are those up to the answer. A
dual gradient is the exact solution of a local problem, and costs many gradients. A communication is an exchange of two
messages, but a single message for `asy_sonata` and `swift`, so compare these by their bytes. A dagger, †, means that the
search had not settled, so better values may exist. A task has every method that applies, unless its page names the rivals.
"""


def page(task: str) -> str:
    """Return the page of a task: its figure, what follows from it, and the answer for each value of its key."""
    scenario = yaml.safe_load((TASKS / f"{task}.yaml").read_text(encoding="utf-8"))
    facts = json.loads((FOLDER / f"{task}.json").read_text(encoding="utf-8"))
    select = scenario["select"]
    budget = f" Every run may spend {select['budget']:,.0f} {select['cost']}." if "budget" in select else ""
    shown = (
        "The answer of each method against the varied key" if "report" in scenario else "The curves of the best methods"
    )
    if "baselines" not in scenario:
        shown = "The final metrics of all variants"
    paragraphs = [
        f"# {task}",
        wrapped(f"[`suite/{task}`](../../scenarios/suite/{task}.yaml): {scenario['claim']}{budget}"),
        f"![{shown} on the task {task}]({task}.png)",
        *map(wrapped, LESSONS.get(task, "").split("\n\n")),
    ]
    for panel, trials, n_seeds in zip_longest(facts["panels"], facts["trials"], facts["tuning_seeds"]):
        paragraphs += [f"## {panel['title'] or 'Results'}", *results(panel, facts, select.get("cost"))]
        if trials:
            paragraphs.append(wrapped(effort(panel, trials, n_seeds)))
    for name, gain in facts["random_gains"].items():
        if gain > NOTABLE_GAIN:
            paragraphs.append(f"A random search improves the tuned `{name}` by {100 * gain:.0f}\N{NO-BREAK SPACE}%.")
    paragraphs.append("[Which method when](README.md#how-the-numbers-were-made) explains the numbers and the mark †.")
    return "\n\n".join(filter(None, paragraphs)) + "\n"


def effort(panel: dict[str, Any], trials: int, n_seeds: int) -> str:
    text = f"Each method had up to {trials} trials on {n_seeds} tuning seed{'s' * (n_seeds > 1)}."
    if repeated := [f"`{name}`" for name, row in panel["rows"].items() if row["per_seed"]]:
        text += f" {' and '.join(repeated)} have such a tuning for each reported seed."
    return text


def results(panel: dict[str, Any], facts: dict[str, Any], compared_cost: str | None) -> list[str]:
    """Return the paragraphs on a panel: its answer, its table, and the methods without a row."""
    of_question = "local work" if compared_cost == "gradients" else compared_cost
    columns = [
        *facts["other_metrics"],
        *(cost for cost in ("communications", "bytes", "local work") if cost != of_question),
    ]
    columns = [column for column in columns if any(row.get(column, "–") != "–" for row in panel["rows"].values())]
    rows, missed = [], []
    for name, row in panel["rows"].items():
        label = f"`{name}`{'†' if row['variant'] in facts['unsettled'] else ''}"
        if row["answer"] == "not reached":
            missed.append(f"{label} ({row['final'].partition(' [')[0]})")
        else:
            label += f", same as `{row['same_as']}`" if row["same_as"] else ""
            rows.append([label, row["answer"], *(row.get(column, "–") for column in columns)])
    paragraphs = [wrapped(f"**{panel['answer']}**")]
    if rows:
        paragraphs.append(
            table(["method", facts["question"], *columns], ["---", *["---:"] * (1 + len(columns))], *rows)
        )
    if missed:
        paragraphs.append(
            wrapped(f"These methods miss the target on every seed, and end at these values: {', '.join(missed)}.")
        )
    return paragraphs


def table(*rows: list[str]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in rows)


def wrapped(text: str) -> str:
    return textwrap.fill(re.sub(r"\n *", " ", text).strip(), 120, break_long_words=False, break_on_hyphens=False)


def pages() -> dict[str, str]:
    """Return the text of each page in `docs/suite` by its name."""
    rows = [[situation, method, f"[{task}]({task}.md)"] for situation, method, task in ADVICE]
    overview = OVERVIEW.format(advice=table(["situation", "take", "figure"], ["---"] * 3, *rows))
    return {"README": overview} | {file.stem: page(file.stem) for file in sorted(FOLDER.glob("*.json"))}


if __name__ == "__main__":
    for name, text in pages().items():
        (FOLDER / f"{name}.md").write_text(text, encoding="utf-8")
