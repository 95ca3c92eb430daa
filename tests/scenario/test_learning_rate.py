"""`algorithm.lr` names every step size, and no setting is dropped without a warning."""

from pathlib import Path

import pytest
import yaml

import fedsim
from fedsim.algorithms.sgd import DecentralizedSGD
from fedsim.algorithms.spaces import step_key
from fedsim.components import registry
from fedsim.scenario.load import load_study

BASE = {"topology": {"kind": "ring", "n": 4}, "problem": {"kind": "quadratic"}, "schedule": {"horizon": 2}}
TABLE = {"kind": "logistic", "data": {"kind": "breast_cancer"}}


def loaded(algorithm, overrides=(), **sections):
    return load_study(BASE | {"algorithm": algorithm} | sections, overrides=overrides)


@pytest.mark.parametrize(
    ("kind", "released"),
    [
        ("extra", {"eta": 0.3}),
        ("a2cid2", {"step": 0.3}),
        ("fedavg", {"optimiser": {"kind": "sgd", "step": 0.3}}),
        ("fedzo", {"optimiser": {"kind": "adam", "step": 0.3}}),
        ("fd_sgd", {"step": 0.3}),
        ("dgd", {"eta": 0.3}),
    ],
)
def test_both_spellings_give_the_same_scenario(kind, released):
    """The folder and the hashes have the method's own name."""
    new, old = (loaded({"kind": kind, **keys}).runs[0] for keys in ({"lr": 0.3}, released))
    assert (new.algorithm, new.digest(), new.key()) == (old.algorithm, old.digest(), old.key())


def test_only_methods_without_a_step_size_lack_lr():
    """A new method cannot lose its `lr` unnoticed."""
    lacking = {k for k in registry.kinds("algorithm") if step_key(registry.find("algorithm", k, Path())) is None}
    assert lacking == {
        *("dadao", "randomised_gossip", "accelerated_gossip", "continuized", "msda", "opapc", "adom_plus", "admm"),
        "relaxed_admm",
        *("own_client", "fednl", "cbo", "router_replay"),
    }


@pytest.mark.parametrize(("first", "second"), [("lr", "eta"), ("eta", "lr")])
def test_the_later_layer_wins_under_either_name(first, second):
    """Variants, overrides and cells replace the file's value, and an override narrows the axis of the other name."""
    section = {"kind": "extra", first: 0.1}
    key = f"algorithm.{second}"
    swept = {f"algorithm.{first}": [0.3, 0.4]}
    studies = [
        loaded(section, variants={"A": {key: 0.2}}),
        loaded(section, {key: 0.2}),
        loaded(section, sweep={key: [0.2]}),
        loaded(section, {key: 0.2}, sweep=swept),
        loaded(section, {f"sweep.{key}": [0.2]}, sweep=swept),
    ]
    assert [[run.algorithm for run in study.runs] for study in studies] == [[{"kind": "extra", "eta": 0.2}]] * 5


def test_lr_reaches_schedules_other_optimisers_and_objects():
    """It works wherever the key of the step size can stand."""
    schedule = {"kind": "cosine", "from": 0.1}
    (run,) = loaded({"kind": "fedavg", "lr": schedule}, {"algorithm.lr.from": 0.5}).runs
    assert run.algorithm["optimiser"]["step"] == {"kind": "cosine", "from": 0.5}
    (run,) = loaded({"kind": "fedavg", "lr": 1}, {"algorithm.optimiser.kind": "adam", "algorithm.lr": 0.2}).runs
    assert run.algorithm["optimiser"] == {"kind": "adam", "step": 0.2}
    (run,) = loaded(DecentralizedSGD(eta=0.1), sweep={"algorithm.lr": [0.7]}).runs
    assert run.provided.algorithm.eta == 0.7


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        ({"kind": "extra", "lr": 0.1, "eta": 0.2}, "algorithm.lr: it is another name of algorithm.eta"),
        ({"kind": "fedavg", "lr": 0.1, "optimiser": {"kind": "sgd", "step": 1}}, "another name of algorithm.optimiser"),
        ({"kind": "admm", "lr": 0.1}, "algorithm.lr: ADMM has no step size"),
        ({"kind": "fedavg"}, "missing. Set the step size, whose other name is algorithm.lr, or let fedsim tune it"),
        ({"kind": "feddyn", "lr": 0.1}, "algorithm.alpha: this key is missing. Set it, or let fedsim tune it"),
    ],
)
def test_errors_about_step_sizes_say_what_to_do(algorithm, message):
    """Two spellings, a method without a step size, and missing keys."""
    with pytest.raises(fedsim.InputError) as error:
        loaded(algorithm)
    assert message in str(error.value)


SGD = {"kind": "decentralized_sgd", "lr": 0.1}
TUNED = {"sweep": {"algorithm.lr": [0.1, 0.2]}, "select": {"metric": "loss"}}
OWN_AXIS = {"sweep": {"algorithm.order": ["mix_first", "step_first"]}}
PRIVATE = {"problem": TABLE, "privacy": {"epsilon": 1, "delta": 1e-5}}


@pytest.mark.parametrize(
    ("algorithm", "changes", "sections", "warning"),
    [
        (SGD, {"algorithm": {"kind": "admm"}}, TUNED, "admm has no step size, so it skips the axis algorithm.lr"),
        (SGD, OWN_AXIS, TUNED, "B: its sweep replaces the common one, and so lacks the axes algorithm.lr"),
        (SGD, {"algorithm.eta": 0.5}, TUNED, "B: the sweep replaces its value of algorithm.eta"),
        (
            SGD | {"clip": 1, "batch": {"size": 2}},
            {"algorithm.kind": "gossip_sgd", "algorithm.lr": 0.1},
            {},
            "gossip_sgd cannot take these parts of the recipe, and runs without them: clipping",
        ),
        (SGD | {"batch": {"size": 2}}, {"algorithm": {"kind": "extra"}}, {}, "removes the other keys: batch."),
        (
            {"kind": "fedavg", "lr": 0.1},
            {"algorithm": SGD},
            {"problem": TABLE},
            "count equally, because this is the default of 'B'. In a separate study, 'A' would weight them by their",
        ),
    ],
)
def test_every_lost_setting_has_one_warning(algorithm, changes, sections, warning):
    """The variant A alone has none."""
    (given,) = loaded(algorithm, variants={"A": {}, "B": changes}, **sections).warnings
    assert warning in given
    assert not loaded(algorithm, variants={"A": {}}, **sections).warnings


def test_a_released_private_run_keeps_its_relation():
    """Without sampling, the default is still replace_one."""
    (run,) = loaded({"kind": "dp_sgd", "lr": 0.1, "batch_rate": 1}, **PRIVATE).runs
    assert run.privacy["relation"] == "replace_one"


def test_warnings_precede_the_first_run_and_are_stored(tmp_path, capsys):
    """A user can stop the study at once, and a reader of the folder sees them, too."""
    early = []
    variants = {"A": {}, "B": {"algorithm.kind": "extra"}}
    progress = lambda *_: early.append(capsys.readouterr().err)
    sections = {"algorithm": SGD | {"order": "mix_first"}, "variants": variants}
    study = fedsim.run(BASE | sections, folder=tmp_path, progress=progress)
    (warning,) = study.facts["notes"]
    assert early[0] == f"warning  {warning}\n"
    assert warning in str(fedsim.answer(study))


FEDAVG = {"kind": "fedavg", "lr": 0.1}


@pytest.mark.parametrize(
    "axes",
    [{"algorithm": [FEDAVG, {"kind": "allreduce_sgd", "lr": 0.1}]}, {"algorithm.robust": [None, {"kind": "median"}]}],
)
def test_all_cells_of_a_sweep_have_the_same_objective(axes):
    """A swept method that prefers uniform weights makes them the default of all cells, as a variant does."""
    sections = {"topology": {"kind": "server", "n": 4}, "problem": TABLE}
    study = loaded(FEDAVG, sweep=axes, **sections)
    assert [run.components["problem"].weights for run in study.runs] == ["uniform", "uniform"]
    assert sum("all nodes count equally, because" in warning for warning in study.warnings) == 1
    with_chosen_weights = loaded(FEDAVG, sweep=axes | {"problem.weights": ["samples"]}, **sections)
    assert not any("problem.weights" in warning for warning in with_chosen_weights.warnings)


@pytest.mark.parametrize(
    "sections",
    [
        {"sweep": {1: [2]}, "baselines": ["extra"], "select": {"metric": "loss"}},
        {"sweep": {1: [2]}, "variants": {"A": {}, "B": OWN_AXIS}},
        {"sweep": {"algorithm.lr": [0.1]}, "variants": {"A": {"sweep": {1: [2]}}}},
    ],
)
def test_a_number_as_a_swept_key_is_an_input_error(sections, tmp_path):
    """Baselines and the sweeps of variants read the keys before they are checked."""
    file = tmp_path / "study.yaml"
    file.write_text(yaml.safe_dump(BASE | {"algorithm": SGD} | sections))
    with pytest.raises(fedsim.InputError, match=r"sweep\.1: no section '1'"):
        load_study(file)


def test_an_empty_data_seed_is_the_default():
    """The data then follows the key `seed`."""
    assert loaded(SGD, seed=7, data_seed=None).runs[0].data_seed == 7
