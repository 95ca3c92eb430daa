"""The Python state of a model is taken, restored and encoded without loss."""

from collections import Counter, deque
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn

from fedsim.system.attributes import Attributes
from fedsim.system.modules import copied
from fedsim.system.node_states import NodeStates


def test_states_survive_their_encoding_or_are_named():
    """Numbers, text, tensors, containers and the model's own layers arrive; a note names any other object."""
    values = {
        "numbers": (1, 0.1, float("inf"), True, None, "text", np.float32(0.3), 2**70),
        "tensors": [torch.tensor(0.1, dtype=torch.bfloat16), torch.ones(2, 0), torch.eye(3)[:, 1] > 0],
        "containers": [deque([1], 3), {4}, Counter(a=2), {(1, 2): SimpleNamespace(a=np.arange(3))}],
    }
    models = [nn.Sequential(nn.ReLU()) for _ in range(2)]
    for model in models:
        model.old = 1
    sender, receiver = (NodeStates(Attributes({"model": model})) for model in models)
    vars(models[0]).update(values, layer=models[0][0], other=torch.distributions.Normal(0.0, 1.0))
    del models[0].old
    sender.keep(3, sender.attributes.take())
    assert (models[0].old, hasattr(models[0], "numbers")) == (1, False)
    receiver.load(sender.saved())
    receiver.attributes.put(receiver.of(None))
    assert {name: repr(getattr(models[1], name)) for name in values} == {k: repr(v) for k, v in values.items()}
    assert models[1].layer is models[1][0]
    assert not hasattr(models[1], "old")
    assert "do not get model.other" in receiver.notes()[1]


def test_a_round_that_is_undone_leaves_no_state():
    """Later changes of the model do not reach a stored state either."""
    model = nn.ReLU()
    states = NodeStates(Attributes({"model": model}))
    model.seen = [1]
    states.keep(0, states.attributes.take())
    states.accept()
    states.attributes.put(states.of(0))
    model.seen.append(2)
    states.keep(0, states.attributes.take())
    states.undo()
    assert states.of(0) == {("model", "seen"): [1]}


def test_functions_of_a_copy_refer_to_the_copy():
    """This holds at any depth, and variables that do not lead to the model stay shared."""
    model, log = nn.Linear(1, 1), []
    inner = lambda: (log.append(1), model)[1]
    model.functions = ({"outer": lambda: inner()},)
    twin, loss = copied(model, lambda weight=model.weight: weight)
    assert twin.functions[0]["outer"]() is twin
    assert loss() is twin.weight
    assert model.functions[0]["outer"]() is model
    assert log == [1, 1]


def test_an_object_may_have_slots_and_other_attributes():
    """A plain subclass of a class with `__slots__` has both, and both belong to the state of a node."""

    class Slotted:
        __slots__ = ("count",)

    class Tally(Slotted):
        pass

    model = nn.ReLU()
    model.tally = Tally()
    model.tally.count, model.tally.total = 0, 0.0
    attributes = Attributes({"model": model})
    model.tally.count, model.tally.total = 2, 0.5
    state = attributes.take()
    assert (model.tally.count, model.tally.total) == (0, 0.0)
    attributes.put(state)
    assert (model.tally.count, model.tally.total) == (2, 0.5)
