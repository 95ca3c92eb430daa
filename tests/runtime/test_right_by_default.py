"""Default settings give the right result or an error, where a wrong one would be easy to overlook."""

import numpy as np
import pytest
import torch
from support.runs import prepared_run

import fedsim
from fedsim.runtime.observing.custom_scores import CustomScore
from fedsim.scenario.load import load_study
from fedsim.study.plan import fitted_to_problem

RING = {"kind": "ring", "n": 4}
SERVER = {"kind": "server", "n": 2}
TOO_FAST = {
    "topology": SERVER,
    "problem": {"kind": "quadratic", "centres": [[1.0], [3.0]]},
    "algorithm": {"kind": "fedavg", "lr": 2.2, "local_steps": 1},
    "schedule": {"horizon": 30},
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_a_loss_that_keeps_growing_is_a_divergence():
    """A run and its repetition by `resume` raise an error that has the results. In a study, it is a result."""
    for call in lambda: fedsim.run(TOO_FAST, folder="run"), lambda: fedsim.resume("run"):
        with pytest.raises(fedsim.Diverged, match=r"loss grew from 2.5 to .*: the run diverges") as caught:
            call()
        assert caught.value.result.outcome == "diverged"
    study = fedsim.run(TOO_FAST, variants={"fast": {}, "slow": {"algorithm.lr": 0.5}})
    assert [run.outcome for run in study.runs] == ["diverged", "finished"]


@pytest.mark.slow
def test_a_noise_floor_and_a_moving_target_are_no_divergence():
    """Both raise the loss more than tenfold."""
    X = np.random.default_rng(0).normal(size=(400, 3))
    private = {
        "problem": {"kind": "least_squares", "data": (X, 0.01 * X[:, 0])},
        "algorithm": {"kind": "dp_gd", "eta": 0.2, "clip_grad": 5},
        "privacy": {"epsilon": 1, "delta": 1e-5, "relation": "zero_out"},
    }
    moving = {
        "problem": fedsim.Formula(lambda node, x, round: (x - node) @ (x - node) + 2.0**round, 2, {"x": 1}),
        "algorithm": {"kind": "fedavg", "lr": 0.1},
    }
    for sections in private, moving:
        result = fedsim.run(TOO_FAST | sections, record={"metrics": ["loss"]})
        assert result.last("loss") > 10 * result.metrics["loss"][0]
        assert result.outcome == "finished"
        assert "diverges" not in str(result.facts["notes"])


@pytest.mark.slow
def test_weight_decay_on_a_pretrained_network_is_no_divergence():
    """The loss rises from almost 0 towards that of the penalised minimiser."""
    X = torch.linspace(1, 3, 40)[:, None] * torch.tensor([1.0, -1.0]).repeat(20)[:, None]
    model = torch.nn.Linear(1, 2, bias=False)
    model.weight.data = torch.tensor([[0.0], [8.0]])
    result = fedsim.run(
        topology=RING,
        problem=fedsim.Network(model, (X, (X[:, 0] > 0).long())),
        algorithm={"kind": "decentralized_sgd", "eta": 0.1, "optimiser": {"kind": "sgd", "weight_decay": 0.2}},
        schedule={"horizon": 40},
    )
    assert result.last("loss") > 100 * result.metrics["loss"][0]
    assert result.outcome == "finished"


@pytest.mark.slow
def test_the_answer_names_the_key_of_the_channel_that_differs():
    """The default of `channel.missing` is no difference."""
    variants = {"extra": {}, "nids": {"algorithm.kind": "nids", "channel.noise": 0.01}}
    sections = {"problem": {"kind": "quadratic"}, "algorithm": {"kind": "extra"}, "schedule": {"horizon": 5}}
    answer = str(fedsim.answer(fedsim.run(topology=RING, variants=variants, **sections).folder))
    assert "no fair comparison, because channel.noise differs" in answer
    assert "channel.missing" not in answer


@pytest.mark.slow
def test_models_that_noise_has_spread_have_not_drifted_apart():
    """The noise of the channel leaves each node far worse than at the start."""
    sections = {
        "topology": {"kind": "ring", "n": 40},
        "problem": {"kind": "quadratic", "dim": 3},
        "channel": {"noise": 5},
    }
    result = fedsim.run(sections, algorithm={"kind": "dgd", "eta": 0.02}, schedule={"horizon": 100})
    assert result.outcome == "finished"


@pytest.mark.slow
def test_a_matrix_that_is_not_symmetric_gets_no_advice_of_smaller_steps():
    """They diverge, too."""
    sections = {"topology": {"kind": "exponential", "n": 16, "directed": True}, "problem": {"kind": "quadratic"}}
    with pytest.raises(fedsim.Diverged, match=r"not symmetric.*Use symmetric weights") as caught:
        fedsim.run(sections, algorithm={"kind": "nids", "eta": 0.001}, schedule={"horizon": 300})
    assert not caught.value.advice


@pytest.mark.parametrize("outputs", [[1.0, 2.5, 2.0, 7.0], [0.0] * 4])
@pytest.mark.parametrize("labels", [[1.0, 2.0, 4.0, 8.0], [3.0] * 4])
def test_a_score_in_numpy_pairs_each_output_with_its_label(outputs, labels):
    """Correct scores keep their values, also if the order of the labels does not affect them."""
    o, y = np.array(outputs), np.array(labels)
    cases = [
        (lambda o, y: np.abs(o.numpy() - y.numpy()).sum(), np.abs(o - y).sum()),
        (lambda o, y: np.abs(np.asarray(o)[:, 0] - np.asarray(y)).sum(), np.abs(o - y).sum()),
        (lambda o, y: y.numpy()[np.argsort(o.numpy()[:, 0])[-2:]].sum(), y[np.argsort(o)[-2:]].sum()),
        (lambda o, y: o.numpy().mean() - y.numpy().mean(), o.mean() - y.mean()),
    ]
    for function, expected in cases:
        assert CustomScore("mine", function)(torch.tensor(o)[:, None], torch.tensor(y)) == pytest.approx(expected)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["gossip_sgd", "a2cid2"])
def test_gossip_on_unequal_nodes_minimises_the_plain_mean(kind):
    """`false` gives the published bias towards the fast nodes."""
    sections = {"topology": RING, "problem": {"kind": "quadratic", "centres": [[0.0], [10.0]] * 2}}
    schedule = {"horizon": 4000, "node_rates": [1, 0.25] * 2}
    for keys, expected in ({}, 5), ({"equalise_speeds": False}, 2):
        result = fedsim.run(sections, algorithm={"kind": kind, "step": 0.005, **keys}, schedule=schedule)
        assert result.model()[0] == pytest.approx(expected, abs=0.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "sdp"),
        ({"rates": {"kind": "uniform"}}, "uniform"),
        ({"baselines": ["gossip_sgd"]}, None),
        ({"topology": {"kind": "ring", "n": 2001}}, None),
    ],
)
def test_all_gossip_gets_optimal_rates_if_dadao_is_a_baseline(changes, expected):
    """The scenario's rates win, and the graph must suit the solver."""
    scenario = {
        "topology": {"kind": "barbell", "clique": 3},
        "problem": {"kind": "quadratic", "dim": 2},
        "algorithm": {"kind": "a2cid2"},
        "baselines": ["dadao", "nids"],
        "select": {"to": "distance=1e-4", "cost": "communications", "budget": 100},
    }
    for run in fitted_to_problem(load_study(scenario | changes)).runs:
        assert (run.rates or {}).get("kind") == (None if run.variant == "nids" else expected)


@pytest.mark.parametrize(
    "overrides",
    [
        ["algorithm.participants=1.0"],
        ["sweep={algorithm.participants: [0.5, 1.0]}"],
        ["algorithm.kind=mine.py:Mine", "algorithm.participants=1.0"],
    ],
)
def test_a_share_of_all_participants_is_an_error(overrides, tmp_path, monkeypatch):
    """1.0 would be a single client."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("from fedsim.algorithms.fedavg import FedAvg\nclass Mine(FedAvg): pass")
    with pytest.raises(fedsim.InputError, match=r"algorithm.participants: got 1.0"):
        load_study(TOO_FAST, overrides=overrides)


def test_a_custom_problem_confirms_its_equal_weights_for_federated_averaging():
    """Other methods do not weight records, and their use of the problem confirms nothing."""
    problem = fedsim.Formula(lambda node, x: x.square().expand(1 + node), 2, {"x": 1}, records=[1, 2])
    prepared_run(TOO_FAST | {"problem": problem, "algorithm": {"kind": "allreduce_sgd", "eta": 0.1}})
    assert problem.scale.tolist() == [1, 1]
    with pytest.raises(fedsim.InputError, match=r"To confirm equal weights, set scale = np.ones\(n\)"):
        prepared_run(TOO_FAST | {"problem": problem})
    problem.scale = np.ones(2)
    prepared_run(TOO_FAST | {"problem": problem})


def test_a_recording_with_negative_numbers_says_what_it_holds():
    """They are usually logits."""
    np.save("scores.npy", np.random.default_rng(0).normal(size=(20, 4)))
    problem = {"kind": "router_scores", "file": "scores.npy"}
    replay = TOO_FAST | {"algorithm": {"kind": "router_replay"}}
    with pytest.raises(fedsim.InputError, match=r"problem.file_holds: missing"):
        prepared_run(replay | {"problem": problem})
    prepared_run(replay | {"problem": problem | {"file_holds": "scores"}})
