"""Habits of training scripts in a single process: each has the result that it has with torch, or gets an error."""

import copy
from collections import defaultdict

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, IterableDataset
from training.loops import RECORDS, SGD, flat, loss_of, network, step, through_file

import fedsim

BATCHES = [(x[:8], y[:8]) for x, y in RECORDS] * 2
FEDAVG = {"kind": "fedavg", "lr": 0.1, "local_steps": 2, "optimiser": {"kind": "adamw"}}


def in_second_round(model=None):
    """Return a model whose point differs from the trained model, and its optimiser."""
    model = model or network(norm=True)
    optimizer = fedsim.Optimizer(model, FEDAVG, "server")
    for batch in BATCHES[:3]:
        step(model, optimizer, batch)
    return model, optimizer


@pytest.mark.parametrize("assign", [False, True])
@pytest.mark.parametrize("is_evaluating", [False, True])
def test_loaded_weights_stay_in_the_model(is_evaluating, assign):
    """Neither `eval` nor `train` overwrites them or their statistics, and `step` rejects them."""
    model, optimizer = in_second_round()
    best = network(norm=True, seed=5)
    if is_evaluating:
        optimizer.eval()
    model.load_state_dict(copy.deepcopy(best.state_dict()), assign=assign)
    for call in (optimizer.eval, optimizer.train, optimizer.eval, optimizer.eval, optimizer.train):
        call()
        assert torch.equal(flat(model), flat(best))
    with pytest.raises(fedsim.InputError, match="replaced" if assign else "changed outside the optimiser"):
        step(model, optimizer, BATCHES[0])
    assert torch.equal(model[0].weight, best[0].weight)


@pytest.mark.parametrize("swaps_first", [False, True])
def test_a_moving_average_is_tested_and_swapped_back(swaps_first):
    """The training continues as if nothing had happened, whether `eval` comes before or after the swap."""
    (model, optimizer), (twin, untouched) = in_second_round(), in_second_round()
    average = nn.utils.parameters_to_vector(network(norm=True, seed=5).parameters()).detach()
    if not swaps_first:
        optimizer.eval()
    kept = nn.utils.parameters_to_vector(model.parameters()).detach()
    nn.utils.vector_to_parameters(average.clone(), model.parameters())
    optimizer.eval()
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), average)
    nn.utils.vector_to_parameters(kept, model.parameters())
    optimizer.train()
    step(model, optimizer, BATCHES[3])
    step(twin, untouched, BATCHES[3])
    assert torch.equal(flat(model), flat(twin))


def test_a_change_of_one_tensor_is_not_mixed_with_the_point_of_the_node():
    """It is an error before `eval`, and is kept afterwards. The point of pFedMe is its personal model."""
    model = network()
    optimizer = fedsim.Optimizer(model, {"kind": "pfedme", "lr": 0.01, "local_steps": 2}, "server")
    step(model, optimizer, BATCHES[0])
    bias = model[0].bias.detach().clone()
    model[0].bias.data.zero_()
    with pytest.raises(fedsim.InputError, match=r"Call optimizer.eval\(\) before you change weights"):
        optimizer.eval()
    model[0].bias.data.copy_(bias)
    optimizer.eval()
    model[0].bias.data.zero_()
    changed = flat(model)
    optimizer.eval()
    assert torch.equal(flat(model), changed)


def test_recomputed_running_statistics_stay():
    """`update_bn` is not undone by `eval` or `train`."""
    model, optimizer = in_second_round()
    optimizer.eval()
    torch.optim.swa_utils.update_bn(BATCHES, model)
    mean = model[1].running_mean.clone()
    for call in (optimizer.eval, optimizer.train, optimizer.eval):
        call()
        assert torch.equal(model[1].running_mean, mean)


def test_loading_its_own_state_keeps_the_weights_of_the_script():
    """Accelerate does so to move an optimiser to its device."""
    model = network()
    optimizer = fedsim.Optimizer(model, SGD)
    model.load_state_dict(network(seed=5).state_dict())
    optimizer.load_state_dict(optimizer.state_dict())
    assert torch.equal(flat(model), flat(network(seed=5)))


def test_a_state_warns_if_it_replaces_other_weights():
    """The weights of the same checkpoint cause no warning."""
    model, optimizer = in_second_round()
    step(model, optimizer, BATCHES[3])
    state = optimizer.state_dict()
    resumed_model = network(norm=True)
    resumed = fedsim.Optimizer(resumed_model, FEDAVG, "server")
    resumed_model.load_state_dict(model.state_dict())
    resumed.load_state_dict(state)
    resumed_model.load_state_dict(network(norm=True, seed=5).state_dict())
    with pytest.warns(UserWarning, match="replaces the other weights"):
        resumed.load_state_dict(state)
    assert torch.equal(flat(resumed_model), flat(model))


class Remembering(nn.Module):
    """A network with a counter, a growing queue and a frozen teacher, which all affect its output."""

    def __init__(self):
        super().__init__()
        self.student = network()
        self.teacher = network().requires_grad_(False)
        self.constant = nn.Linear(2, 2).requires_grad_(False)
        self.register_buffer("calls", torch.zeros(()), persistent=False)
        self.register_buffer("queue", torch.zeros(1).double())

    def forward(self, x):
        self.calls += 1
        self.queue = torch.cat([self.queue, x[0, :1]])
        self.teacher[0].weight.data.lerp_(self.student[0].weight.data, 0.5)
        return self.student(x + self.queue.sum()) / self.calls + self.teacher(x)


def test_changing_buffers_and_frozen_parameters_are_part_of_the_state():
    """Frozen parameters that have not changed are not."""
    model, optimizer = in_second_round(Remembering())
    step(model, optimizer, BATCHES[3])
    state = through_file(optimizer.state_dict())
    assert set(state["fedsim"]["other tensors"]) == {"calls", "queue", "teacher.0.weight"}
    resumed_model = Remembering()
    resumed = fedsim.Optimizer(resumed_model, FEDAVG, "server")
    resumed.load_state_dict(state)
    step(model, optimizer, BATCHES[4])
    step(resumed_model, resumed, BATCHES[4])
    assert torch.equal(flat(resumed_model), flat(model))


def test_accumulation_before_a_closure_is_rejected_if_the_batch_is_needed_twice():
    """It works for other methods, and old gradients do not matter if the closure clears them."""

    def train(kind, is_split, set_to_none=None):
        model = network()
        optimizer = fedsim.Optimizer(model, {"kind": kind, "lr": 0.1})

        def closure():
            if set_to_none is not None:
                optimizer.zero_grad(set_to_none)
            for batch in BATCHES[is_split:2]:
                loss_of(model, batch).backward()

        for _ in range(3):
            if set_to_none is None:
                optimizer.zero_grad(set_to_none=False)
            if is_split:
                loss_of(model, BATCHES[0]).backward()
            optimizer.step(closure)
        return flat(model)

    assert torch.equal(train("gradient_tracking", True), train("gradient_tracking", False))
    assert torch.equal(train("deepstorm", False), train("deepstorm", False, set_to_none=True))
    assert torch.equal(train("deepstorm", False), train("deepstorm", False, set_to_none=False))
    with pytest.raises(fedsim.InputError, match="compute all micro-batches in the closure"):
        train("deepstorm", True)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(5))


class Underestimated(Stream):
    def __len__(self):
        return 3


@pytest.mark.filterwarnings("ignore:Length of IterableDataset")
def test_streams_are_read_to_their_end():
    """Their length is not trusted, and with `epochs`, a wrong number of batches is an error."""
    optimizer = fedsim.Optimizer(network(), SGD)
    for loader in (Stream(), iter(range(5)), DataLoader(Underestimated(), batch_size=None)):
        assert list(optimizer.batches(loader)) == [0, 1, 2, 3, 4]
    with pytest.raises(fedsim.InputError, match="that of rank 0 is empty"):
        list(optimizer.batches(iter(())))
    algorithm = {"kind": "fedavg", "lr": 0.1, "epochs": 1, "batch": {"size": 2}}
    optimizer = fedsim.Optimizer(network(), algorithm, "server", records=10)
    assert len(list(optimizer.batches(Stream()))) == 5
    for length, amount in ((4, "fewer"), (6, "more")):
        with pytest.raises(fedsim.InputError, match=f"{amount} than the 5 batches"):
            list(optimizer.batches(iter(range(length))))


def reset_state(model, optimizer):
    optimizer.state = defaultdict(dict)


def load_without_moments(model, optimizer):
    step(model, optimizer, BATCHES[3])
    optimizer.load_state_dict(optimizer.state_dict() | {"state": {}})


def append_parameter(model, optimizer):
    optimizer.param_groups[0]["params"].append(nn.Parameter(torch.zeros(1)))


def set_gradient_of_frozen(model, optimizer):
    model[0].bias.grad = torch.ones_like(model[0].bias)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (reset_state, "optimizer.state: it was cleared"),
        (load_without_moments, "optimizer.state: it was cleared"),
        (append_parameter, "gained or lost parameters"),
        (set_gradient_of_frozen, "a frozen parameter has a gradient"),
    ],
)
def test_changes_of_the_optimiser_that_it_would_ignore_are_rejected(change, message):
    """The next step names the change."""
    model = network()
    model[0].bias.requires_grad_(False)
    _, optimizer = in_second_round(model)
    change(model, optimizer)
    with pytest.raises(fedsim.InputError, match=message):
        optimizer.step()


def test_a_copy_of_the_optimiser_says_that_it_cannot_train():
    """torch copies only the groups."""
    with pytest.raises(fedsim.InputError, match="Use state_dict and load_state_dict"):
        copy.deepcopy(in_second_round()[1]).step()


def test_pruning_during_the_training_works_as_in_torch():
    """It renames a parameter, and adds a buffer."""
    model, twin = network(), network()
    for trained, optimizer in ((model, fedsim.Optimizer(model, SGD)), (twin, torch.optim.SGD(twin.parameters(), 0.1))):
        step(trained, optimizer, BATCHES[0])
        prune.l1_unstructured(trained[0], "weight", 0.5)
        step(trained, optimizer, BATCHES[1])
    torch.testing.assert_close(flat(model), flat(twin), rtol=0, atol=1e-15)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_moments_cannot_be_edited_unnoticed(is_resumed):
    """Looking for them, assigning them and setting all tensors to 0 each say how to reset them."""
    model, optimizer = in_second_round()
    step(model, optimizer, BATCHES[3])
    if is_resumed:
        optimizer.load_state_dict(through_file(optimizer.state_dict()))
    entry = optimizer.state[model[0].weight]
    with pytest.raises(KeyError, match="create a new optimiser"):
        entry["exp_avg"].zero_()
    with pytest.warns(UserWarning, match="has no exp_avg"):
        assert entry.get("exp_avg") is None
    entry["exp_avg"] = torch.zeros(4, 5)
    with pytest.raises(fedsim.InputError, match="was given moments"):
        step(model, optimizer, BATCHES[0])
    del entry["exp_avg"]
    for tensor in entry.values():
        tensor.zero_()
    with pytest.raises(fedsim.InputError, match="was cleared"):
        step(model, optimizer, BATCHES[0])


@pytest.mark.parametrize("n_steps", [0, 2])
def test_an_earlier_state_warns_that_it_resets_the_model(n_steps):
    """It does not warn if the script has returned to these weights itself, as a search for the lr does."""
    model = network()
    optimizer = fedsim.Optimizer(model, FEDAVG, "server")
    for batch in BATCHES[:n_steps]:
        step(model, optimizer, batch)
    weights, state = through_file((model.state_dict(), optimizer.state_dict()))
    step(model, optimizer, BATCHES[0])
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
    step(model, optimizer, BATCHES[0])
    with pytest.warns(UserWarning, match=f"weights of step {n_steps}"):
        optimizer.load_state_dict(state)


def test_a_step_before_the_first_gradient_warns():
    """Scripts take it to silence a scheduler, and torch ignores it."""
    with pytest.warns(UserWarning, match="counts as a step"):
        fedsim.Optimizer(network(), FEDAVG, "server").step()


def test_plain_tensors_are_trained():
    """They need not be parameters."""
    x = torch.tensor([1.0, -2.0], requires_grad=True)
    optimizer = fedsim.Optimizer([x], SGD)
    x.square().sum().backward()
    optimizer.step()
    assert x.tolist() == pytest.approx([0.8, -1.6])


def test_removed_running_statistics_are_rejected():
    """Scripts remove them to normalise with each batch."""
    model, optimizer = in_second_round()
    model[1].running_mean = model[1].running_var = None
    with pytest.raises(fedsim.InputError, match="running_mean was removed"):
        step(model, optimizer, BATCHES[0])
