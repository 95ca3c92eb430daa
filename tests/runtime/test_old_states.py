"""The loop of a run keeps nothing that would hold a large state of an earlier round in memory."""

import weakref
from dataclasses import dataclass

import fedsim

DIM = 50_000


@dataclass
class State:
    x: fedsim.Rows


def test_an_observation_does_not_keep_the_models_of_its_round(tmp_path):
    """A round that deletes its old models frees them, although they were observed just before."""
    is_kept = []

    @dataclass(frozen=True)
    class Sparing(fedsim.SyncAlgorithm):
        async def start(self, x0, f, rng):
            return State(x0 + 1)

        async def round(self, s, k, f, rng):
            old = weakref.ref(s.x.untyped_storage())
            x = s.x / 2
            del s.x
            if f.dim == DIM:  # The trials before the run have a small problem.
                is_kept.append(old() is not None)
            return State(x)

    problem = {"kind": "quadratic", "dim": DIM, "shape": "diagonal"}
    sections = {"topology": {"kind": "ring", "n": 3}, "schedule": {"horizon": 3}, "engine": {"block": 3}}
    fedsim.run(problem=problem, algorithm=Sparing(), **sections, folder=tmp_path)
    assert is_kept == [False] * 3
