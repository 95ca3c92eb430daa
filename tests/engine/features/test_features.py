"""What features of a run can do, with ones that are made here."""

import re
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from support.common_problem import CENTRES, DIM, RING, H, N, Quadratic
from support.runs import started_runner

from fedsim.algorithms.dproxsgt import GradientTracking
from fedsim.api.requests import Mix
from fedsim.engine.feature import Bound, Feature
from fedsim.engine.features import order as features
from fedsim.engine.features.order import Entry
from fedsim.parallel.layout import Layout
from fedsim.topology.mixing import mixing_matrix


class Doubled(Feature):
    """Doubles what is sent, and halves the answer."""

    name = "doubled"

    def answer(self, requests, pass_on):
        if not isinstance(requests[0], Mix):
            return pass_on(requests)
        return [answer / 2 for answer in pass_on([replace(request, v=2 * request.v) for request in requests])]


class Rest(Feature):
    """Node 0 rests in every second round, and the run ends after `last` rounds; a further one is undone."""

    name = "rest"

    def __init__(self, last):
        self.last, self.calls = last, []

    def join(self, run):
        self.run = run

    def present(self):
        return np.arange(N) > 0 if self.run.round % 2 else None

    def exchanged(self, ends, sizes):
        self.calls.append(0 in ends[0])

    def check_bounds(self):
        return Bound("gradients", exceeded=True) if self.run.round >= self.last else None

    def undo_round(self):
        self.calls.append("undone")

    def save(self):
        return {"rest.last": np.array(self.last)}

    def load(self, saved):
        self.last = int(saved["rest.last"])


@pytest.fixture(autouse=True)
def _listed(monkeypatch):
    added = Entry("doubled", "tests.engine.test_features:Doubled"), Entry("rest", "tests.engine.test_features:Rest")
    monkeypatch.setattr(features, "FEATURES", (*features.FEATURES, *added))


def played(rounds, *chosen, block="auto"):
    """Return gradient tracking after some rounds."""
    layout, x0 = Layout(RING), torch.zeros(N, DIM, dtype=torch.float64)
    matrices = {"W": mixing_matrix(RING)}
    return started_runner(
        GradientTracking(eta=0.01), Quadratic(H, CENTRES), layout, matrices, x0, 0, block, features=chosen, until=rounds
    )


def test_a_feature_sees_requests_and_answers():
    """One that doubles messages and halves answers changes no bit, with one block and with several."""
    expected = played(4).outputs()
    assert torch.equal(played(4, Doubled()).outputs(), expected)
    assert torch.equal(played(4, Doubled(), block=2).outputs(), expected)


def test_a_feature_leaves_out_nodes_and_ends_a_run():
    """A node that is left out sends nothing, a round beyond a bound is undone, and checkpoints have what it saves."""
    rest = Rest(last=3)
    player = played(9, rest)
    assert (player.now, player.reached_limit) == (3, "gradients")
    assert rest.calls[:2] == [True, True]
    assert rest.calls[-1] == "undone"
    assert False in rest.calls
    assert torch.equal(player.outputs(), played(3, Rest(last=9)).outputs())
    again = played(0, Rest(last=9))
    again.load(player.save())
    assert again.feature("rest").last == 3


def test_the_feature_of_the_design_page_excludes_nodes(monkeypatch):
    """In ten rounds, two nodes skip rounds 0 and 5, and compute four gradients fewer."""
    page = Path(__file__).parents[3] / "docs" / "design.md"
    module = ModuleType("example")
    monkeypatch.setitem(sys.modules, "example", module)
    exec(re.findall(r"```python\n(\"\"\".*?)```", page.read_text(), re.DOTALL)[0], module.__dict__)
    (line,) = re.findall(r"^ *Entry\(.*", page.read_text(), re.MULTILINE)
    added = eval(f"[{line}]".replace("fedsim.engine.features.breaks", "example"), {"Entry": Entry})
    monkeypatch.setattr(features, "FEATURES", (*features.FEATURES, *added))
    assert features.sections() == {"breaks": module.Breaks}
    gradients = [played(10, *chosen).counts.gradients for chosen in ([], [module.Breaks([0, 3], 5)])]
    assert gradients[0] - gradients[1] == 4


def test_features_are_called_in_the_order_of_the_list():
    """It does not matter in which order a scenario names them; one that is missing in the list is an error."""
    names = [name for name, *_ in features.FEATURES]
    active = played(1, Rest(last=9), Doubled())._features._active
    assert list(active) == sorted(active, key=names.index)
    Rest.name = "unlisted"
    try:
        with pytest.raises(ValueError, match=r"unlisted: no such feature in .*features/order\.py; add a line"):
            played(0, Rest(last=9))
    finally:
        Rest.name = "rest"


def test_a_sum_over_ranks_of_one_rank_is_its_own():
    """`Run.total` needs no message in a single process."""
    numbers = np.arange(N)
    rest = Rest(last=9)
    played(0, rest)
    assert rest.run.total(numbers) is numbers
