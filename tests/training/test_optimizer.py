"""In a single process, the optimiser equals those of torch, in the loops that people write."""

import copy
import random
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from training.loops import RECORDS, SGD, flat, loss_of, network, step, through_file

import fedsim
from fedsim import Rows, Shared

BATCHES = [(x[:8], y[:8]) for x, y in RECORDS] * 2
TWINS = {
    "sgd": ({"kind": "sgd", "momentum": 0.8, "weight_decay": 0.2}, torch.optim.SGD),
    "adam": ({"kind": "adam", "weight_decay": 0.2}, torch.optim.Adam),
    "adamw": ({"kind": "adamw", "weight_decay": 0.2}, torch.optim.AdamW),
}


def both(name, model, groups=lambda model: model.parameters(), kind="decentralized_sgd"):
    """Return a model with the optimiser of fedsim, and its copy with that of torch."""
    section, cls = TWINS[name]
    twin = copy.deepcopy(model)
    options = {key: value for key, value in section.items() if key != "kind"}
    ours = fedsim.Optimizer(groups(model), {"kind": kind, "lr": 0.1, "optimiser": section})
    return (model, ours), (twin, cls(groups(twin), lr=0.1, **options))


def assert_same(pairs):
    (model, _), (twin, _) = pairs
    torch.testing.assert_close(flat(model), flat(twin), rtol=0, atol=1e-13)


def without_decay_of_biases(model):
    weights = [p for p in model.parameters() if p.ndim > 1]
    biases = [p for p in model.parameters() if p.ndim == 1]
    return [{"params": biases, "weight_decay": 0.0}, {"params": weights, "weight_decay": 0.4}]


@pytest.mark.parametrize("name", TWINS)
@pytest.mark.parametrize("kind", ["decentralized_sgd", "allreduce_sgd"])
def test_groups_schedulers_accumulation_and_clipping(name, kind):
    """A loop with all of them gives the model of torch's optimiser."""
    pairs = both(name, network(), without_decay_of_biases, kind)
    for model, optimizer in pairs:
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: k / 3 if k < 3 else 0.5**k)
        for batch in BATCHES:
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            loss_of(model, BATCHES[0]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            optimizer.step()
            scheduler.step()
    assert_same(pairs)


def test_a_method_without_an_optimiser_adds_the_decay_to_the_gradient():
    """Gradient tracking on one node is SGD, also with the weight decay of groups."""
    model = network()
    twin = network()
    ours = fedsim.Optimizer(model, {"kind": "gradient_tracking", "lr": 0.1}, groups=without_decay_of_biases(model))
    pairs = (model, ours), (twin, torch.optim.SGD(without_decay_of_biases(twin), lr=0.1))
    for trained, optimizer in pairs:
        for batch in BATCHES:
            step(trained, optimizer, batch)
    ours.eval()
    assert_same(pairs)


class Branches(nn.Module):
    """A frozen layer, a layer that every second batch uses, and one that is never used."""

    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(5, 5).requires_grad_(False)
        self.head = nn.Linear(5, 3)
        self.sometimes = nn.Linear(5, 3)
        self.never = nn.Linear(2, 2)
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        hidden = self.frozen(x)
        return self.head(hidden) + (self.sometimes(hidden) if self.calls % 2 else 0)


@pytest.mark.parametrize("name", TWINS)
def test_frozen_and_unused_parameters_stay_as_in_torch(name):
    """Neither weight decay nor momentum moves a parameter without a gradient."""
    pairs = both(name, Branches().double())
    for model, optimizer in pairs:
        for batch in BATCHES:
            step(model, optimizer, batch)
    assert_same(pairs)


@pytest.mark.parametrize("unscales", [False, True])
def test_a_grad_scaler_skips_an_overflow(unscales):
    """The scale leaves no trace in the model, with and without an own call of `unscale_`."""
    pairs = both("sgd", network().float())
    for model, optimizer in pairs:
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        for number, (x, y) in enumerate(BATCHES):
            optimizer.zero_grad()
            scaler.scale(loss_of(model, (x.float(), y)) * (torch.inf if number == 2 else 1)).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 512
    (model, ours), (twin, _) = pairs
    torch.testing.assert_close(flat(model), flat(twin), rtol=0, atol=1e-6)
    assert ours.counts["skipped"] == 1


def test_autocast_and_no_grad_of_the_script_do_not_reach_the_method():
    """A step inside of these contexts equals one outside."""
    models = [network().float(), network().float()]
    for is_inside, model in enumerate(models):
        optimizer = fedsim.Optimizer(
            model, {"kind": "diloco", "lr": 0.1, "local_steps": 2, "optimiser": {"kind": "muon"}}, "server"
        )
        for x, y in BATCHES:
            optimizer.zero_grad()
            loss_of(model, (x.float(), y)).backward()
            with torch.autocast("cpu", enabled=bool(is_inside)), torch.set_grad_enabled(not is_inside):
                optimizer.step()
    assert torch.equal(flat(models[0]), flat(models[1]))


def test_small_steps_of_a_short_type_add_up():
    """The method keeps float32, so a step below the precision of bfloat16 is not lost."""
    weight = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    optimizer = fedsim.Optimizer([weight], {"kind": "decentralized_sgd", "lr": 2**-10})
    for _ in range(64):
        weight.grad = torch.ones_like(weight)
        optimizer.step()
    assert weight.tolist() == [1 - 2**-4] * 2


def generators():
    return torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate()  # noqa: NPY002


def test_the_generators_of_the_script_are_not_touched():
    """A random compressor, an evaluation and a checkpoint neither draw from them nor seed them."""
    model = network()
    before = generators()
    algorithm = {"kind": "diana", "lr": 0.1, "compress": {"kind": "random_k", "ratio": 0.5, "unbiased": True}}
    optimizer = fedsim.Optimizer(model, algorithm, "server")
    for batch in BATCHES:
        step(model, optimizer, batch)
    optimizer.eval()
    optimizer.load_state_dict(optimizer.state_dict())
    assert generators() == before


def test_a_closure_gets_the_same_random_numbers_for_one_batch():
    """Dropout then has one mask in both gradients of DEEPSTORM, and another one in the next step."""
    model = network()
    optimizer = fedsim.Optimizer(model, {"kind": "deepstorm", "lr": 0.1})
    drawn = []

    def closure():
        drawn[-1].append((float(torch.rand(())), np.random.rand(), random.random()))  # noqa: NPY002
        loss_of(model, BATCHES[0]).backward()

    for _ in range(3):
        drawn.append([])
        optimizer.zero_grad()
        optimizer.step(closure)
    assert [len(calls) for calls in drawn] == [1, 2, 2]
    assert [len(set(calls)) for calls in drawn] == [1, 1, 1]
    assert len({calls[0] for calls in drawn}) == 3
    loss_of(model, BATCHES[0]).backward()
    with pytest.raises(fedsim.InputError, match=r"Call step\(closure\)"):
        optimizer.step()


def test_an_evaluation_in_a_round_changes_nothing():
    """`eval` shows the model with the steps of the open round, and `train` returns to the local step."""
    algorithm = {"kind": "fedavg", "lr": 0.1, "local_steps": 2}
    models = [network(norm=True), network(norm=True)]
    for evaluates, model in enumerate(models):
        optimizer = fedsim.Optimizer(model, algorithm, "server")
        for batch in BATCHES:
            step(model, optimizer, batch)
            if evaluates:
                trained = flat(model)
                optimizer.eval()
                assert torch.equal(flat(model), trained)
                with pytest.raises(fedsim.InputError, match=r"Call optimizer.train\(\)"):
                    optimizer.step()
                optimizer.train()
    assert torch.equal(flat(models[0]), flat(models[1]))


@pytest.mark.parametrize("own", [False, True])
@pytest.mark.parametrize(
    ("keys", "n_steps", "shorter"),
    [
        ({"kind": "ditto", "local_steps": 2, "personal": 3}, 3, {"personal": 1}),
        ({"kind": "fedavg", "robust": "median", "local_steps": 5}, 2, {"local_steps": 2}),
    ],
)
def test_an_evaluation_in_a_round_has_the_models_of_a_round_that_ends_there(keys, n_steps, shorter, own):
    shown = []
    for algorithm in keys, keys | shorter:
        model = network(norm=True)
        optimizer = fedsim.Optimizer(model, algorithm | {"lr": 0.1}, "server")
        for batch in BATCHES[:n_steps]:
            step(model, optimizer, batch)
        optimizer.eval(own=own)
        shown.append((flat(model), optimizer.round))
    torch.testing.assert_close(shown[0][0], shown[1][0])
    assert [n_rounds for _, n_rounds in shown] == [0, 1]


def test_an_evaluation_in_a_round_of_pfedme_has_the_common_model_after_its_last_step():
    shown = []
    for local_steps in 1, 3:
        model = network()
        keys = {"kind": "pfedme", "lr": 0.01, "inner_steps": 2, "local_steps": local_steps}
        optimizer = fedsim.Optimizer(model, keys, "server")
        step(model, optimizer, BATCHES[0])
        optimizer.eval()
        shown.append(flat(model))
    torch.testing.assert_close(*shown)
    assert not torch.equal(shown[1], flat(network()))


def test_a_state_from_the_middle_of_a_round_warns_and_restarts_the_round():
    """It is the state of the last complete round."""
    model = network()
    optimizer = fedsim.Optimizer(model, {"kind": "fedavg", "lr": 0.1, "local_steps": 2}, "server")
    for batch in BATCHES[:2]:
        step(model, optimizer, batch)
    after_round = flat(model)
    step(model, optimizer, BATCHES[2])
    with pytest.warns(UserWarning, match="after round 1, without the 1 gradients"):
        state = through_file(optimizer.state_dict())
    optimizer.load_state_dict(state)
    assert optimizer.round == 1
    assert torch.equal(flat(model), after_round)


@dataclass
class History:
    x: Rows
    rounds: Shared = ()


@dataclass(frozen=True)
class SlowingDown(fedsim.SyncAlgorithm):
    step: float = 0.1

    async def start(self, x0, f, rng):
        return History(x0)

    async def round(self, s, k, f, rng):
        gradient = f.gradient(s.x, None, rng)
        divisor = 1 + sum(entry["round"] for entry in s.rounds)
        return History(s.x - self.step * gradient / divisor, (*s.rounds, {"round": k}))


def test_a_state_keeps_python_values():
    """A method with a tuple of dicts in its state continues as if it had not been interrupted."""
    model = network()
    optimizer = fedsim.Optimizer(model, SlowingDown(), "ring")
    for batch in BATCHES[:3]:
        step(model, optimizer, batch)
    resumed_model = network()
    resumed = fedsim.Optimizer(resumed_model, SlowingDown(), "ring")
    resumed.load_state_dict(through_file(optimizer.state_dict()))
    for batch in BATCHES[3:]:
        step(model, optimizer, batch)
        step(resumed_model, resumed, batch)
    assert torch.equal(flat(resumed_model), flat(model))


STORED = Path(__file__).parent / "stored"
STORED_METHODS = {
    "diloco": {"kind": "diloco", "lr": 0.1, "local_steps": 2, "optimiser": {"kind": "adamw"}},
    "choco_sgd": {"kind": "choco_sgd", "lr": 0.1, "gamma": 0.3, "compress": {"kind": "random_k", "ratio": 0.5}},
}


def two_more_steps(name, state=None):
    model = network(norm=name == "choco_sgd")
    optimizer = fedsim.Optimizer(model, STORED_METHODS[name], "server" if name == "diloco" else "ring")
    if state is None:
        for batch in BATCHES[:4]:
            step(model, optimizer, batch)
        state = optimizer.state_dict()
    else:
        optimizer.load_state_dict(state)
    for batch in BATCHES[4:]:
        step(model, optimizer, batch)
    optimizer.eval()
    return state, flat(model)


@pytest.mark.parametrize("name", STORED_METHODS)
def test_stored_states_continue(name):
    """The files have format 1. Never write them again."""
    _, resumed = two_more_steps(name, torch.load(STORED / f"{name}.pt", weights_only=True))
    _, uninterrupted = two_more_steps(name)
    # Records and first weights are sampled in single precision, whose last bit depends on the processor.
    torch.testing.assert_close(resumed, uninterrupted, rtol=0, atol=3e-6)


def unfreeze(model, optimizer):
    model[0].bias.requires_grad_(True)


def clamp(model, optimizer):
    with torch.no_grad():
        model[2].weight.clamp_(-0.1, 0.1)


def clamp_data(model, optimizer):
    for _ in range(17):
        step(model, optimizer, BATCHES[0])
    model[2].weight.data.clamp_(-0.1, 0.1)


def freeze(model, optimizer):
    model[2].weight.requires_grad_(False)


def replace_layer(model, optimizer):
    model[2] = nn.Linear(4, 3).double()


def other_step_size(model, optimizer):
    optimizer.param_groups[1]["lr"] = 0.5


def momentum_of_torch(model, optimizer):
    optimizer.param_groups[0]["momentum"] = 0.9


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (unfreeze, "0.bias was frozen, and is now trained"),
        (clamp, "2.weight was changed outside the optimiser"),
        (clamp_data, "2.weight was changed outside the optimiser"),
        (freeze, "2.weight was trained, and is now frozen"),
        (replace_layer, "2.weight was moved, replaced or sharded"),
        (other_step_size, "Give all groups the same lr"),
        (momentum_of_torch, "Set this option in the algorithm"),
    ],
)
def test_changes_that_the_method_would_ignore_are_rejected(change, message):
    """The next step names the change."""
    model = network()
    model[0].bias.requires_grad_(False)
    optimizer = fedsim.Optimizer(model, SGD, groups=without_decay_of_biases(model))
    step(model, optimizer, BATCHES[0])
    change(model, optimizer)
    with pytest.raises(fedsim.InputError, match=message):
        step(model, optimizer, BATCHES[1])


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        ({"kind": "fedavg", "lr": 0.1, "participants": 1}, "with participants needs rounds in which some nodes"),
        ({"kind": "gradient_tracking", "lr": 0.1, "estimator": {"kind": "saga"}}, "the estimator saga needs"),
        ({"kind": "fedavg", "lr": 0.1, "epochs": 1, "batch": {"size": 2}}, "records: missing"),
        ({"kind": "decentralized_sgd", "lr": [0.1, 0.2]}, "rounds: missing"),
        ({"kind": "decentralized_sgd", "lr": 0.1, "momentun": 1}, "momentun"),
    ],
)
def test_wrong_methods_are_rejected_in_the_constructor(algorithm, message):
    """The error names the key."""
    with pytest.raises(fedsim.FedsimError, match=message):
        fedsim.Optimizer(network(), algorithm)


def test_the_state_of_another_method_is_rejected_and_changes_nothing():
    """The loop continues as if nothing had happened."""
    other = fedsim.Optimizer(network(), {"kind": "gradient_tracking", "lr": 0.3}).state_dict()
    with_adam = fedsim.Optimizer(network(), {"kind": "decentralized_sgd", "lr": 0.3, "optimiser": {"kind": "adam"}})
    pairs = both("sgd", network())
    for wrong in (other, with_adam.state_dict(), pairs[1][1].state_dict()):
        with pytest.raises(fedsim.InputError, match="load_state_dict"):
            pairs[0][1].load_state_dict(wrong)
    for model, optimizer in pairs:
        step(model, optimizer, BATCHES[0])
    assert_same(pairs)


def test_torch_gets_no_tensor_of_another_type_to_load():
    """The marks of a float64 model are float32, of which newer versions of torch would warn."""
    model = network()
    optimizer = fedsim.Optimizer(model, {"kind": "allreduce_sgd", "lr": 0.1, "optimiser": {"kind": "adam"}})
    step(model, optimizer, RECORDS[0])
    entries = []
    optimizer.register_load_state_dict_pre_hook(lambda _, saved: entries.extend(saved["state"].values()))
    optimizer.load_state_dict(optimizer.state_dict())
    assert [type(value) for entry in entries for value in entry.values()] == [bool] * 4


def test_snapshots_follow_tensors_that_begin_to_change():
    """A counted change is found at once. One through `.data` gets a warning at a checkpoint, and is then followed."""
    from fedsim.training.tensors import Snapshots

    model = network()
    frozen = model[0].bias.requires_grad_(False).zero_()
    model.register_buffer("mean", torch.zeros(()))
    tensors = fedsim.Optimizer(model, {"kind": "allreduce_sgd", "lr": 0.1})._other_tensors
    snapshots = Snapshots(tensors)
    for _ in range(8):
        snapshots.take()

    def saved_within_a_round(tensor):
        tensor += 1
        snapshots.take()
        tensor += 1
        return snapshots.checked(tensors.save())

    assert saved_within_a_round(frozen)["0.bias"].tolist() == [1] * 4
    with pytest.warns(UserWarning, match="has begun to change through .data"):
        saved_within_a_round(model.mean.data)
    assert saved_within_a_round(model.mean.data)["mean"] == 3
