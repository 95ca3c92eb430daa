"""Large models: how many copies of them a run holds, and language models as the library transformers defines them."""

import gc

import pytest
import torch
from support.language import Tied, texts

import fedsim
from fedsim.problems.networks.module import ModuleProblem

ADAM = {"kind": "adamw", "step": 0.01}


def models_in_memory(size):
    """Return the number of bytes of all large tensors, divided by the size of a model."""
    storages = {}
    for value in gc.get_objects():
        if type(value) in (torch.Tensor, torch.nn.Parameter) and value.untyped_storage().nbytes() > size / 2:
            storages[value.untyped_storage().data_ptr()] = value.untyped_storage().nbytes()
    return sum(storages.values()) / size


@pytest.mark.slow
def test_a_run_holds_few_copies_of_a_large_model(tmp_path, monkeypatch):
    """A worker needs four models: parameters, gradient and AdamW's two moments. The process needs seven others."""
    counts, gradient = [], ModuleProblem.gradient

    def counted(self, x, nodes, *more):
        found = gradient(self, x, nodes, *more)
        counts.append(models_in_memory(x[0].nbytes))
        return found

    monkeypatch.setattr(ModuleProblem, "gradient", counted)
    model = torch.nn.Sequential(torch.nn.Linear(300, 1000), torch.nn.GELU(), torch.nn.Linear(1000, 3))
    # Otherwise, the garbage of other tests would count.
    gc.collect()
    before = models_in_memory(4 * sum(parameter.numel() for parameter in model.parameters()))
    fedsim.run(
        topology={"kind": "server", "n": 3},
        problem=fedsim.Network(model, (torch.randn(12, 300), torch.arange(12) % 3)),
        algorithm={"kind": "diloco", "local_steps": 2, "optimiser": ADAM, "clip_grad": 1.0},
        schedule={"horizon": 3},
        record={"every": 3, "metrics": ["loss"]},
        folder=tmp_path / "run",
    )
    assert max(counts[-2:]) - before <= 3 * 4 + 7.1


@pytest.mark.slow
def test_a_language_model_with_tied_weights_trains_as_it_is(tmp_path):
    """Named inputs, an object as output and tied weights work; the digest does not depend on the blocks."""
    digests = set()
    for block in (1, 3):
        result = fedsim.run(
            topology={"kind": "server", "n": 3},
            problem=fedsim.Network(Tied, texts(), test=texts(4), seed=1),
            algorithm={"kind": "diloco", "local_steps": 3, "optimiser": ADAM, "batch": {"size": 2}},
            schedule={"horizon": 2},
            record={"metrics": ["test_loss"]},
            engine={"block": block},
            folder=tmp_path / str(block),
        )
        digests.add(result.digest)
    model = result.model()
    assert len(digests) == 1
    assert model.head.weight is model.embedding.weight
    assert result.metrics.test_loss.iloc[-1] < result.metrics.test_loss.iloc[0]
