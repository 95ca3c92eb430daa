"""Black boxes as people have them: code that trains, programs under launchers, named ranges, and small budgets."""

import json
import os
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from support.launching import cli, launch, needs_mpi
from support.runs import interrupted_run

import fedsim
from fedsim.algorithms.estimators import FiniteDifferences
from fedsim.algorithms.fzoos import FZooS
from fedsim.algorithms.zo_gossip import FZooSGossip
from fedsim.errors import InputError, RunError
from fedsim.problems.black_boxes.base import BlackBox
from fedsim.problems.build import build
from fedsim.results.query_log import read_queries
from fedsim.results.saved_scenarios import load_again
from fedsim.scenario.load import load_study
from fedsim.surrogate.history import History
from fedsim.system.processes import environment_without_job

CODE = """
import json, os
import numpy as np

HERE = os.path.dirname(__file__)


def error(x, node):
    return float((x[0] - 7) ** 2 / 50 + (np.log10(x[1]) + 3 - 0.2 * node) ** 2 / 10)


def bowl(x, node):
    return float(((x - [8, 3]) ** 2).sum())


def stairs(x, node):
    return bowl(np.rint(x), node)


def one_slope(x, node):
    return float(x.sum()) if node == 2 else 1.0


def logged(x, node):
    with open(f"{HERE}/calls", "a") as file:
        print(json.dumps(x.tolist()), file=file)
    return float(np.cos(np.arcsinh(x) + node).sum())


def order(points, node):
    return np.argsort([error(x, node) for x in points])


def even(x):
    x[0] -= x[0] % 2
    return x


def halved(x):
    return x * [0, 1] + [2.5, 0]


def rank_of_process(x, node):
    return float(os.environ.get("RANK", -1))
"""
TRAINING = """
import torch


def slope(x, node):
    weight = torch.tensor(x, requires_grad=True)
    (weight**3).sum().backward()
    return (weight.grad * weight).sum()


def rank(points, node):
    return torch.stack([slope(x, node) for x in points]).argsort()


def project(x):
    weight = torch.tensor(x, requires_grad=True)
    (weight**2 / 2).sum().backward()
    return (weight.grad + 0 * weight).clamp(max=0.25)
"""
PROGRAM = """#!/bin/sh
read depth; read alpha
case $depth in *.*) exit 1;; esac
[ -z "$RANK$WORLD_SIZE$MASTER_PORT$OMPI_COMM_WORLD_RANK$PMIX_RANK" ] || exit 2
awk "BEGIN { print ($depth - 7 - $1) ^ 2 / 50 + (log($alpha) + 7) ^ 2 / 50 }"
"""
NAMED = {
    "kind": "function",
    "function": "mine.py:error",
    "names": ["depth", "alpha"],
    "lower": [1, 1e-6],
    "upper": [20, 100],
    "integer": ["depth"],
    "log": ["alpha"],
}
WHOLE = {"kind": "function", "function": "mine.py:bowl", "lower": [1, 2], "upper": [11, 10], "integer": [0, 1]}
FEW = {"kind": "fzoos", "preset": "few_queries"}
ADAM = {"kind": "adam", "step": 0.3}
SMALL = {"local_steps": 2, "optimiser": ADAM, "estimator": {"kind": "gaussian", "directions": 2, "smoothing": 0.2}}
METHODS = [
    {**FEW, "optimiser": ADAM, "clip": False},
    {**FEW, "kind": "fzoos_gossip", "optimiser": ADAM},
    *({"kind": kind, **SMALL} for kind in ("fedzo", "fedzo_gossip", "fedprox_zo", "scaffold_zo")),
    {"kind": "fd_sgd", "step": 0.3, "estimator": {"kind": "coordinate"}},
    {"kind": "decomfl", "eta": 0.3, "mu": 0.05, "local_steps": 2, "directions": 2},
    {"kind": "zo_rank_sgd", "eta": 0.3, "mu": 0.05, "m": 4, "k": 2},
    {"kind": "cbo", "alpha": 5, "dt": 0.5, "sigma": 2},
]
each_method = pytest.mark.parametrize("algorithm", METHODS, ids=lambda section: section["kind"])
needs_shell = pytest.mark.skipif(sys.platform == "win32", reason="the program is a shell script")


@pytest.fixture(autouse=True)
def user_code(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(CODE)
    (tmp_path / "training.py").write_text(TRAINING)
    (tmp_path / "program.sh").write_text(PROGRAM)
    (tmp_path / "program.sh").chmod(0o755)
    monkeypatch.chdir(tmp_path)


def scenario(problem=NAMED, algorithm=FEW, rounds=3, **sections):
    kind = "ring" if algorithm["kind"].endswith("gossip") else "server"
    return {
        "name": "tuning",
        "topology": {"kind": kind, "n": 3},
        "problem": problem,
        "algorithm": algorithm,
        "schedule": {"horizon": rounds},
        "record": {"metrics": ["loss", "x.*"]},
        **sections,
    }


def built(section):
    return build(section, 3, 0, Path.cwd())


def notes_with(text, run):
    return [note for note in run.facts["notes"] if text in note]


# The user's code behaves as it does alone


class Training(BlackBox):
    def evaluate(self, points, node):
        points.requires_grad_()
        (slopes,) = torch.autograd.grad((points**3).sum(), points)
        return (slopes * points).sum(dim=1)


@pytest.mark.parametrize("form", ["function", "class", "projection"])
def test_code_that_differentiates_has_its_own_values(form):
    """Queries, metrics and projections may call `backward`, and their results are detached."""
    section = {"kind": "function", "function": "training.py:slope", "dim": 2}
    if form == "projection":
        section["constraints"] = {"kind": "projection", "function": "training.py:project"}
    x = torch.tensor([[0.2, 0.6]], dtype=torch.float64)
    expected = 3 * 0.2**3 + 3 * (0.25 if form == "projection" else 0.6) ** 3
    nodes = np.arange(3)
    problem = Training(3, 2) if form == "class" else built(section)
    results = [problem.loss(x, nodes), problem.values(x.expand(3, 1, 2), nodes)]
    results.append(problem.loss(x.clone().requires_grad_(), nodes))
    for values in results:
        assert values.numpy() == pytest.approx(expected)


def test_a_ranking_may_differentiate():
    """A ranking that calls `backward` orders its points."""
    problem = built({"kind": "ranking", "function": "training.py:rank", "dim": 1})
    assert problem.values(torch.tensor([[[0.9], [0.1], [0.5]]]), np.arange(1)).tolist() == [[2, 0, 1]]


SETTINGS = """PATH CUDA_VISIBLE_DEVICES OMPI_MCA_btl OMPI_ALLOW_RUN_AS_ROOT PMIX_MCA_gds PRTE_MCA_plm PMIX_PREFIX
    RANKING SLURM_JOB_ID SLURM_JOB_NODELIST SLURM_NNODES SLURM_CPUS_PER_TASK"""


@pytest.mark.parametrize(
    "identity",
    [
        "OMPI_COMM_WORLD_SIZE OMPI_COMM_WORLD_RANK OMPI_MCA_num_procs PMIX_RANK PMIX_SERVER_URI41 PRTE_LAUNCHED",
        "OMPI_COMM_WORLD_SIZE OMPI_MCA_ess OMPI_MCA_ess_base_jobid OMPI_MCA_orte_hnp_uri OMPI_MCA_orte_launch",
        "PMI_SIZE PMI_RANK PMI_FD MPI_LOCALRANKID",
        "TORCHELASTIC_RUN_ID RANK LOCAL_RANK GROUP_RANK WORLD_SIZE LOCAL_WORLD_SIZE MASTER_ADDR MASTER_PORT",
        "SLURM_STEP_NUM_TASKS SLURM_STEP_ID SLURM_PROCID SLURM_LOCALID SLURM_NTASKS SLURM_NPROCS",
    ],
)
def test_programs_keep_settings_and_lose_the_identity_of_the_job(identity):
    """Under each launcher, exactly the user's settings and Slurm's allocation remain."""
    with mock.patch.dict(os.environ, dict.fromkeys(f"{SETTINGS} {identity}".split(), "1"), clear=True):
        assert {*map(str.upper, environment_without_job())} == {*SETTINGS.upper().split()}


def test_without_a_launcher_programs_get_every_variable():
    """The number of tasks of a batch script and a user's own port are settings."""
    own = {"SLURM_NTASKS": "8", "SLURM_PROCID": "0", "MASTER_PORT": "1234"}
    with mock.patch.dict(os.environ, own, clear=True):
        assert environment_without_job() == own


@pytest.mark.slow
def test_a_function_in_a_child_process_has_no_rank(monkeypatch):
    """With a time limit, a function runs in a process that is no part of the job."""
    problem = built({"kind": "function", "function": "mine.py:rank_of_process", "dim": 1, "failures": {"timeout": 99}})
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    monkeypatch.setenv("RANK", "1")
    assert problem.loss(torch.zeros(1, 1), np.arange(1)).tolist() == [-1]


# Names, logarithms and whole numbers


def test_the_cube_is_mapped_by_logarithms_and_equal_cells():
    """A quarter of the cube is two of eight decades, and each of 20 whole numbers has a twentieth."""
    problem = built(NAMED)
    z = torch.tensor([[0, 0], [0.049, 0.25], [0.051, 0.5], [0.949, 0.75], [0.951, 1]], dtype=torch.float64)
    expected = np.array([[1, 1e-6], [1, 1e-4], [2, 1e-2], [19, 1], [20, 100]])
    assert problem.in_user_units(z).numpy() == pytest.approx(expected, rel=1e-12)
    started = built(NAMED | {"start": [3, 1e-5]})
    assert started.in_user_units(started.start(np.arange(1)))[0].tolist() == pytest.approx([3, 1e-5], rel=1e-12)


@pytest.mark.slow
@each_method
@pytest.mark.parametrize("seed", range(2))
def test_code_only_gets_and_runs_only_report_allowed_points(algorithm, seed):
    """For random boxes, all calls and results are within the bounds, and whole where this is declared."""
    rng = np.random.default_rng([seed, METHODS.index(algorithm)])
    log = np.append(rng.permutation([True, True, False, False]), rng.random() < 0.5)
    integer = np.append(log[:4].cumsum() == 1, True)
    low = np.where(log, 10 ** rng.uniform(-6, 1, 5), rng.uniform(-5, 5, 5))
    low = np.where(integer, np.ceil(low), low)
    high = low + np.where(integer, rng.choice([1, 4, 3000], 5), 10 ** rng.uniform(-3, 3, 5))
    problem = {"kind": "function", "function": "mine.py:logged", "lower": low.tolist(), "upper": high.tolist()}
    problem |= {"names": [*"abcde"], "log": np.flatnonzero(log).tolist(), "integer": np.flatnonzero(integer).tolist()}
    run = fedsim.run(scenario(problem, algorithm, seed=seed, keep={"best": "loss"}), folder="run")

    calls = [json.loads(line) for line in Path("calls").read_text().splitlines()]
    logged = np.stack(read_queries(run.folder)["x"].to_list()).tolist()
    recorded = run.metrics[[f"x.{name}" for name in "abcde"]].to_numpy().tolist()
    reported = [run.model().tolist(), run.model("best").tolist()]
    points = np.array([*calls, *logged, *recorded, *reported, run.model(1).tolist()])
    assert ((low <= points) & (points <= high)).all()
    assert (points[:, integer] % 1 == 0).all()
    assert {*map(tuple, logged + recorded + reported)} <= {*map(tuple, calls)}
    assert len({*map(tuple, calls)}) > 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        {"kind": "fzoos", "features": 100, "server_active": 5, "active": 2, "window": 30},
        {"kind": "fedzo", "estimator": {"kind": "coordinate"}},
        {"kind": "fedzo", "estimator": {"kind": "sphere", "directions": 8}},
        {"kind": "decomfl", "eta": 0.001, "mu": 0.001, "directions": 8, "local_steps": 4},
        {"kind": "zo_rank_sgd", "eta": 0.04, "mu": 0.001, "m": 20, "k": 20},
    ],
    ids=lambda section: section["kind"],
)
def test_small_probes_find_the_best_whole_numbers(algorithm):
    """Probes of a hundredth of the box or less lead from the largest values to the minimum of a bowl."""
    run = fedsim.run(scenario(WHOLE | {"start": [11, 6]}, algorithm, rounds=10))
    assert run.model().tolist() == [8, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "sections", "expected"),
    [([3, 1e-3], {}, [3, 1e-3]), ([3, 1e-3], {"start": {"kind": "zeros"}}, [1, 1e-6])],
)
def test_a_ranking_begins_at_its_given_start(start, sections, expected):
    """With the `start: {kind: zeros}` of a released folder, it begins at the lower bounds."""
    problem = NAMED | {"kind": "ranking", "function": "mine.py:order", "start": start}
    method = {"kind": "zo_rank_sgd", "eta": 0.1, "mu": 0.05, "m": 4, "k": 2}
    run = fedsim.run(scenario(problem, method, rounds=1, record={"metrics": ["x.*"]}, **sections))
    assert run.metrics[["x.depth", "x.alpha"]].iloc[0].tolist() == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(("kept", "expected"), [(None, "problem"), (1, "zeros")])
def test_a_ranking_has_the_start_of_other_black_boxes_unless_it_is_stored(kept, expected):
    """The scenario of a sweep of 0.15.0 has no section `start`."""
    method = {"kind": "zo_rank_sgd", "eta": 0.1, "mu": 0.05, "m": 4, "k": 2}
    source = scenario(NAMED | {"kind": "ranking", "function": "mine.py:order"}, method, rounds=1)
    study = load_again({"source": source} | ({"scenario_format": kept} if kept else {}))
    assert study.runs[0].start["kind"] == expected


@pytest.mark.parametrize("kind", ["gaussian", "sphere", "coordinate"])
def test_finite_differences_reach_the_next_whole_number_and_keep_their_scale(kind):
    """Each probe changes the whole number that it moves, and a linear function keeps its slope."""
    problem = built(WHOLE | {"integer": [0]})
    probes = []

    def query(points, batch):
        probes.append(problem.in_user_units(points))
        return probes[0] @ torch.tensor([1 / 11, 2 / 8], dtype=torch.float64)

    generator = torch.Generator().manual_seed(0)
    f = mock.Mock(cells=problem._cells_of, inside=problem.inside, query=query)
    rng = mock.Mock(
        normal=lambda _, size, dtype: torch.randn(20_000, size, dtype=dtype, generator=generator),
        uniform=lambda _, size, dtype: torch.rand(20_000, size, dtype=dtype, generator=generator),
    )
    x = torch.full((20_000, 2), 5 / 11, dtype=torch.float64)  # the border between 5 and 6
    estimates = FiniteDifferences(kind, directions=2)(f, x, rng, "probes")
    assert estimates.mean(dim=0).tolist() == pytest.approx([1, 2], rel=0.1)
    n_moved = (probes[0][:, 1:, 0] != probes[0][:, :1, 0]).sum(dim=1)
    assert (n_moved == (1 if kind == "coordinate" else 2)).all()


def test_a_projection_gets_and_returns_whole_numbers():
    """Its result is evaluated, a feasible point keeps its place in its cell, and a fraction is an error."""
    problem = built(NAMED | {"lower": [2, 1e-6], "constraints": {"kind": "projection", "function": "mine.py:even"}})
    z = torch.tensor([[0.01, 0.3], [1.5 / 19, 0.3]], dtype=torch.float64)
    assert problem.in_user_units(z)[:, 0].tolist() == [2, 2]
    assert torch.equal(problem.inside(z)[0], z[0])
    with pytest.raises(RunError, match="Return whole numbers"):
        built(NAMED | {"constraints": {"kind": "projection", "function": "mine.py:halved"}})


def test_linear_constraints_apply_to_the_other_coordinates():
    """They may ignore a whole number, and then hold in the user's units."""
    problem = built(WHOLE | {"integer": [0], "constraints": {"kind": "linear", "matrix": [[0, 2]], "upper": [7]}})
    assert problem.in_user_units(torch.ones(1, 2))[0].tolist() == pytest.approx([11, 3.5])


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"names": ["depth", "depth"]}, "problem.names: .* 2 different names"),
        ({"names": ["depth"]}, "problem.names: .* 2 different names"),
        ({"names": ["depth", "a=b"]}, "problem.names: got 'a=b'"),
        ({"log": ["alhpa"]}, "problem.log: got 'alhpa'.*did you mean 'alpha'"),
        ({"integer": [2]}, "problem.integer: got 2, which is no coordinate"),
        ({"integer": [-1]}, "problem.integer: got -1"),
        ({"lower": [1, 0]}, "problem.log: coordinate alpha ranges from 0 to 100. Give it positive bounds"),
        ({"upper": [20.5, 1]}, "problem.integer: coordinate depth ranges from 1 to 20.5"),
        ({"start": [2.5, 1]}, "problem.start: .* Use whole numbers"),
        ({"start": [2, 0]}, "problem.start: a coordinate is outside"),
        ({"constraints": {"kind": "linear", "matrix": [[1, 0]], "upper": [5]}}, "problem.constraints: linear"),
        ({"constraints": {"kind": "linear", "matrix": [[0, 1]], "upper": [5]}}, "problem.constraints: linear"),
    ],
)
def test_wrong_declarations_are_rejected(change, message):
    """The error names the key and the coordinate."""
    with pytest.raises(InputError, match=message):
        built(NAMED | change)


@pytest.mark.parametrize(
    ("change", "wide"),
    [
        ({"log": None}, "[alpha]"),
        ({"log": None, "upper": [1000, 1]}, "[depth, alpha]"),
        ({"upper": [1000, 1]}, "[depth]"),
        ({}, None),
        ({"log": []}, None),
        ({"log": None, "lower": [1, 0]}, None),
        ({"log": None, "lower": [1, 0.11]}, None),
    ],
)
def test_linear_ranges_over_three_decades_get_one_note(change, wide):
    """It names all such coordinates, unless `log: []` says that they are meant to be linear."""
    assert [wide in note for note in built(NAMED | change).notes] == ([True] if wide else [])


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [FEW | {"radius": 0.01}, {"kind": "fedzo", "local_steps": 1}])
@pytest.mark.parametrize(
    ("change", "n_notes"),
    [({"integer": None}, 1), ({}, 0), ({"integer": None, "function": "mine.py:one_slope"}, 0)],
)
def test_a_first_round_without_any_change_gets_one_note(algorithm, change, n_notes):
    """A function that rounds gets it, but not with `integer`, and not if a single client sees a slope."""
    run = fedsim.run(scenario(WHOLE | {"function": "mine.py:stairs"} | change, algorithm, rounds=2))
    assert len(notes_with("no client's value changed", run)) == n_notes


@pytest.mark.slow
def test_the_printed_point_has_names_and_whole_numbers(tmp_path):
    """A large whole number keeps all its digits."""
    problem = NAMED | {"lower": [1234567, 1e-6], "upper": [1234569, 100]}
    Path("s.yaml").write_text(json.dumps(scenario(problem, rounds=1)))
    done = cli("run", "s.yaml", "--no-plot", "--folder", "out", cwd=tmp_path)
    depth, alpha = fedsim.load("out").model()
    assert f"[depth = {int(depth)}, alpha = {alpha:.6g}]" in done.stdout


@pytest.mark.long
@needs_shell
@pytest.mark.parametrize("launcher", [pytest.param("mpi", marks=needs_mpi), "torch"])
def test_a_program_has_one_digest_alone_and_under_launchers(launcher, tmp_path):
    """The program fails if it sees a rank or reads `3.0`. The notes of the first round agree, too."""
    program = {key: value for key, value in NAMED.items() if key != "function"}
    program |= {"kind": "command", "command": "./program.sh {node}"}
    variants = {
        "server": {"algorithm.participants": 2},
        "ring": {"topology": {"kind": "ring", "n": 3}, "algorithm": FEW | {"kind": "fzoos_gossip"}},
        "coordinates": {"algorithm": {"kind": "fedzo", "local_steps": 1, "estimator": {"kind": "coordinate"}}},
        "flat": {"problem": WHOLE | {"function": "mine.py:stairs", "integer": None}, "algorithm.radius": 0.01},
    }
    Path("s.yaml").write_text(json.dumps(scenario(program, rounds=2, variants=variants)))
    alone = fedsim.run("s.yaml", folder="alone")
    done = launch(launcher, 2, "run", "s.yaml", "--json", "--folder", "job", cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-2000:]
    for here, there in zip(alone.runs, fedsim.load("job").runs, strict=True):
        assert here.facts["totals"]["failures"] == there.facts["totals"]["failures"] == 0
        assert here.facts["digest"] == there.facts["digest"]
        assert here.model().tolist() == there.model().tolist()
        assert notes_with("no client's value", here) == notes_with("no client's value", there)


# Small budgets


@pytest.mark.long
@pytest.mark.parametrize("method", [FZooS, FZooSGossip])
def test_the_preset_finds_a_minimum_with_few_queries(method):
    """With 100 calls for each site it is near, from a scenario and from Python alike, and given options stand."""
    sections = scenario(algorithm=FEW | {"kind": method.kind, "initial": 5}, rounds=100, stop={"queries": 300})
    run = fedsim.run(sections, folder="run")
    assert run.model()[0] == 7
    assert np.log10(run.model()[1]) == pytest.approx(-2.8, abs=0.15)
    assert (read_queries(run.folder)["round"] == -1).sum() == 3 * 6
    of_python = fedsim.run(**sections | {"algorithm": method(preset="few_queries", initial=5)})
    assert of_python.facts["digest"] == run.facts["digest"]


@pytest.mark.slow
def test_a_run_with_the_preset_resumes_and_can_be_extended(tmp_path):
    """Its decreasing steps depend neither on an interruption nor on the horizon."""
    Path("s.yaml").write_text(json.dumps(scenario(rounds=4, checkpoint={"every": 1})))
    interrupted_run("s.yaml", at=2, folder="run")
    for rounds, options in (4, ()), (6, ("schedule.horizon=6",)):
        done = cli("resume", "run", *options, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        assert fedsim.load("run").facts["digest"] == fedsim.run(scenario(rounds=rounds)).facts["digest"]


def test_tuning_leaves_the_options_of_the_preset_alone():
    """They count as given, so a search has only the keys that the scenario lists."""
    select = {"metric": "loss", "trials": 3}
    (axes,) = load_study(scenario(select=select, baselines=[], sweep={"algorithm.window": [20, 40]})).axes.values()
    assert list(axes) == ["algorithm.window"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [*METHODS, FEW | {"participants": 2, "repeat_query": True}, {"kind": "scaffold_zo", "option": 1, **SMALL}],
    ids=lambda section: section["kind"],
)
def test_a_budget_below_five_rounds_gets_a_note_before_the_first_call(algorithm, tmp_path):
    """`check` gives it exactly below the counted cost of five rounds, unless the horizon ends the run first."""
    problem = NAMED | {"function": "mine.py:logged"}
    needed = fedsim.run(scenario(problem, algorithm, rounds=5)).facts["totals"]["queries"]
    Path("calls").unlink()

    def checked(budget, rounds):
        Path("s.yaml").write_text(json.dumps(scenario(problem, algorithm, rounds, stop={"queries": budget})))
        done = cli("check", "s.yaml", cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return " ".join((done.stdout + done.stderr).split())

    text = checked(needed - 1, rounds=9)
    assert "allow only 4 rounds" in text
    assert f"Raise stop.queries to at least {needed}," in text
    assert "Raise stop.queries" not in checked(needed, rounds=9) + checked(needed - 1, rounds=4)
    assert not Path("calls").exists()


@pytest.mark.slow
def test_a_run_announces_and_saves_the_note_on_its_budget(tmp_path):
    """The default round of 106 calls does not fit into 50 for each site, and the note names the preset."""
    Path("s.yaml").write_text(json.dumps(scenario(algorithm={"kind": "fzoos"}, stop={"queries": 150})))
    with mock.patch("fedsim.study.single_run.play", side_effect=RunError("stopped before the first call")):
        done = cli("run", "s.yaml", "--no-plot", "--folder", "stopped", cwd=tmp_path)
    assert "allow no complete round of fzoos" in done.stdout + done.stderr
    (note,) = notes_with("stop.queries:", fedsim.run("s.yaml"))
    assert "106 from each participant and 318 in total, after 33 at the start" in note
    assert note.endswith("at least 1623, or set algorithm.preset: few_queries")


@pytest.mark.slow
def test_the_note_on_a_budget_names_no_preset_that_cannot_help():
    """If a given `active` makes the rounds of the preset expensive, the remedy is to lower it."""
    (note,) = notes_with("stop.queries:", fedsim.run(scenario(algorithm=FEW | {"active": 3}, stop={"queries": 30})))
    assert note.endswith("or lower algorithm.local_steps, algorithm.active and algorithm.server_active")


@pytest.mark.parametrize("seed", range(5))
def test_the_nearest_queries_are_those_of_a_stable_sort(seed):
    """Ties go to the older queries, and queries without a value are left out."""
    rng = np.random.default_rng(seed)
    points = rng.integers(3, size=(60, 2)).astype(float)
    values = np.where(rng.random(60) < 0.1 * seed, np.nan, 1.0)
    history = History(torch.zeros(60, 2).double(), torch.zeros(60).double(), 0, None, 1e-6)
    history.add(torch.from_numpy(points), torch.from_numpy(values))
    by_distance = sorted(np.flatnonzero(values == 1), key=lambda j: ((points[j] - 1) ** 2).sum())
    for count in 1, 7, 25, 60:
        assert history.nearest(torch.ones(2).double(), count).tolist() == sorted(by_distance[:count])
