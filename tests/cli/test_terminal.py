"""Tables in a terminal, and drawings of the graph."""

import json
import sys

import networkx as nx
import pytest
from PIL import Image
from support import written_results

import fedsim
from fedsim.cli.presenting import compare
from fedsim.cli.printing import print_result
from fedsim.errors import InputError
from fedsim.scenario.load import load_study
from fedsim.system.wrapping import wrapped

STUDY = {
    "topology": {"kind": "ring", "n": 5},
    "problem": {"kind": "quadratic", "dim": 3},
    "algorithm": {"kind": "dadao"},
    "schedule": {"horizon": 3},
    "seeds": 2,
    "variants": {"[bold]uniform rates, and a long name": {}, "degree": {"rates.kind": "degree"}},
}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    return fedsim.run(STUDY, folder=tmp_path_factory.mktemp("terminal"))


@pytest.mark.slow
def test_a_terminal_and_a_log_get_the_answer_first_and_aligned_tables(study, capsys, monkeypatch):
    """All numbers of `compare` fit 80 columns without a break. Names are no markup."""
    print_result(study, as_json=False, with_figures=False)
    sentence, blank, *table = capsys.readouterr().out.splitlines()[:6]
    assert [sentence, blank] == [*fedsim.answer(study).sentences, ""]
    assert table[0].startswith("variant   ")
    assert len(set(map(len, table))) == 1
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_result(study, as_json=False, with_figures=False)
    text = capsys.readouterr().out
    assert f"report   fedsim report {study.folder}\n" in text
    assert "[bold]uniform" in text
    assert "|" not in text
    assert " ".join(text.split()).startswith(sentence)
    question = {"at": "time=2", "columns": "distance,consensus,loss,communications,gradients,bytes,messages"}
    compare([study.folder], **question)
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= 80
    assert {word for word in repr(study.compare(**question)).split() if word[-1] in ",]0123456789"} <= set(text.split())


@pytest.mark.slow
def test_the_end_of_a_large_study_fits_on_one_screen(tmp_path, capsys, monkeypatch):
    """The answer is first, notes break between words, and runs of earlier commands are not listed."""
    note = "several words that are longer than a line of the terminal " * 2
    runs = [(f"method {k}", seed, [99, 1 + k + seed / 9]) for k in range(30) for seed in range(3)]
    result = written_results.study(tmp_path, runs, notes=[note.strip()])
    written_results.run(tmp_path / "old", "method 0", 0, [1])
    for name, value in {"COLUMNS": "80", "LINES": "24", "TERM": "dumb"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_result(result, as_json=False, with_figures=False)
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 24
    assert max(len(line) for line in lines if str(tmp_path) not in line) <= 80
    assert "method 0 is best" in lines[0]
    assert " ".join(lines[-4:-2]).split() == ["note", *note.split()]


def test_a_warning_before_the_runs_is_not_repeated_as_a_note(tmp_path, capsys):
    """A result that is read later still has it."""
    variants = {"a": {"algorithm.eta": 0.01}, "b": {"algorithm.eta": 0.02}}
    scenario = STUDY | {
        "algorithm": {"kind": "extra"},
        "seeds": 1,
        "variants": variants,
        "sweep": {"algorithm.eta": [0.03]},
    }
    result = fedsim.sweep(scenario, topology=nx.cycle_graph(5), folder=tmp_path)
    print_result(result, as_json=False, with_figures=False)
    printed = "".join(capsys.readouterr())
    warning = result.facts["notes"][0]
    assert printed.count(warning) == 1
    assert warning in str(fedsim.answer(result))


def test_a_log_has_all_variants_with_their_selected_values(tmp_path, capsys):
    """It needs no screen. How a tuning broke a tie is left to the page."""
    runs = [(f"m{k}", 0, [99, 1 + k]) for k in range(14)]
    tie = {"ties": [{"algorithm.eta": 99}], "decided": "loss", "edges": [], "value": 50.0}
    choices = [{"variant": f"m{k}", "cell": {"algorithm.eta": k}, **tie} for k in range(14)]
    select = {"metric": "loss", "best": "lowest", "at": "end", "choices": choices}
    print_result(written_results.study(tmp_path, runs, select=select), as_json=False, with_figures=False)
    text = capsys.readouterr().out
    assert ["m13", "eta=13", "14", "1"] in [line.split() for line in text.splitlines()]
    assert "eta=99" not in text


def test_a_sweep_shows_its_best_cell_so_far(tmp_path, capsys):
    """Without `select`, the final value of the main metric decides."""
    from rich.console import Console

    from fedsim.cli.progress import _SweepDisplay

    display = _SweepDisplay()
    axes = {"algorithm": {"kind": "extra"}, "variants": None, "sweep": {"algorithm.eta": [0.001, 0.05]}}
    # A Python object keeps the runs in this process.
    fedsim.sweep(STUDY | axes, topology=nx.cycle_graph(5), folder=tmp_path, progress=display)
    Console(width=200).print(display.live.renderable)
    text = capsys.readouterr().out
    assert "4 of 4 runs ended" in text
    assert "eta=0.05" in text
    assert f"fedsim watch {tmp_path}" in text


@pytest.mark.long
def test_the_graph_is_drawn_for_chosen_times_and_as_a_film(study, tmp_path):
    """Each panel names its time. The film has a picture for each frame."""
    drawing = fedsim.plot_graph(study, at=[1, 2.5], variants=["degree"] * 2, out=tmp_path / "graph", width="text")
    assert [file.suffix for file in drawing] == [".png", ".svg", ".pdf", ".gif"]
    assert [axis.get_title().split(",")[0] for axis in drawing.figure.axes[:2]] == ["degree\ntime 1", "degree\ntime 2"]
    with Image.open(drawing[-1]) as film:
        assert film.n_frames == 4
    with pytest.raises(InputError, match="did you mean 'degree'"):
        fedsim.plot_graph(study, variants=["degre"])
    with pytest.raises(InputError, match="has no frames"):
        fedsim.plot_graph(fedsim.run(STUDY, engine={"frames": False}, folder=tmp_path / "without"))


def test_an_override_that_one_variant_lacks_names_it():
    """The key is right for the others, so the list of known keys alone would mislead."""
    with pytest.raises(InputError, match="Overrides apply to all variants, and 'all-reduce' lacks this key"):
        load_study("slow-links", overrides=["algorithm.local_steps=100"])


def test_a_black_box_ends_with_its_point_in_the_units_of_the_user(tmp_path, capsys):
    """Its lists of bounds give `dim`."""
    (tmp_path / "box.py").write_text("def cost(x, node):\n    return float((x[0] - 13) ** 2 + (x[1] + 4) ** 2)\n")
    problem = {"kind": "function", "function": f"{tmp_path}/box.py:cost", "lower": [10, -10], "upper": [20, 0]}
    sections = {"topology": {"kind": "server", "n": 2}, "algorithm": {"kind": "fedzo"}, "schedule": {"horizon": 8}}
    print_result(fedsim.run(sections, problem=problem, folder=tmp_path / "out"), as_json=False, with_figures=False)
    verdict, result, point, costs = capsys.readouterr().out.splitlines()[1:5]
    assert verdict.startswith("result   the returned point is the best recorded one")
    assert result.lstrip().startswith("loss went from 5 to ")
    assert json.loads(point.removeprefix("point")) == pytest.approx([13, -4], abs=0.3)
    assert costs.startswith("costs    8 rounds; ")


@pytest.mark.parametrize("line", ["{}", "report   {}", "The run has stopped. `{}` continues it"])
def test_a_terminal_gets_commands_without_a_line_break(line, monkeypatch):
    """The prose around them is still wrapped."""
    command = "fedsim resume 'my runs/a study' 'select.per_seed=[dproxsgt, decentralized_sgd]'"
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    text = wrapped("many words " * 5 + "\n" + line.format(command), sys.stdout)
    assert command in text
    assert all(len(part) <= 30 for part in text.splitlines() if command not in part)


def test_a_tuned_study_has_one_table_in_80_columns(tmp_path, capsys, monkeypatch):
    """No name or value is broken. Under mpirun, whose output may be a file, there are no colour codes."""
    names = "dproxsgt", "decentralized_sgd"
    runs = [(name, seed, [99, 1.234e-13 * (1 + seed)]) for name in names for seed in range(3)]
    cell = {"algorithm.eta": 0.0225, "algorithm.order": "step_first"}
    choices = [{"variant": name, "cell": cell, "edges": [], "value": 50.0} for name in names]
    runs[0][2][1] *= 0.7
    select = {"metric": "loss", "best": "lowest", "at": "end", "choices": choices}
    result = written_results.study(tmp_path, runs, select=select)
    for name, value in {"COLUMNS": "80", "TERM": "xterm", "OMPI_COMM_WORLD_SIZE": "1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_result(result, as_json=False, with_figures=False)
    text = capsys.readouterr().out
    assert "\x1b" not in text
    assert text.split().count("variant") == 1
    assert set(" ".join(fedsim.answer(result).plain_lines()[-2:]).split()) <= set(text.split())
    assert text.split().count("order=step_first") == 2
