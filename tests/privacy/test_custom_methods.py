"""Custom private methods have the guarantees of the built-in ones."""

from pathlib import Path

import pytest
from support.cases import without_trials

import fedsim
from fedsim.tools.audit.audit import audit_run

EXAMPLE = (Path(__file__).parents[2] / "docs" / "examples" / "noisy.py").read_text()
MORE = """

from fedsim import Mean


@dataclass(frozen=True)
class Leaky(Descent):
    async def round(self, s, k, f, rng):
        await Mean(f.gradient(s.x))
        return await super().round(s, k, f, rng)


@dataclass(frozen=True)
class OnGraph(Descent):
    needs = ("edges",)
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a class of the guide's example, or a built-in method."""
    (tmp_path / "noisy.py").write_text(EXAMPLE + MORE)

    def result(algorithm, trust="central"):
        is_custom = isinstance(algorithm, str)
        return fedsim.run(
            topology={"kind": "server", "n": 3},
            problem={"kind": "logistic", "data": {"kind": "synthetic_classification", "samples": 80, "dim": 2}},
            algorithm={"kind": f"{tmp_path}/noisy.py:{algorithm}"} if is_custom else algorithm,
            privacy={"delta": 1e-5, "multipliers": {"gradient" if is_custom else "refresh": 4}, "trust": trust},
            schedule={"horizon": 4},
            folder=tmp_path / (algorithm if is_custom else "built-in"),
        )

    return result


@pytest.mark.slow
@pytest.mark.parametrize(("name", "trust"), [("Descent", "central"), ("LocalMedian", "local")])
@without_trials
def test_a_copy_of_private_descent_has_its_epsilon_and_passes_the_audit(run, name, trust):
    """So does a method in which every client adds noise before the server sees its row."""
    custom, built_in = run(name, trust), run({"kind": "dp_gd", "eta": 0.1, "clip_grad": 1}, trust)
    assert custom.metrics.epsilon.tolist() == built_in.metrics.epsilon.tolist()
    assert not any("epsilon only covers" in note for note in custom.facts["notes"])
    verdict = audit_run(custom.folder, trials=400)
    assert verdict.broken is None
    assert verdict.reach["gradient"] == pytest.approx(1)


@without_trials
def test_messages_without_noise_are_reported(run):
    """Epsilon does not cover them, and local noise does not fit a guarantee for a trusted server."""
    assert any("also sends Mean without noise" in note for note in run("Leaky").facts["notes"])
    with pytest.raises(fedsim.RunError, match="Set trust: local"):
        run("LocalMedian")


def test_the_needs_of_a_private_method_are_checked(run):
    """A method that needs edges cannot run on a server."""
    with pytest.raises(fedsim.InputError, match="OnGraph needs"):
        run("OnGraph")
