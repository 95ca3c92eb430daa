"""Every epsilon comes with its conditions, and the total of a study covers its folder."""

import math

import pytest

import fedsim
from fedsim.privacy.gaussian import epsilon_of, mu_of
from fedsim.privacy.statement import statement
from fedsim.results.comparison.tables import written

pytestmark = pytest.mark.slow

PRIVATE = {
    "topology": {"kind": "server", "n": 4},
    "problem": {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "rows"}},
    "algorithm": {"kind": "dp_gd", "eta": 0.5, "clip_grad": 1.0},
    "privacy": {"epsilon": 2, "delta": 1e-5},
    "schedule": {"horizon": 3},
}


def test_a_study_states_its_weakest_trust_and_tables_that_of_each_variant(tmp_path):
    """One run with seeded noise makes the total that of a simulation."""
    variants = {"server": {"privacy.secure_noise": True}, "alone": {"privacy.trust": "local"}}
    study = fedsim.run(PRIVATE, variants=variants, folder=tmp_path)
    text = " ".join(statement(study.facts))
    for condition in ("one record is replaced", "not from the server (weakest trust: central)", "protects nobody"):
        assert condition in text
    assert "not covered" in text

    frames = [fedsim.compare(study, at="round=3", columns=columns) for columns in ("epsilon", "loss,epsilon")]
    for table in (str(study), *(written(frame, form) for frame in frames for form in ("markdown", "latex"))):
        for name, trust in (("server", "central"), ("alone", "local")):
            assert (
                f"{name}: epsilon holds at delta = 1e-05, if one record is replaced by another one (trust: {trust})"
                in table
            )
    assert "(trust: central). " in " ".join(str(study).split())
    assert "(trust: local), in a simulation that protects nobody" in str(study)
    assert frames[0]["privacy_trust"].to_dict() == {"server": "central", "alone": "local"}
    assert ",1e-05,local" in written(frames[0], "csv")


def test_the_total_covers_replaced_runs_and_names_those_of_another_kind(tmp_path):
    """Equal Gaussian budgets compose with the square root of their number."""

    def swept(steps, **privacy):
        sections = PRIVATE | {"privacy": PRIVATE["privacy"] | privacy}
        return fedsim.run(sections, sweep={"algorithm.eta": steps}, folder=tmp_path)

    other = swept([0.1, 0.2], relation="zero_out")
    names = [run.folder.name for run in other.runs]
    swept([0.1, 0.2], trust="central")
    study = swept([0.3, 0.4, 0.5], trust="local")
    total = study.facts["privacy"]
    assert (total["runs"], total["trust"], total["left_out"]) == (5, "central", names)
    assert total["epsilon"] == pytest.approx(epsilon_of(math.sqrt(5) * mu_of(2, 1e-5), 1e-5))
    assert f"the total leaves out the runs in {', '.join(names)}" in str(study)


@pytest.mark.parametrize("rate", [0.1, 1])
def test_the_calibration_of_the_paper_says_that_it_ignores_sampling(tmp_path, rate):
    """It then uses less than a fifth of the budget."""
    method = PRIVATE["algorithm"] | {"kind": "dp_sgd", "batch_rate": rate}
    result = fedsim.run(PRIVATE, algorithm=method, overrides=["privacy.calibration=paper"], folder=tmp_path)
    has_note = "most of the budget stays unused" in str(result.facts["notes"])
    assert has_note == (result.last("epsilon") < 0.4) == (rate < 1)
