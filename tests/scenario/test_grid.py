"""Axes of a sweep: lists and ranges become a grid, labels tell its cells apart, mistakes are named."""

import itertools
import math

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import fedsim
from fedsim.errors import InputError
from fedsim.results.comparison.grouping import grouped
from fedsim.scenario.grid import axes_of, cells_of, edge_descriptions, from_command_line
from fedsim.scenario.load import Study, load_study
from fedsim.study.plan import plan_lines

VALUES = st.one_of(st.integers(-100, 100), st.floats(-1e9, 1e9), st.text("abc", min_size=1, max_size=3))
AXES = st.dictionaries(
    st.sampled_from(["algorithm.eta", "algorithm.gamma", "problem.l2", "topology.n", "schedule.eta"]),
    st.lists(VALUES, min_size=1, max_size=4, unique_by=lambda v: (str(v), float(v) if not isinstance(v, str) else v)),
    max_size=4,
)


@pytest.mark.long
@given(AXES)
def test_a_grid_holds_every_combination_once(section):
    """The cells are the product of the axes, each point once, in the order of the file with the last axis fastest."""
    axes = axes_of({k: v for k, v in section.items() if all(v.index(x) == i for i, x in enumerate(v))})
    cells = [cell for cell, _ in cells_of(None, axes)]
    assert len(cells) == math.prod(map(len, axes.values()))
    assert len({repr(cell) for cell in cells}) == len(cells)
    for key, values in axes.items():
        assert {repr(cell[key]) for cell in cells} == {repr(value) for value in values}
    ranks = [[axes[key].index(cell[key]) for key in axes] for cell in cells]
    assert ranks == sorted(ranks)


@pytest.mark.slow
@example([1e-06, 1.0000000000000002e-06], [1])
@given(
    st.lists(st.floats(1e-6, 1e6), min_size=1, max_size=5, unique=True),
    st.lists(st.integers(1, 9), min_size=1, max_size=5, unique=True),
)
def test_labels_tell_cells_apart(etas, counts):
    """No two cells of a variant have the same label, and a variant without several cells keeps its name."""
    axes = axes_of({"algorithm.eta": etas, "topology.n": counts})
    labels = [title for _, title in cells_of("DADAO", axes)]
    assert len(set(labels)) == len(labels)
    assert labels == ["DADAO"] or all(str(name).startswith("DADAO, ") for name in labels)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.99999, "0.99999"),
        (0.99985, "0.99985"),
        (1 - 2**-20, "0.999999046326"),
        (0.99999999999999, "0.99999999999999"),
        (0.1 + 0.2, "0.3"),
        (10**-1.5, "0.03162"),
    ],
)
def test_a_label_does_not_pass_for_another_value(value, text):
    """This also holds if the other value is not on the same axis. Only long, computed values are shortened."""
    assert next(cells_of(None, axes_of({"algorithm.beta": [value, 0.5]})))[1] == f"beta={text}"


def test_near_values_differ_in_folders_tables_and_panels(tmp_path):
    """Folders keep the digits and the sign of a value, and values that differ in their last bit are two columns."""
    values = [0.99999, 0.3, 0.1 + 0.2]
    scenario = {
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "quadratic", "dim": 2},
        "algorithm": {"kind": "decentralized_sgd", "eta": 0.1},
        "schedule": {"horizon": 1},
        "start": {"kind": "normal"},
    }
    runs = load_study(scenario | {"variants": {"x=1": {"sweep.start.scale": values[:2]}, "x=-1": {}}}).runs
    assert [run.folder.partition("-seed")[0] for run in runs] == ["x-1-scale-0.99999", "x-1-scale-0.3", "x-minus-1"]
    titles = [f"scale = {value}" for value in values]
    study = fedsim.run(scenario | {"report": {"start.scale": values}}, folder=tmp_path)
    assert list(grouped("table", [study], by="start.scale")) == titles
    assert list(grouped("table", [study], by="start")) == titles


def test_the_plan_shows_all_digits_of_a_momentum():
    """The search starts at 0.99999, and not at 1."""
    axes = axes_of({"algorithm.beta": {"around": 0.99999, "momentum": True}})
    assert ("", "A: beta around 0.99999") in plan_lines(Study("s", (), axes={"A": axes}))


def test_keys_that_end_alike_are_written_whole():
    """Two axes called eta are distinguished by their sections."""
    axes = axes_of({"algorithm.eta": [1, 2], "schedule.eta": [3, 4]})
    titles = {tuple(cell.values()): title for cell, title in cells_of(None, axes)}
    assert titles[1, 4] == "algorithm.eta=1, schedule.eta=4"


@pytest.mark.slow
@given(st.floats(1e-9, 1e3), st.floats(1.5, 1e6), st.integers(2, 12))
def test_a_log_range_has_equal_ratios_and_exact_ends(first, factor, count):
    """Neighbours in a range have the same ratio, to the 12 digits that values are written with."""
    values = axes_of({"a.b": {"log": [first, first * factor, count]}})["a.b"]
    assert len(values) == count
    assert (values[0], values[-1]) == (first, first * factor)
    for a, b in itertools.pairwise(values):
        assert b / a == pytest.approx(factor ** (1 / (count - 1)), rel=1e-10)


def test_a_range_of_decades_is_written_as_one_writes_it():
    """`log: [0.001, 10, 5]` gives 0.001, 0.01, 0.1, 1, 10, not their neighbours in floating point."""
    assert axes_of({"a.b": {"log": [1e-3, 10, 5]}})["a.b"] == (0.001, 0.01, 0.1, 1.0, 10.0)


def test_edges_of_a_grid_are_noticed():
    """A cell at an end of an axis of numbers is said to be there; words, and axes of one value, have no ends."""
    axes = axes_of({"a.eta": [1.0, 0.1, 10.0], "a.kind": ["x", "y"], "a.one": [5]})
    at = lambda eta: edge_descriptions({"a.eta": eta, "a.kind": "x", "a.one": 5}, axes)
    assert at(1.0) == []
    assert at(0.1) == ["a.eta at its lower end 0.1"]
    assert at(10.0) == ["a.eta at its upper end 10"]


def test_a_natural_limit_and_a_key_that_never_varied_are_no_edges():
    """A penalty is at least 0, a share at most 1, and a count is a whole number from 1."""
    axes = axes_of({"l2": [0.0, 0.1], "share": [0.5, 1], "count": [1, 5], "eta": [1, 10]})
    is_valid = lambda c: c["l2"] >= 0 and c["share"] <= 1 and c["count"] in range(1, 99) and c["eta"] > 0
    low, high = {"l2": 0.0, "share": 1, "count": 1, "eta": 1}, {"l2": 0.1, "share": 1, "count": 5, "eta": 1}
    assert edge_descriptions(low, axes, is_valid=is_valid) == ["eta at its lower end 1"]
    assert edge_descriptions(high, axes, [low, high], is_valid) == [
        "l2 at its upper end 0.1",
        "count at its upper end 5",
    ]


def test_the_command_line_tells_axes_from_overrides():
    """Commas outside of brackets make an axis, `log:` a range, anything else overrides; lists stay values."""
    texts = ["algorithm.eta=0.01,0.1", "algorithm.gamma=log:1e-3,1,4", "seed=3", "problem.hidden=[32,16]"]
    overrides, axes = from_command_line([*texts, "problem.layers=[8],[16,16]"])
    assert overrides == ["seed=3", "problem.hidden=[32,16]"]
    assert axes == {
        "algorithm.eta": [0.01, 0.1],
        "algorithm.gamma": {"log": [0.001, 1, 4]},
        "problem.layers": [[8], [16, 16]],
    }


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (0.1, "a.b: got 0.1. Give a list of values, or log: [a, b, n]"),
        ([], "a.b: got an empty list. Give at least one value"),
        ([1, 2, 1], "a.b: got [1, 2, 1], in which a value occurs twice"),
        ({"lin": [1, 2, 3]}, "a.b: got {'lin': [1, 2, 3]}. Give three numbers, as in log: [a, b, n]"),
        ({"log": [1, 2]}, "Give three numbers, as in log: [a, b, n]"),
        ({"log": [0, 1, 3]}, "Give two different numbers above 0, and a count from 2 to 10,000"),
        ({"log": [1, 10, 1]}, "Give two different numbers above 0, and a count from 2 to 10,000"),
        ({"log": [1, 10, 2.5]}, "Give two different numbers above 0, and a count from 2 to 10,000"),
        ({"log": [1, 10, float("inf")]}, "Give two different numbers above 0, and a count from 2 to 10,000"),
        ({"log": [1, 1, 3]}, "Give two different numbers above 0, and a count from 2 to 10,000"),
    ],
)
def test_what_is_no_axis_is_refused_by_its_key(given, message):
    """A mistake in an axis names the key, what was given and what is needed."""
    with pytest.raises(InputError) as error:
        axes_of({"a.b": given})
    assert message in str(error.value)
