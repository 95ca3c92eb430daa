"""A study says which exception its runs have raised, and spends no trials on what cannot succeed."""

import json
import time
from dataclasses import dataclass

import pytest
import yaml
from support.launching import cli, launch

import fedsim
from fedsim.cli import progress
from fedsim.errors import Diverged, RunError
from fedsim.results.comparison.tables import latex
from fedsim.scenario.load import load_study
from fedsim.study.execution.driver import end_study
from fedsim.study.plan import fitted_to_problem

METHODS = """
from dataclasses import dataclass
import fedsim

@dataclass
class State:
    x: fedsim.Rows

@dataclass(frozen=True)
class Faulty(fedsim.SyncAlgorithm):
    eta: fedsim.StepSize
    above: float = 0.0

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        if k == 3 and self.eta > self.above:
            raise KeyError(self.eta)
        return State(await fedsim.Mix(s.x) - self.eta * f.gradient(s.x))
"""
LINE = METHODS.splitlines().index("            raise KeyError(self.eta)") + 1
STUDY = {
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "dim": 2},
    "algorithm": {"kind": "m.py:Faulty"},
    "baselines": ["dgd"],
    "select": {"metric": "distance", "trials": 9},
    "schedule": {"horizon": 5},
    "seeds": 5,
}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    (tmp_path / "m.py").write_text(METHODS)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def trials_of(study, variant):
    return [run for run in study.tuning.runs if run.facts.get("of") == variant]


@pytest.mark.long
def test_a_variant_that_always_raises_ends_early_with_its_error(folder):
    """It has seven trials and one reported run, the rival is tuned as usual, and nothing is called divergence."""
    (folder / "s.yaml").write_text(yaml.safe_dump(STUDY))
    done = cli("run", "s.yaml", "--folder", "out", "--no-plot", cwd=folder)
    study = fedsim.load(folder / "out")
    assert done.returncode == 1
    first_error, last_error = " ".join(done.stderr.split()).split("fedsim: the runs of Faulty have no result")
    assert all(f"m.py, line {LINE})" in text and "KeyError" in text for text in (first_error, last_error))
    assert len(trials_of(study, "Faulty")) == 7
    assert [run.variant for run in study.runs] == ["Faulty", *["dgd"] * 5]
    assert "Faulty failed." in done.stdout
    assert "untuned: eta=" in done.stdout
    assert "Medians and quartiles of 5 seeds." in done.stdout
    table = latex(fedsim.compare(study))
    assert "err." in table
    assert "div" not in table
    assert " of 5 seeds." in table
    assert "confirm up to 5 trials of each on" in " ".join(done.stderr.split())


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--no-plot"], ["--json"]])
def test_a_plain_study_answers_for_the_other_variants_before_its_traceback(folder, options):
    """The user learns that their results exist, and where. The JSON summary is printed once."""
    variants = {"mine": {"algorithm.eta": 0.1}, "rival": {"algorithm": {"kind": "dgd", "eta": 0.1}}}
    study = {key: STUDY[key] for key in ("topology", "problem", "algorithm", "schedule")} | {"variants": variants}
    (folder / "s.yaml").write_text(yaml.safe_dump(study))
    done = cli("run", "s.yaml", "--folder", "out", *options, cwd=folder)
    assert done.returncode == 1
    assert f'm.py", line {LINE}' in done.stderr
    if "--json" in options:
        assert "answer" in json.loads(done.stdout)
    else:
        assert "mine failed." in done.stdout
        assert "saved    out" in done.stdout


@pytest.mark.long
def test_an_exception_of_large_steps_is_printed_once_and_ends_nothing(folder):
    """The search finds a step that works, and the command succeeds."""
    (folder / "s.yaml").write_text(yaml.safe_dump(STUDY | {"baselines": [], "seeds": 2}))
    done = cli("run", "s.yaml", "algorithm.above=0.01", "--folder", "out", "--no-plot", cwd=folder)
    study = fedsim.load(folder / "out")
    assert done.returncode == 0
    assert done.stderr.count("KeyError") == 1
    assert sum(run.ending.has_raised for run in study.tuning.runs) > 2
    assert [run.status for run in study.runs] == ["finished"] * 2


@pytest.mark.long
@pytest.mark.parametrize(("low", "above"), [(0, [0.0, 1.0]), (0.05, {"around": 0.04}), (0, [1e-4])])
def test_a_search_only_gives_up_after_other_values_and_tiny_steps(folder, low, above):
    """A later choice, another value of a second number, or a thousandth of the first step avoids the exception."""
    sections = {key: STUDY[key] for key in ("topology", "problem", "schedule")}
    study = fedsim.run(
        sections,
        algorithm={"kind": "m.py:Faulty"},
        sweep={"algorithm.eta": {"around": 0.1, "low": low}, "algorithm.above": above},
        select={"metric": "distance", "trials": 30},
    )
    assert study.runs[0].status == "finished"


@pytest.mark.long
@pytest.mark.parametrize(("kind", "ranks"), [("mpi", "01"), ("mpi", "1"), ("torch", "0")])
def test_a_job_continues_after_a_trial_that_raises(folder, kind, ranks):
    """Whichever rank raises, the trial is a failure, which only a single process tries again."""
    rank = 'os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ.get("PMI_RANK") or os.environ.get("RANK", "")'
    (folder / "m.py").write_text("import os" + METHODS.replace("if k == 3", f"if ({rank}) in {ranks!r} and k == 3"))
    study = {key: STUDY[key] for key in ("topology", "problem", "schedule")}
    study |= {"algorithm": {"kind": "m.py:Faulty", "above": 0.2}, "select": {"metric": "distance", "trials": 3}}
    (folder / "s.yaml").write_text(yaml.safe_dump(study | {"sweep": {"algorithm.eta": {"around": 0.1}}}))
    assert launch(kind, 2, "run", "s.yaml", "--folder", "out", "--no-plot", cwd=folder).returncode
    resumed = launch(kind, 2, "resume", "out", "--no-plot", cwd=folder)
    assert resumed.returncode == 0, resumed.stderr
    assert "One process would try it again" in " ".join(resumed.stderr.split())
    (failed,) = [run for run in fedsim.load("out").tuning.runs if run.ending.has_raised]
    assert failed.facts["error"].startswith("KeyError: 0.4 (")
    assert failed.facts["exception"].endswith(f"m.py, line {LINE}")


@pytest.mark.long
def test_a_search_over_a_range_ends_early_too(folder):
    """One generation suffices, and the error names the place."""
    sweep = {"algorithm.eta": {"log_uniform": [1e-4, 1]}}
    study = {key: value for key, value in STUDY.items() if key != "baselines"} | {"sweep": sweep}
    with pytest.raises(RunError, match=f"KeyError.*m.py, line {LINE}"):
        fedsim.run(study, overrides={"select.trials": 40, "select.generation": 6, "select.seeds": 1}, folder="out")
    assert len(fedsim.load("out/tuning").runs) == 6


def test_an_exception_in_another_process_is_no_divergence(folder):
    """A plain study only finds such a failure in the folders of its runs."""
    study = {key: STUDY[key] for key in ("topology", "problem", "schedule")} | {"seeds": 2}
    with pytest.raises(KeyError):
        fedsim.run(study, algorithm={"kind": "m.py:Faulty", "eta": 0.1}, folder="out")
    with pytest.raises(RunError, match=f"m.py, line {LINE}") as caught:
        end_study(folder / "out", errors=())
    assert not isinstance(caught.value, Diverged)
    assert len(caught.value.result.runs) == 2


@dataclass
class State:
    x: fedsim.Rows


@dataclass(frozen=True)
class Choosy(fedsim.SyncAlgorithm):
    """Refuses some steps before its first round."""

    eta: fedsim.StepSize

    def resolve(self, setting):
        if 0.2 < self.eta < 0.59:
            raise fedsim.InputError("algorithm.eta: it is not allowed")
        return self

    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        return State(await fedsim.Mix(s.x) - self.eta * f.gradient(s.x))


@pytest.mark.slow
@pytest.mark.parametrize("axis", [{"around": 0.12}, {"log_uniform": [0.02, 0.6]}])
def test_a_refused_trial_does_not_use_up_the_budget(folder, axis):
    """Both searches simulate `select.trials` cells, in addition to the refused ones."""
    sections = {key: STUDY[key] for key in ("topology", "problem", "schedule")}
    select = {"metric": "distance", "trials": 6, "seeds": [7]}
    study = fedsim.run(sections, algorithm=Choosy(0.1), sweep={"algorithm.eta": axis}, select=select, folder="out")
    outcomes = [run.outcome for run in study.tuning.runs if run.seed == 7]
    assert "refused" in outcomes
    assert len(outcomes) - outcomes.count("refused") == 6


@pytest.mark.parametrize(("n", "choices"), [(4, (True,)), (3, (True, False))])
def test_a_search_has_no_choice_that_its_method_always_refuses(n, choices):
    """NIDS needs lazy weights on a ring of four nodes, whose matrix has the eigenvalue -1/3, but not on a triangle."""
    sections = STUDY | {"topology": {"kind": "ring", "n": n}, "algorithm": {"kind": "nids"}}
    assert fitted_to_problem(load_study(sections)).axes["nids"]["algorithm.lazy"] == choices


def test_redirected_output_gets_lines_of_progress_while_a_run_lasts(monkeypatch, capfd):
    """They need no further call of the hook, and end with the command."""
    monkeypatch.setattr(progress, "LOG_SECONDS", 0.01)
    lines = []
    with progress.run_progress_display(wanted=True) as hook:
        hook("cells", 3, 12, {"failed": 1})
        while sum(line.startswith("progress 3 of 12 runs ended, 1 failed") for line in lines) < 2:
            time.sleep(0.01)
            lines += capfd.readouterr().err.splitlines()
    assert hook.has_ended.is_set()
