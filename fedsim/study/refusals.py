"""Completes the error of a refused scenario with all further keys that it lacks, and with values that suit it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from fedsim.algorithms.spaces import step_key
from fedsim.data.readers.categories import DROP
from fedsim.errors import InputError, printable
from fedsim.parallel.collectives import connected
from fedsim.results.advice import Finding, overrides_of
from fedsim.runtime.advice.advisor import findings_for
from fedsim.runtime.advice.private import RANGES
from fedsim.runtime.advice.tables import NO_INPUTS, table_of
from fedsim.runtime.build import prepare
from fedsim.scenario.learning_rate import LR
from fedsim.scenario.overrides import parse_overrides
from fedsim.study.loading import Source, study_of

CONSTANT = "problem.data.constant"


@contextmanager
def advising(
    scenario: Source, sections: Mapping[str, Any], overrides: Sequence[str] | Mapping[str, Any], short: bool
) -> Iterator[None]:
    """Give an `InputError` with a remedy its `advice`, if the scenario with these arguments can be built with it."""
    try:
        yield
    except InputError as error:
        # Any further error, even one of the user's code, must not hide the first one.
        with suppress(Exception):
            if error.remedy and (findings := _findings(error, scenario, sections, parse_overrides(overrides), short)):
                error.advice = overrides_of(findings)
                error.args = ("\n  ".join([str(error), *(printable(str(finding)) for finding in findings)]),)
        raise


def _findings(
    error: InputError, scenario: Source, sections: Mapping[str, Any], overrides: Mapping[str, Any], short: bool
) -> list[Finding]:
    """Apply the remedies of one error after another, and then replace their values by those that suit the run."""
    provisional: dict[str, Any] = {}
    cache: dict[str, Any] = {}
    while True:
        new = {key: value for key, value in error.remedy.items() if key not in provisional}
        if error.remedy.keys() & {DROP, CONSTANT}:
            run = study_of(scenario, sections, {**overrides, **provisional}, short).runs[0]
            if CONSTANT in new and run.privacy:
                new[CONSTANT] = "keep"  # To drop a column would reveal that it is constant.
            dropped = getattr(run.components["problem"].data, "drop", ())
            if columns := [name for name in error.remedy.get(DROP, ()) if name not in dropped]:
                new[DROP] = [*dropped, *columns]
        # In a job, an error in the data may be that of one rank, which must not build a problem alone.
        if not new or (connected().size > 1 and any(key.startswith("problem.data.") for key in new)):
            return []
        provisional |= new
        try:
            study = study_of(scenario, sections, {**overrides, **provisional}, short)
            prepared = prepare(study.runs[0], cache)
            break
        except InputError as further:
            error = further

    findings = findings_for(prepared, missing=provisional)
    if DROP in provisional and DROP not in overrides_of(findings):
        findings.insert(0, Finding(NO_INPUTS, {DROP: provisional[DROP]}))
    advised = overrides_of(findings)
    if f"sweep.{LR}" in advised:
        del provisional[LR]
    table = table_of(prepared)
    lacks_labels = table is not None and "missing: mean" in table.data.removed
    if RANGES in advised:  # The ranges allow constant columns.
        provisional.pop(CONSTANT, None)
    # They also fill missing cells other than labels. A run on secret records must not remove those.
    if prepared.scenario.has_secret_records or (RANGES in advised and not lacks_labels):
        provisional.pop("problem.data.missing", None)
    if remaining := {key: value for key, value in provisional.items() if key not in advised}:
        findings.insert(0, Finding("the run cannot start without further keys", remaining))
    # The error has named the method's own key. Only `lr` can also create a section such as `optimiser`.
    if LR in provisional and "." not in (step := step_key(type(prepared.algorithm)) or "lr"):
        findings = [
            Finding(cause, {f"algorithm.{step}" if key == LR else key: value for key, value in values.items()})
            for cause, values in findings
        ]
    # Overrides apply to all variants, whose methods need different values.
    has_one_method = not study.is_sweep and len({run.variant for run in study.runs}) == 1
    return findings if has_one_method or all(key.startswith("problem.") for key in overrides_of(findings)) else []
