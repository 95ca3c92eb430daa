"""With a local optimiser, groups and schedulers give the model of torch's optimiser."""

import copy

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from training.loops import RECORDS, flat, network, step, through_file

import fedsim

BATCHES = [(x[:8], y[:8]) for x, y in RECORDS] * 3
# With this server, DiLoCo on one node is its local optimiser.
DILOCO = {"kind": "diloco", "lr": 0.05, "local_steps": 2, "server": {"kind": "sgd", "step": 1, "momentum": 0}}
TWINS = {
    "plain": ({"kind": "sgd"}, torch.optim.SGD),
    "nesterov": ({"kind": "sgd", "momentum": 0.8, "nesterov": True}, torch.optim.SGD),
    "adam": ({"kind": "adam", "weight_decay": 0.2}, torch.optim.Adam),
    "adamw": ({"kind": "adamw", "weight_decay": 0.2}, torch.optim.AdamW),
}
SCHEDULERS = {
    "LambdaLR": lambda o: lr_scheduler.LambdaLR(o, [lambda k: k / 5, lambda k: 0.8**k, lambda k: 1]),
    "MultiplicativeLR": lambda o: lr_scheduler.MultiplicativeLR(o, lambda k: 0.9),
    "StepLR": lambda o: lr_scheduler.StepLR(o, 3),
    "MultiStepLR": lambda o: lr_scheduler.MultiStepLR(o, [1, 4]),
    "ConstantLR": lambda o: lr_scheduler.ConstantLR(o, total_iters=3),
    "LinearLR": lr_scheduler.LinearLR,
    "ExponentialLR": lambda o: lr_scheduler.ExponentialLR(o, 0.7),
    "PolynomialLR": lambda o: lr_scheduler.PolynomialLR(o, 7, 2),
    "CosineAnnealingLR": lambda o: lr_scheduler.CosineAnnealingLR(o, 5),
    "CosineAnnealingWarmRestarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 3),
    "CyclicLR": lambda o: lr_scheduler.CyclicLR(o, 0.01, [0.1, 0.2, 0.05], 3),
    "OneCycleLR": lambda o: lr_scheduler.OneCycleLR(o, [0.1, 0.2, 0.05], 12, max_momentum=[0.95, 0.9, 0.99]),
    "ReduceLROnPlateau": lambda o: lr_scheduler.ReduceLROnPlateau(o, patience=2),
    "SequentialLR": lambda o: lr_scheduler.SequentialLR(o, [lr_scheduler.LinearLR(o), lr_scheduler.StepLR(o, 2)], [3]),
    "ChainedScheduler": lambda o: lr_scheduler.ChainedScheduler([lr_scheduler.LinearLR(o), lr_scheduler.StepLR(o, 2)]),
    "SWALR": lambda o: swa_utils.SWALR(o, 0.02, 4),
}


class Branches(nn.Module):
    """A network with a layer that only some batches use."""

    def __init__(self):
        super().__init__()
        self.network = network()
        self.sometimes = nn.Linear(5, 3).double()

    def forward(self, x):
        return self.network(x) + (0 if torch.equal(x, BATCHES[1][0]) else self.sometimes(x))


def groups_of(model):
    """The groups alternate in the order of the model's tensors."""
    first, last = model.network[0], model.network[2]
    return [
        {"params": [last.weight, first.weight], "lr": 0.01},
        {"params": [first.bias, last.bias], "weight_decay": 0.0},
        {"params": list(model.sometimes.parameters()), "weight_decay": 0.3},
    ]


def train(model, optimizer, scheduler, batches):
    for batch in batches:
        step(model, optimizer, batch)
        needs_metric = type(scheduler).__name__ in ("ReduceLROnPlateau", "GreedyLR")
        scheduler.step(*[1.0] * needs_metric)


def assert_equals_torch(name, scheduler_of):
    section, cls = TWINS[name]
    model = Branches()
    twin = copy.deepcopy(model)
    ours = fedsim.Optimizer(model, DILOCO | {"optimiser": section}, "server", groups=groups_of(model))
    theirs = cls(groups_of(twin), lr=0.05, **{key: value for key, value in section.items() if key != "kind"})
    train(model, ours, scheduler_of(ours), BATCHES)
    train(twin, theirs, scheduler_of(theirs), BATCHES)
    torch.testing.assert_close(flat(model), flat(twin), rtol=0, atol=1e-13)


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_every_scheduler_of_torch(scheduler):
    """AdamW follows it with three groups, and with a layer that misses steps."""
    assert set(lr_scheduler.__all__) - {"LRScheduler"} <= set(SCHEDULERS)
    assert_equals_torch("adamw", SCHEDULERS[scheduler])


@pytest.mark.parametrize("name", ["plain", "nesterov", "adam"])
def test_every_optimiser_follows_a_cycle_of_the_momentum(name):
    """Plain SGD gets its momentum from the scheduler alone."""
    assert_equals_torch(name, SCHEDULERS["OneCycleLR"])


@pytest.mark.slow
def test_every_scheduler_of_transformers():
    """AdamW follows each type that the Trainer accepts."""
    transformers = pytest.importorskip("transformers")
    options = {
        "cosine_with_min_lr": {"min_lr_rate": 0.1},
        "cosine_warmup_with_min_lr": {"min_lr_rate": 0.1},
        "warmup_stable_decay": {"num_decay_steps": 3},
    }
    for kind in transformers.SchedulerType:
        arguments = (3, 10, options.get(kind.value, {}))
        assert_equals_torch("adamw", lambda o: transformers.get_scheduler(kind, o, *arguments))  # noqa: B023


@pytest.mark.parametrize("name", ["plain", "adamw"])
@pytest.mark.parametrize("saved_after", [0, 4])
def test_a_cycle_continues_from_a_state(name, saved_after):
    """A new optimiser and a new scheduler end with the bits of the uninterrupted ones."""

    def create():
        model = Branches()
        optimizer = fedsim.Optimizer(model, DILOCO | {"optimiser": TWINS[name][0]}, "server", groups=groups_of(model))
        return model, optimizer, SCHEDULERS["OneCycleLR"](optimizer)

    whole, resumed = create(), create()
    train(*whole, BATCHES[:saved_after])
    for old, new in zip(whole[1:], resumed[1:], strict=True):
        new.load_state_dict(through_file(old.state_dict()))
    train(*whole, BATCHES[saved_after:])
    train(*resumed, BATCHES[saved_after:])
    assert torch.equal(flat(resumed[0]), flat(whole[0]))


def test_muon_has_a_step_size_for_each_group():
    """Its matrices follow torch's Muon, up to the precision of bfloat16, and the other tensors follow AdamW."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 4), nn.Linear(4, 6), nn.Linear(6, 3)).double()
    twin = copy.deepcopy(model)
    lrs = [0.01, 0.02, 0.04, 0.03, 0.05, 0.06]
    groups = [{"params": [p], "lr": lr} for p, lr in zip(model.parameters(), lrs, strict=True)]
    ours = fedsim.Optimizer(model, DILOCO | {"optimiser": {"kind": "muon"}}, "server", groups=groups)
    groups = [{"params": [p], "lr": lr} for p, lr in zip(twin.parameters(), lrs, strict=True)]
    muon = torch.optim.Muon([groups[0], groups[2]], weight_decay=0, adjust_lr_fn="match_rms_adamw")
    adamw = torch.optim.AdamW([groups[1], *groups[3:]], weight_decay=0)
    for _ in range(3):
        for parameter, same in zip(model.parameters(), twin.parameters(), strict=True):
            parameter.grad = torch.randn_like(parameter)
            same.grad = parameter.grad.clone()
        for optimizer in (ours, muon, adamw):
            optimizer.step()
    for number, (parameter, same) in enumerate(zip(model.parameters(), twin.parameters(), strict=True)):
        torch.testing.assert_close(parameter, same, rtol=0, atol=1e-3 if number in (0, 2) else 1e-13)


def test_a_method_that_computes_with_the_momentum_needs_one_value():
    """FedNova's effective number of steps depends on it."""
    model = Branches()
    groups = groups_of(model)
    groups[1]["momentum"] = 0.5
    optimizer = fedsim.Optimizer(model, {"kind": "fednova", "lr": 0.1, "local_steps": 1}, "server", groups=groups)
    with pytest.raises(fedsim.InputError, match=r"fednova needs one value. Give all groups the same momentum"):
        step(model, optimizer, BATCHES[0])
