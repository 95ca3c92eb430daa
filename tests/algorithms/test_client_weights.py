"""`problem.weights` acts in a server's means, and never scales the clients' local work."""

import numpy as np
import pytest
import torch

import fedsim

SGD = {"optimiser": {"kind": "sgd", "step": 0.2}, "local_steps": 2}
ETA = {"eta": 0.2, "local_steps": 2}
DIRECTIONS = {"estimator": {"kind": "coordinate"}}
WITHOUT_WEIGHTS = {
    "fltrust": ETA,
    "sign_sgd": {"eta": 0.1, "momentum": 0.5},
    "median_sgd": {"eta": 0.2, "tau": 0.3},
    "local_only": SGD,
    "ifca": {**SGD, "clusters": 2},
}
WITH_WEIGHTS = {
    **dict.fromkeys(("fedavg", "fedprox", "scaffold", "fednova", "diloco", "ditto", "pfedme", "fedavg_ft"), SGD),
    **dict.fromkeys(("fedzo", "fedprox_zo", "scaffold_zo"), SGD | DIRECTIONS),
    "feddyn": {**SGD, "alpha": 0.3},
    "dp_fedavg": ETA,
    "decomfl": {**ETA, "mu": 1e-3},
    "dane": {"mu": 0.5},
    "fednl": {},
    "allreduce_sgd": {"eta": 0.2},
    "dp_gd": {"eta": 0.2},
    "diff2_gd": {"eta": 0.2, "restart_period": 2},
    **{kind: {"eta": 0.2, "compress": {"kind": "identity"}} for kind in ("ef21", "diana")},
}
HIDDEN = {"model": "mlp", "hidden": [4]}
WITH_LAYERS = {
    "moon": (SGD, HIDDEN),
    "heterofl": ({**SGD, "rates": [0.5]}, HIDDEN),
    **dict.fromkeys(("fedper", "fedrep"), (SGD, {**HIDDEN, "local": ["2.bias"]})),
}
WEIGHTS = [[3, 1, 2], [0, 1, 1], [1, 3, 0]]


def models(kind, options, weights, owners=(0, 1, 2), network=False, **keys):
    """Return the models after three rounds, if client i has the records number `owners[i]`."""
    rng = np.random.default_rng(0)
    features, labels = rng.normal(size=(3, 4, 2)), np.array([[0, 1, 1, 1], [1, 0, 0, 1], [0, 0, 1, 0]])
    data = features[list(owners)].reshape(-1, 2), labels[list(owners)].ravel()
    problem = {"kind": "module", "model": "softmax"} if network else {"kind": "logistic"}
    problem |= {"l2": 0.1, "data": data, "partition": np.arange(len(data[1])).reshape(-1, 4), "weights": weights}
    problem |= keys
    *_, last = fedsim.steps(
        topology={"kind": "server", "n": len(owners)},
        problem=problem,
        algorithm={"kind": kind, **options},
        schedule={"horizon": 3},
    )
    return last.state


def assert_close(got, expected):
    assert expected.any()
    torch.testing.assert_close(got, expected, rtol=1e-7, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "network"), [*((kind, kind == "ifca") for kind in WITHOUT_WEIGHTS), ("fltrust", True)]
)
def test_a_method_without_weights_gives_the_same_models_for_all_weights(kind, network):
    """Even a client of weight 0 trains."""
    field = "models" if kind == "ifca" else "x"
    expected = getattr(models(kind, WITHOUT_WEIGHTS[kind], "uniform", network=network), field)
    for weights in WEIGHTS:
        assert_close(getattr(models(kind, WITHOUT_WEIGHTS[kind], weights, network=network), field), expected)


@pytest.mark.parametrize(("kind", "options"), [*WITH_WEIGHTS.items(), ("dane", {"mu": 0})])
def test_a_weight_counts_like_as_many_equal_clients(kind, options):
    """A client of weight 0 counts like none."""
    # DANE without a proximal term needs every f_i to be strongly convex.
    for weights in WEIGHTS[:1] if options == {"mu": 0} else WEIGHTS:
        expected = models(kind, options, "uniform", owners=np.repeat(range(3), weights)).x[0]
        assert_close(models(kind, options, weights).x[0], expected)


@pytest.mark.slow
@pytest.mark.parametrize("kind", WITH_LAYERS)
def test_a_weight_counts_like_equal_clients_in_methods_for_networks(kind):
    """The models of the last client are compared, since personal layers differ."""
    options, keys = WITH_LAYERS[kind]
    for weights in WEIGHTS[:2]:
        expected = models(kind, options, "uniform", np.repeat(range(3), weights), network=True, **keys).x[-1]
        assert_close(models(kind, options, weights, network=True, **keys).x[-1], expected)


def test_a_client_of_weight_0_trains_its_personal_model():
    """In Ditto without a proximal term, it does not depend on the other clients."""
    options = {**SGD, "gamma": 0}
    assert_close(models("ditto", options, [0, 1, 1]).own, models("ditto", options, "uniform").own)


def test_the_surrogates_of_fzoos_have_the_clients_own_losses():
    """The first values of each client are those at its starting point."""
    options = {"features": 8, "local_steps": 1, "initial": 2, "server_active": 0, "length_scale": 1.0}
    assert_close(models("fzoos", options, [0, 1, 3]).values[:, :3], models("fzoos", options, "uniform").values[:, :3])


def test_the_loss_still_leaves_out_a_client_of_weight_0(tmp_path):
    """Its factor is only 1 while it trains."""
    features, labels = np.array([[1.0], [2.0], [-1.0], [3.0]]), np.array([0, 1, 1, 0])
    problem = {"kind": "logistic", "data": (features, labels), "partition": [[0, 1], [2, 3]], "weights": [0, 1]}
    sections = {"topology": {"kind": "server", "n": 2}, "problem": problem, "schedule": {"horizon": 2}}
    result = fedsim.run(sections, algorithm={"kind": "fedavg", **SGD}, folder=tmp_path)
    margins = (2 * labels - 1)[2:] * (features[2:] @ result.model())
    assert result.last("loss") == pytest.approx(np.log1p(np.exp(-margins)).mean())
