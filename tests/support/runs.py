"""Builders of runs: before the start, after some rounds, and after an interruption."""

import pytest

import fedsim
from fedsim.engine.rounds.run import Rounds
from fedsim.runtime.build import prepare
from fedsim.scenario.load import load_study


def prepared_run(scenario, shared=None, **options):
    """Return the objects of a scenario's first run. `options` are those of `load_study`."""
    return prepare(load_study(scenario, **options).runs[0], shared)


def started_runner(*arguments, until=None, **options):
    """Return `Rounds` with these arguments after its start, and after the rounds up to `until`."""
    runner = Rounds(*arguments, **options)
    runner.start()
    if until is not None:
        runner.advance(until)
    return runner


def interrupted_run(scenario=None, *, at, **options):
    """Call `fedsim.run`, and press Ctrl-C at the observation of the round or time `at`."""

    def interrupt(name, now, horizon, row):
        if now == at:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fedsim.run(scenario, progress=interrupt, **options)


def final_result(call, *arguments, **options):
    """Return the result of `fedsim.run` or `fedsim.resume`, also if a run has diverged."""
    try:
        return call(*arguments, **options)
    except fedsim.Diverged as error:
        return error.result
