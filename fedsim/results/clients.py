"""Compares each client's results if it trains alone, in the federation, and on pooled data."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.columns import score_in
from fedsim.errors import InputError
from fedsim.results.client_metrics import HELD_OUT_PREFIX, held_out_arrays
from fedsim.results.compare import are_identical
from fedsim.results.comparison import tables
from fedsim.results.comparison.choices import stated_question
from fedsim.results.comparison.curves import ALONE, CENTRAL, is_maximised, outcome_summary
from fedsim.results.comparison.grouping import RunsByVariant, ungrouped
from fedsim.results.comparison.latex import tabular, title_line
from fedsim.results.comparison.question import SIGNIFICANCE_LEVEL
from fedsim.results.comparison.tables import Section, lines_of
from fedsim.results.result import Folder, Result, several

Values = NDArray[np.float64]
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
    all_runs = ungrouped("compare", results)
    finished = {name: [run for run in runs if run.status == "finished"] for name, runs in all_runs.items()}
    finished = {name: runs for name, runs in finished.items() if runs}
    local_variants = [name for name, runs in finished.items() if runs[0].facts.get("algorithm") == ALONE]
    if not local_variants:
        raise InputError(
            "compare --clients: no finished run trains every client alone. Add a variant with algorithm.kind:"
            f" {ALONE}, and the other keys of your federated method"
        )

    # Read the clients' values `[clients]` for each variant and seed.
    client_tables = {name: {run.seed: run.clients for run in runs} for name, runs in finished.items()}
    first_run = finished[local_variants[0]][0]
    clients = client_tables[local_variants[0]][first_run.seed]
    _refuse_other_client_sizes(clients, client_tables)
    metric = _client_metric(metric, clients, results)
    values = {
        name: {seed: table[metric].to_numpy(float) for seed, table in table_by_seed.items()}
        for name, table_by_seed in client_tables.items()
    }
    n_held_out = _sample_sizes(first_run, metric)

    # A variant's baseline is the first local variant of its panel, such as `n = 8`, or else the first of all.
    panel_of = {name: runs[0].facts.get("reported_as", {}).get("value") for name, runs in finished.items()}
    baseline_of = {
        name: next((local for local in local_variants if panel_of[local] == panel), local_variants[0])
        for name, panel in panel_of.items()
    }

    columns: dict[str, Any] = {"records": clients["records"], "tests": clients["tests"]}
    benefits = {}
    notes = _caveats(all_runs, metric)
    for name, by_seed in values.items():
        columns[name] = np.mean(list(by_seed.values()), axis=0)
        baseline = values[baseline_of[name]]
        common_seeds = [seed for seed in by_seed if seed in baseline]
        if name == baseline_of[name] or not common_seeds:
            continue
        differences = np.stack([by_seed[seed] - baseline[seed] for seed in common_seeds])
        # Seeds that repeat the same runs are no further evidence.
        are_repeated = are_identical(finished[name]) and are_identical(finished[baseline_of[name]])
        n_seeds = 1 if are_repeated else len(common_seeds)
        mean = differences.mean(axis=0)
        error = differences.std(axis=0, ddof=1) / math.sqrt(n_seeds) if n_seeds > 1 else np.full(len(mean), np.nan)
        columns[f"{name}_vs"] = mean
        columns[f"{name}_vs_error"] = error
        if finished[name][0].facts.get("algorithm") in (ALONE, CENTRAL):
            continue

        # Count the clients of a federated variant that gain or lose by more than chance. An unknown margin is NaN.
        gain = mean if is_maximised(finished[name], metric) else -mean
        margin = np.maximum(_margin_of_chance(metric, gain, error, n_held_out, n_seeds), MIN_MARGIN)
        n_gain = int((gain > margin).sum())
        n_lose = int((gain < -margin).sum())
        n_open = len(gain) - n_gain - n_lose
        benefits[name] = {"gain": n_gain, "lose": n_lose, "open": n_open, "seeds": n_seeds}
        seeds = f"{n_seeds} seeds" if n_seeds > 1 else "a single seed"
        if n_seeds < len(common_seeds):
            seeds = f"{len(common_seeds)} identical seeds"
        if np.isnan(margin).all():
            notes.append(
                f"{name}: {(gain > MIN_MARGIN).sum()} of {len(clients)} clients do better than {baseline_of[name]},"
                f" and {(gain < -MIN_MARGIN).sum()} worse; {seeds} cannot show whether this is chance"
            )
            continue
        notes.append(
            f"{name}: {n_gain} of {len(clients)} clients benefit, compared with {baseline_of[name]};"
            f" {n_lose} do worse; for {n_open}, the difference may be due to chance ({seeds})"
        )

    frame = pd.DataFrame(columns, index=clients.index)
    frame.attrs = {
        "metric": metric,
        "alone": local_variants[0],
        "baselines": baseline_of,
        "benefits": benefits,
        "notes": notes,
    }
    return frame


def written(frame: pd.DataFrame, format: str = "markdown") -> str:
    """Return the table of `compare_clients` as Markdown, LaTeX or CSV."""
    if format == "csv":
        return tables.written(frame, "csv").rstrip()

    baseline_of = frame.attrs["baselines"]
    head = ["client", "records", "tests"]
    for variant, baseline in baseline_of.items():
        head.append(variant)
        if f"{variant}_vs" in frame.columns:
            head.append(f"{variant} - {baseline}")
    rows = [_cells(client, row, list(baseline_of)) for client, row in frame.head(MAX_PRINTED_CLIENTS).iterrows()]
    notes: Sequence[str] = frame.attrs["notes"]
    if len(frame) > MAX_PRINTED_CLIENTS:
        notes = [f"the first {MAX_PRINTED_CLIENTS} of {len(frame)} clients; --format csv has all", *notes]

    title = f"{frame.attrs['metric']} of each client on its own held-out records"
    if format == "latex":
        comments = [f"% {tables.one_line(note)}" for note in notes]
        return "\n".join([title_line(title), *tabular(Section("", head, rows)), *comments])
    return "\n".join(
        [tables.as_markdown(title, "**"), "", *lines_of(head, rows), "", *map(tables.note_as_markdown, notes)]
    )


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


def _sample_sizes(run: Result, metric: str) -> NDArray[np.int64]:
    """Return the number of records on which each client has measured a metric: its validation or its test records."""
    # Client i has the stored validation records from `ends[i]` to `ends[i + 1]`.
    ends = held_out_arrays(run.complete_folder).get(f"{HELD_OUT_PREFIX}validation ends")
    name_parts = score_in(metric)
    if name_parts and name_parts["records"] == "validation" and ends is not None:
        return np.diff(ends)
    return run.clients["tests"].to_numpy()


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


def _caveats(runs_by_variant: RunsByVariant, metric: str) -> list[str]:
    """Return notes on runs that are left out, and on limits of the comparison."""
    notes = []
    held_out_splits = set()
    for name, runs in runs_by_variant.items():
        if unfinished := [run for run in runs if run.status != "finished"]:
            notes.append(
                f"{name}: runs that did not finish are left out ({outcome_summary(unfinished)} of {len(runs)})"
            )
        for run in runs:
            if run.status == "finished" and (arrays := held_out_arrays(run.complete_folder)):
                held_out_splits.add(tuple(array.tobytes() for array in arrays.values()))
    if len(held_out_splits) > 1:
        notes.append(
            "the held-out records of a client differ between the runs, so a row may mix different clients. Set"
            " problem.partition.seed, so that a client has the same records in all runs"
        )
    # Chance has two sources: the seeds, and the choice of the held-out records. fedsim can only estimate the second one
    # for accuracies.
    if not metric.endswith("accuracy"):
        notes.append(f"for {metric}, chance only covers the seeds, and not the choice of the held-out records")
    return notes
