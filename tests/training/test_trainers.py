"""Hugging Face's Trainer and Lightning wrap the model in DistributedDataParallel, which must average nothing."""

import pytest
import torch
from training.jobs import returned
from training.loops import RECORDS, flat, loss_of, network, step

import fedsim

METHOD = {"kind": "choco_sgd", "lr": 0.1, "gamma": 0.3, "compress": {"kind": "top_k", "ratio": 0.3}}
STEPS = 4
pytestmark = pytest.mark.slow


def plain_loop(rank):
    model = network()
    optimizer = fedsim.Optimizer(model, METHOD)
    for _ in range(STEPS):
        step(model, optimizer, RECORDS[rank])
    optimizer.eval(own=True)
    return flat(model)


class OwnRecords(torch.nn.Module):
    """A model whose loss uses the records of its rank, whichever batch a trainer gives it."""

    def __init__(self, rank):
        super().__init__()
        self.network = network()
        self.rank = rank

    def forward(self, unused):
        return {"loss": loss_of(self.network, RECORDS[self.rank])}


def with_transformers(rank):
    from transformers import Trainer, TrainingArguments

    model = OwnRecords(rank)
    optimizer = fedsim.Optimizer(model, METHOD)
    options = {
        "max_steps": STEPS,
        "gradient_accumulation_steps": 2,
        "lr_scheduler_type": "constant",
        "max_grad_norm": 0,
    }
    quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True}
    arguments = TrainingArguments("trainer", use_cpu=True, ddp_backend="gloo", **options, **quiet)
    trainer = Trainer(model, arguments, train_dataset=[{"unused": 0}] * 400, optimizers=(optimizer, None))
    trainer.train()
    assert isinstance(trainer.model_wrapped, torch.nn.parallel.DistributedDataParallel)
    optimizer.eval(own=True)
    return flat(model)


def with_lightning(rank):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.own = OwnRecords(rank)

        def training_step(self, batch):
            return self.own(batch)["loss"]

        def configure_optimizers(self):
            return fedsim.Optimizer(self, METHOD)

    module = Module()
    options = {"max_steps": STEPS, "accumulate_grad_batches": 2, "precision": "64-true"}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", barebones=True, **options)
    trainer.fit(module, torch.utils.data.DataLoader(range(40)))
    trainer.optimizers[0].eval(own=True)
    return flat(module)


def all_loops(rank):
    return with_transformers(rank), with_lightning(rank), plain_loop(rank)


def test_trainers_equal_the_plain_loop(tmp_path):
    """With accumulation, each rank has the model of its node, and these models differ."""
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    ranks = returned(all_loops, 2, tmp_path)
    for *trained, plain in ranks:
        torch.testing.assert_close(trained, [plain, plain], rtol=0, atol=1e-14)
    assert not torch.allclose(ranks[0][-1], ranks[1][-1], atol=1e-3)
