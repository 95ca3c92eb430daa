"""Compares each client's results if it trains alone, in the federation, and on pooled data."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.columns import score_in
from fedsim.errors import InputError
from fedsim.results.client_metrics import HELD_OUT_PREFIX, held_out_arrays
from fedsim.results.comparison import tables
from fedsim.results.comparison.choices import stated_question
from fedsim.results.comparison.curves import is_maximised, outcome_summary
from fedsim.results.comparison.grouping import RunsByVariant, ungrouped
from fedsim.results.comparison.latex import tabular
from fedsim.results.comparison.question import SIGNIFICANCE_LEVEL
from fedsim.results.comparison.tables import Section, lines_of
from fedsim.results.result import Folder, Result, StudyResult, several

Values = NDArray[np.float64]
ALONE, CENTRAL = "local_only", "centralised"
N_STANDARD_ERRORS = 2.0  # number of known standard errors above which a difference is considered significant
MIN_MARGIN = 1e-12  # A smaller difference never counts as a gain or a loss, even if all seeds agree on it.
MAX_PRINTED_CLIENTS = 50  # clients in a printed table; CSV and JSON contain all of them


def compare_clients(folders: Folder | Iterable[Folder], metric: str | None = None) -> pd.DataFrame:
    """Compare each client's result alone with its results in the federation and with centralised training.

    Args:
        folders: of runs and studies, with a variant of `algorithm.kind: local_only`.
        metric: a metric that each client measures on its own held-out records. By default, it is the metric in the
            study's section `select`, else `own_test_accuracy`, else `own_test_loss`.

    Returns:
        A frame with a row for each client.

        - `records` and `tests` count its records for training and for tests.
        - For each variant, `NAME` is the mean over seeds.
        - `NAME_vs` is the mean difference to the baseline on equal seeds. The baseline is the first variant of
          `local_only`. If the study reports each value of a key separately (`report`), each value has its own baseline.
        - `NAME_vs_error` is the standard error of the difference over seeds (NaN if there is one seed).

        For each federated variant, `attrs["benefits"]` counts the clients that `gain`, those that `lose`, and those
        whose difference may be chance (`open`). `attrs["notes"]` says so in words.

    Raises:
        InputError: no run trains every client alone, or the clients' records differ between the runs.
    """
    results = several(folders)
    # These are the runs of all folders, by the name of their variant. `command` is the prefix of error messages.
    runs_by_variant = ungrouped(command="compare", results=results)
    finished = _finished_runs_by_variant(runs_by_variant)  # Only these are compared. The others get a note.
    first_local = _first_local_variant(finished)
    scores = _read_scores(finished, first_local, metric, results)

    baseline_of = _baselines(finished, default=first_local)  # `{variant: the variant with which it is compared}`
    columns, benefits = _compare_with_baselines(scores, baseline_of, finished)
    record_counts: dict[str, Any] = {"records": scores.clients["records"], "tests": scores.clients["tests"]}
    frame = pd.DataFrame(record_counts | columns, index=scores.clients.index)

    frame.attrs = {"metric": scores.metric, "alone": first_local, "baselines": baseline_of, "benefits": benefits}
    conclusions = [_conclusion(name, count, len(frame), baseline_of[name]) for name, count in benefits.items()]
    frame.attrs["notes"] = [*_caveats(runs_by_variant, scores.metric), *conclusions]
    return frame


def _finished_runs_by_variant(runs_by_variant: RunsByVariant) -> RunsByVariant:
    """Return the finished runs of each variant that has any."""
    finished = {name: [run for run in runs if run.status == "finished"] for name, runs in runs_by_variant.items()}
    return {name: runs for name, runs in finished.items() if runs}


class _Scores(NamedTuple):
    """The values of one metric that the clients have measured in all runs.

    Attributes:
        metric: the name of the metric.
        values: its values `[clients]` for each variant and seed.
        n_held_out: the number of test or validation records on which each client has measured it.
        clients: the table of one run. It has a row for each client, with its numbers of "records" and "tests".
    """

    metric: str
    values: dict[str, dict[int, Values]]
    n_held_out: NDArray[np.int64]
    clients: pd.DataFrame


def _read_scores(
    runs_by_variant: RunsByVariant, first_local: str, metric: str | None, results: Sequence[Result | StudyResult]
) -> _Scores:
    """Read a metric from each run's table of clients. If `metric` is None, a default for these `results` is read.

    The clients must have the same sizes in all runs as in the first run of the variant `first_local`.
    """
    tables_by_variant = {name: {run.seed: run.clients for run in runs} for name, runs in runs_by_variant.items()}
    first_run = runs_by_variant[first_local][0]
    first_table = tables_by_variant[first_local][first_run.seed]
    _refuse_other_client_sizes(first_table, tables_by_variant)
    metric_name = _client_metric(metric, first_table, results)
    values = {name: _values_by_seed(tables_by_seed, metric_name) for name, tables_by_seed in tables_by_variant.items()}
    return _Scores(metric_name, values, n_held_out=_sample_sizes(first_run, metric_name), clients=first_table)


def _compare_with_baselines(
    scores: _Scores, baseline_of: Mapping[str, str], runs_by_variant: RunsByVariant
) -> tuple[dict[str, Any], dict[str, dict[str, int]]]:
    """Compare each variant with its baseline, client by client.

    Args:
        scores: the clients' values of the metric.
        baseline_of: the name of each variant's baseline, in which the clients train alone.
        runs_by_variant: the finished runs.

    Returns:
        The columns `NAME`, `NAME_vs` and `NAME_vs_error` of `compare_clients`, and for each federated variant the
        counts of clients that gain or lose.
    """
    columns: dict[str, Any] = {}
    benefits = {}
    for name, values_by_seed in scores.values.items():
        columns[name] = np.mean(list(values_by_seed.values()), axis=0)
        if name == baseline_of[name]:
            continue
        differences = _differences_on_common_seeds(values_by_seed, scores.values[baseline_of[name]])
        if not differences:
            continue
        mean_difference, error = _mean_with_error(np.stack(differences))
        columns[f"{name}_vs"] = mean_difference
        columns[f"{name}_vs_error"] = error
        runs = runs_by_variant[name]
        is_federated = runs[0].facts.get("algorithm") not in (ALONE, CENTRAL)
        if is_federated:
            gain = mean_difference if is_maximised(runs, scores.metric) else -mean_difference
            benefits[name] = _count_benefits(scores.metric, gain, error, scores.n_held_out, n_seeds=len(differences))
    return columns, benefits


def _differences_on_common_seeds(variant: Mapping[int, Values], baseline: Mapping[int, Values]) -> list[Values]:
    """Return the clients' values minus those of the baseline, for each seed that both have."""
    return [variant[seed] - baseline[seed] for seed in variant if seed in baseline]


def _values_by_seed(tables_by_seed: Mapping[int, pd.DataFrame], metric: str) -> dict[int, Values]:
    """Return for each seed the metric of all clients."""
    return {seed: table[metric].to_numpy(float) for seed, table in tables_by_seed.items()}


def _baselines(runs_by_variant: RunsByVariant, default: str) -> dict[str, str]:
    """Return the baseline of each variant: the first variant of its panel in which the clients train alone.

    A study has one panel for each value of its `report` axis. A panel without such a variant gets `default`.
    """
    panel_of = {name: _panel_title(runs[0]) for name, runs in runs_by_variant.items()}
    baseline_by_panel = {}
    for name, runs in runs_by_variant.items():
        if runs[0].facts.get("algorithm") == ALONE:
            baseline_by_panel.setdefault(panel_of[name], name)
    return {name: baseline_by_panel.get(panel, default) for name, panel in panel_of.items()}


def _panel_title(run: Result) -> str | None:
    """Return the run's value on the study's `report` axis, such as `n = 8`, or None if there is no such axis."""
    return run.facts.get("reported_as", {}).get("value")


def _sample_sizes(run: Result, metric: str) -> NDArray[np.int64]:
    """Return the number of records on which each client has measured a metric: its validation or its test records."""
    # Client i has the stored validation records from `ends[i]` to `ends[i + 1]`.
    ends = held_out_arrays(run.folder).get(f"{HELD_OUT_PREFIX}validation ends")
    name_parts = score_in(metric)
    if name_parts and name_parts["records"] == "validation" and ends is not None:
        return np.diff(ends)
    return run.clients["tests"].to_numpy()


def _caveats(runs_by_variant: RunsByVariant, metric: str) -> list[str]:
    """Return notes on runs that are left out, and on limits of the comparison."""
    notes = []
    for name, runs in runs_by_variant.items():
        if unfinished := [run for run in runs if run.status != "finished"]:
            notes.append(
                f"{name}: runs that did not finish are left out ({outcome_summary(unfinished)} of {len(runs)})"
            )
    finished = [run for runs in runs_by_variant.values() for run in runs if run.status == "finished"]
    if _differ_in_held_out_records(finished):
        notes.append(
            "the held-out records of a client differ between the runs, so a row may mix different clients. Set"
            " problem.partition.seed, so that a client has the same records in all runs"
        )
    # A client's difference from its baseline may be due to chance, which has two sources: the seeds, and the choice of
    # the held-out records. fedsim can only estimate the second one for accuracies.
    chance_covers_only_seeds = not metric.endswith("accuracy")
    if chance_covers_only_seeds:
        notes.append(f"for {metric}, chance only covers the seeds, and not the choice of the held-out records")
    return notes


def _differ_in_held_out_records(runs: Sequence[Result]) -> bool:
    """Return whether the runs have held out different records. Runs that stored none are ignored."""
    distinct_splits = set()
    for run in runs:
        if arrays := held_out_arrays(run.folder):
            distinct_splits.add(tuple(array.tobytes() for array in arrays.values()))
    return len(distinct_splits) > 1


def _mean_with_error(differences: Values) -> tuple[Values, Values]:
    """Return the mean of `differences [seeds, clients]` over the seeds, and its standard error (NaN for one seed)."""
    mean = differences.mean(axis=0)
    error = np.full(len(mean), np.nan)
    if len(differences) > 1:
        error = differences.std(axis=0, ddof=1) / math.sqrt(len(differences))
    return mean, error


def _client_metric(metric: str | None, clients: pd.DataFrame, results: Sequence[Any]) -> str:
    """Return the column of `clients` to compare.

    This is `metric` if it is given. The default is the study's metric, else an accuracy, else the first metric.
    """
    record_count_columns = ("records", "tests")
    recorded = [name for name in clients.columns if name not in record_count_columns]
    study_question = stated_question(results)
    if metric is None:
        if study_question and study_question.metric in recorded:
            return study_question.metric
        return next((name for name in recorded if name.endswith("accuracy")), recorded[0])
    if metric not in recorded:
        raise InputError(
            f"compare --clients: {metric!r} was not recorded for each client. Choose {' or '.join(recorded)}"
        )
    return metric


def _first_local_variant(runs_by_variant: RunsByVariant) -> str:
    """Return the first variant in which every client trains alone."""
    alone = next((name for name, runs in runs_by_variant.items() if runs[0].facts.get("algorithm") == ALONE), None)
    if alone is None:
        raise InputError(
            "compare --clients: no finished run trains every client alone. Add a variant with algorithm.kind:"
            f" {ALONE}, and the other keys of your federated method"
        )
    return alone


def _count_benefits(
    metric: str, difference: Values, error: Values, n_held_out: NDArray[np.int64], n_seeds: int
) -> dict[str, int]:
    """Count the clients that gain, that lose, and whose difference may be chance ("open").

    `difference` has each client's mean gain over its baseline, and `error` has the standard error of this mean. The
    result also has the number of "seeds".
    """
    margin = _margin_of_chance(metric, difference, error, n_held_out, n_seeds)
    is_certain = np.abs(difference) > np.maximum(margin, MIN_MARGIN)  # False for an unknown margin (NaN)
    is_better = difference > 0
    gain = int((is_certain & is_better).sum())
    lose = int((is_certain & ~is_better).sum())
    return {"gain": gain, "lose": lose, "open": len(difference) - gain - lose, "seeds": n_seeds}


def _margin_of_chance(
    metric: str, difference: Values, error: Values, n_held_out: NDArray[np.int64], n_seeds: int
) -> Values:
    """Return for each client the size up to which its difference from the baseline may be chance, or NaN if unknown.

    `difference` is a mean over `n_seeds` seeds, and `error` is the standard error of this mean. For an accuracy, the
    margin also accounts for the client being scored on a sample of only `n_held_out` records.
    """
    from scipy.special import stdtrit as t_quantile

    # The error is estimated from a few seeds, so it needs Student's factor. One seed leaves the margin unknown (NaN).
    margin_of_seeds = t_quantile(n_seeds - 1, 1 - SIGNIFICANCE_LEVEL / 2) * error
    if not metric.endswith("accuracy"):
        return margin_of_seeds

    # On m records, two accuracies differ by d / m if one model gets d more records right. This estimate assumes that
    # the models agree on all other records, and treats d as a Poisson count, whose standard error is sqrt(d). The
    # difference then has the standard error `sqrt(d) / m = sqrt(|difference| / m)`.
    error_of_records = np.sqrt(np.abs(difference) / np.maximum(n_held_out, 1))
    margin_of_records = N_STANDARD_ERRORS * error_of_records
    # With one seed, an accuracy still has the margin of its records, so the unknown part counts as 0.
    return np.hypot(np.nan_to_num(margin_of_seeds), margin_of_records)


def _refuse_other_client_sizes(
    first_table: pd.DataFrame, tables_by_variant: Mapping[str, Mapping[int, pd.DataFrame]]
) -> None:
    """Raise an error if a client's number of training records differs between the runs.

    Different partitions with equal sizes pass this check. `_caveats` warns if their held-out records differ.
    """
    expected_sizes = first_table["records"]  # This column has the number of records of each client.
    for name, tables_by_seed in tables_by_variant.items():
        for seed, table in tables_by_seed.items():
            if not np.array_equal(table["records"], expected_sizes):
                raise InputError(
                    f"compare --clients: in {name} with seed {seed}, the clients have other records than in the first"
                    " run. Set problem.partition.seed, so that a client has the same records in all runs"
                )


def _conclusion(name: str, counts: Mapping[str, int], n_clients: int, baseline_name: str) -> str:
    """Say how many clients do better and worse in a variant than in its baseline, where they train alone."""
    n_seeds = counts["seeds"]
    n_undecided = counts["open"]
    seeds = f"{n_seeds} seeds" if n_seeds > 1 else "a single seed"
    return (
        f"{name}: {counts['gain']} of {n_clients} clients benefit, compared with {baseline_name};"
        f" {counts['lose']} do worse; for {n_undecided}, the difference may be due to chance ({seeds})"
    )


def written(frame: pd.DataFrame, format: str = "markdown") -> str:
    """Return the table of `compare_clients` as Markdown, LaTeX or CSV."""
    if format == "csv":
        return tables.written(frame, "csv").rstrip()
    variants = list(frame.attrs["baselines"])
    head = _headings(frame)
    rows = [_cells(client, row, variants) for client, row in frame.head(MAX_PRINTED_CLIENTS).iterrows()]
    notes: Sequence[str] = frame.attrs["notes"]
    if len(frame) > MAX_PRINTED_CLIENTS:
        notes = [f"the first {MAX_PRINTED_CLIENTS} of {len(frame)} clients; --format csv has all", *notes]
    if format == "latex":
        comments = [f"% {tables.one_line(note)}" for note in notes]
        return "\n".join([*tabular(Section("", head, rows)), *comments])
    title = f"**{frame.attrs['metric']} of each client on its own held-out records**"
    return "\n".join([title, "", *lines_of(head, rows), "", *notes])


def _headings(frame: pd.DataFrame) -> list[str]:
    """Return the headings of the table of clients. A variant is followed by its difference from its baseline."""
    headings = ["client", "records", "tests"]  # The last two count the records for training and for tests.
    baseline_by_variant = frame.attrs["baselines"]
    for variant, baseline in baseline_by_variant.items():
        headings.append(variant)
        has_difference_column = f"{variant}_vs" in frame.columns
        if has_difference_column:
            headings.append(f"{variant} - {baseline}")
    return headings


def _cells(client: Any, row: pd.Series, variants: Sequence[str]) -> list[str]:
    """Return the row of a client as text. A difference from training alone has its standard error, if it is known."""
    cells = [str(client), f"{row['records']:.0f}", f"{row['tests']:.0f}"]
    # Three decimals would hide the digits of small values, and their differences.
    has_small_value = any(0 < abs(float(row[name])) < 0.1 for name in variants)  # type: ignore[arg-type]
    digits = ".3g" if has_small_value else ".3f"
    for name in variants:
        cells.append(f"{row[name]:{digits}}")
        if f"{name}_vs" in row.index:
            error = float(row[f"{name}_vs_error"])  # type: ignore[arg-type]
            difference = format(row[f"{name}_vs"], f"+{digits}")
            cells.append(difference if math.isnan(error) else f"{difference} ± {error:{digits}}")
    return cells
