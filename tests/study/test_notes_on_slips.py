"""Notes on likely slips, and no false alarms."""

import numpy as np
import pytest
from support.runs import final_result
from torch import nn

import fedsim

pytestmark = pytest.mark.slow
RUN = {"topology": {"kind": "ring", "n": 3}, "algorithm": {"kind": "dgd", "eta": 0.1}, "schedule": {"horizon": 2}}
ZEROTH_ORDER = {"kind": "fedzo_gossip", "local_steps": 1}
BOX = """
def cost(x, node, rng, round):
    with open(__file__ + ".log", "a") as file:
        print(round, rng.integers(10**9), file=file)
    return float((x**2).sum() + rng.normal() + round)

def order(points, node, rng, round):
    return (points.sum(axis=1) + rng.normal(size=len(points)) * (1 + round)).argsort()
"""


def warnings_of(**sections):
    return " ".join(fedsim.check(RUN | sections)[0]["warnings"])


def test_labels_and_categories_in_two_spellings_get_a_note(tmp_path):
    """This holds for the labels, the inputs and the clients of a table, and for the labels of arrays."""
    labels = ["Cat", *["cat", "dog"] * 15]
    rows = [f"{k},{('Bern', 'BERN', 'Graz')[k % 3]},{'aAb'[k // 11]},{label}" for k, label in enumerate(labels)]
    (tmp_path / "t.csv").write_text("\n".join(["size,city,owner,animal", *rows]))
    data = {"kind": "csv", "file": str(tmp_path / "t.csv"), "label": "animal", "drop": ["owner"]}
    partition = {"kind": "column", "column": "owner"}
    notes = warnings_of(problem={"kind": "multinomial", "l2": 0.1, "data": data, "partition": partition})
    assert "'Cat' and 'cat' are two classes" in notes
    assert "'BERN' and 'Bern' are two categories of the column 'city'" in notes
    assert "'A' and 'a' are two clients" in notes
    arrays = np.arange(62, dtype=np.float32).reshape(31, 2), np.array(labels)
    for problem in {"kind": "multinomial", "l2": 0.1, "data": arrays}, fedsim.Network(nn.Linear(2, 3), arrays):
        assert "'Cat' and 'cat' are two classes" in warnings_of(problem=problem)


def test_parameters_with_a_default_get_a_note():
    """Each kind of custom function has one, already in `check`."""
    notes = warnings_of(
        problem=fedsim.Formula(lambda node, x, rng=None: x @ x, 3, {"x": 2}),
        mixing={"kind": lambda k, topology, exchange=0: np.full((3, 3), 1 / 3)},
        adversary={"kind": lambda honest, own, strength, rng=None, round=0: own, "nodes": [0]},
        record={"scores": {"size": lambda models, round=0: 1.0}},
    )
    for where, name in ("Formula", "rng"), ("mixing.kind", "exchange"), ("adversary.kind", "rng"), ("size", "round"):
        assert f"{where}: the function's parameter {name!r} has a default" in notes
    assert notes.count("has a default") == 4
    box = {"kind": "function", "function": lambda x, node, rng=None: 0.0, "dim": 2}
    assert "problem.function: the function's parameter 'rng'" in warnings_of(problem=box, algorithm=ZEROTH_ORDER)


def test_a_black_box_gets_the_round_and_a_generator_that_follows_the_seed(tmp_path):
    """Each query has other numbers, which depend neither on observations nor on separate processes."""
    (tmp_path / "box.py").write_text(BOX)
    log = tmp_path / "box.py.log"

    def model(name, seed=0, metrics=(), **keys):
        log.unlink(missing_ok=True)
        problem = {"kind": "function", "function": f"{tmp_path}/box.py:cost", "dim": 2, **keys}
        changes = {"problem": problem, "algorithm": ZEROTH_ORDER, "record": {"metrics": metrics}, "seed": seed}
        return fedsim.run(RUN | changes, folder=tmp_path / name).model().tolist()

    first = model("first")
    rounds, numbers = np.loadtxt(log).T
    assert rounds.tolist() == [0] * (len(rounds) // 2) + [1] * (len(rounds) // 2)
    assert len(set(numbers)) == len(numbers)
    assert first == model("observed", metrics=["loss"]) == model("workers", workers=2) != model("other", seed=1)

    ranking = {"kind": "ranking", "function": f"{tmp_path}/box.py:order", "dim": 2}
    method = {"kind": "zo_rank_sgd", "eta": 0.1, "mu": 0.01, "m": 4, "k": 2}
    changes = {"topology": {"kind": "server", "n": 2}, "problem": ranking, "algorithm": method}
    assert len({fedsim.run(RUN | changes, folder=tmp_path / name).digest for name in "ab"}) == 1


@pytest.mark.parametrize(
    ("method", "eta", "every", "diverges"),
    [
        ("gradient_tracking", 0.1, 1, False),
        ("dgd", 0.1, 1, False),
        ("dgd", 0.001, 50, False),
        ("dgd", 2.3, 1, True),
        ("dgd", 2.3, 50, True),
    ],
)
def test_a_start_at_the_minimiser_is_no_divergence(method, eta, every, diverges, tmp_path):
    """Stable methods leave the minimiser, and return or level off. An unstable step size still gets its note."""
    centres = np.random.default_rng(0).normal(size=(6, 3))
    result = final_result(
        fedsim.run,
        topology={"kind": "ring", "n": 6},
        problem={"kind": "quadratic", "centres": centres - centres.mean(axis=0)},
        algorithm={"kind": method, "eta": eta},
        schedule={"horizon": 50},
        record={"every": every},
        folder=tmp_path,
    )
    assert 0 < result.metrics["distance"][0] < 1e-6 * result.last("distance")
    assert any("diverges" in note for note in result.facts["notes"]) == diverges
