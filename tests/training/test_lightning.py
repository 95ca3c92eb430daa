"""With the callback, Lightning saves the trained model, and continues a killed job."""

import warnings
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from training.jobs import returned
from training.loops import RECORDS, flat, loss_of, network

import fedsim

pytestmark = pytest.mark.slow
DILOCO = {"kind": "diloco", "lr": 0.05, "local_steps": 3, "optimiser": {"kind": "adamw"}}
GOSSIP = {"kind": "choco_sgd", "lr": 0.1, "gamma": 0.3, "compress": {"kind": "top_k", "ratio": 0.3}}


class Interrupted(Exception):
    pass


def fitted(
    folder, saving, method=DILOCO, stop=None, resumes=False, callback=True, package="lightning.pytorch", **options
):
    """Return a module and its trainer after `fit`. On two ranks, an epoch has 10 batches, which give 5 steps."""
    from fedsim.training.lightning import FedsimCallback

    lightning = import_module(package)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = nn.Sequential(nn.Dropout(0.1), network(norm=True))
            self.register_buffer("mean", torch.zeros(5).double())

        def training_step(self, batch):
            if self.global_step == stop:
                raise Interrupted
            self.mean.data.lerp_(batch[0].mean(0), 0.1)
            return loss_of(self.network, (batch[0] - self.mean, batch[1]))

        def validation_step(self, batch):
            self.log("loss", loss_of(self.network, batch), sync_dist=True)

        def configure_optimizers(self):
            optimizer = fedsim.Optimizer(self, method, "server" if method is DILOCO else "ring")
            if method is DILOCO:
                scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 30)
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    module = Module()
    torch.manual_seed(7 + resumes)
    saver = lightning.callbacks.ModelCheckpoint(folder, "{step:02}", **saving)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    options = {"max_epochs": 3, "devices": 2, "strategy": "ddp", "accumulate_grad_batches": 2} | options
    callbacks = [FedsimCallback(), saver] if callback else [saver]
    trainer = lightning.Trainer(accelerator="cpu", precision="64-true", callbacks=callbacks, **options, **quiet)
    data = TensorDataset(*RECORDS[2])
    loaders = DataLoader(data, 4 // options["devices"], shuffle=True), DataLoader(data, 20)
    trainer.fit(module, *loaders, ckpt_path=max(Path(folder).glob("*.ckpt")) if resumes else None)
    return module, trainer


def assert_resumes(folder, saving, stops, **options):
    whole, _ = fitted(f"{folder}/whole", saving, **options)
    for number, stop in enumerate(stops):
        with pytest.raises(Interrupted):
            fitted(f"{folder}/killed", saving, stop=stop, resumes=number > 0, **options)
    resumed, _ = fitted(f"{folder}/killed", saving, resumes=True, **options)
    assert torch.equal(flat(resumed), flat(whole)), folder


def jobs_on_two_ranks(rank):
    warnings.filterwarnings("error", "optimizer")
    # The stops lie in the first round, within later ones, at their ends, and at the ends of epochs.
    assert_resumes("every step", {"every_n_train_steps": 1}, [1, 2, 3, 5, 7, 9, 10])
    assert_resumes("epochs", {}, [6, 11])
    assert_resumes("validations", {"monitor": "loss", "save_top_k": -1}, [3, 7], val_check_interval=2)
    assert_resumes(
        "gossip by steps", {"every_n_train_steps": 1}, [4, 5, 10], method=GOSSIP, max_epochs=-1, max_steps=13
    )
    assert_resumes("gossip by epochs", {}, [5, 11], method=GOSSIP, max_epochs=-1, max_steps=13)

    # The worst model is selected, so that it differs from the last one.
    saving = {"monitor": "loss", "mode": "max", "save_weights_only": True}
    module, trainer = fitted("selected", saving, method=GOSSIP)
    final = flat(module.network)
    saver = trainer.checkpoint_callback
    (result,) = trainer.validate(
        module, DataLoader(TensorDataset(*RECORDS[2]), 20), saver.best_model_path, verbose=False
    )
    assert result["loss"] == pytest.approx(float(saver.best_model_score), rel=1e-12)
    assert not torch.equal(flat(module.network), final)

    fitted("unfinished", {}, max_epochs=1)  # Its model includes the open round, so there is no warning.
    with pytest.warns(UserWarning, match=r"Add fedsim.training.lightning.FedsimCallback\(\)"):
        fitted("without", {}, method=GOSSIP, max_epochs=1, callback=False)
    return final


def test_two_ranks_continue_from_every_kind_of_checkpoint(tmp_path):
    """With dropout, shuffling, a changing buffer and accumulation, they end with the bits of the uninterrupted job."""
    pytest.importorskip("lightning")
    assert torch.equal(*returned(jobs_on_two_ranks, 2, tmp_path))


def job_on_one_rank(rank):
    assert_resumes(
        "alone", {"every_n_train_steps": 1}, [1, 4, 7, 10], devices=1, strategy="auto", package="pytorch_lightning"
    )
    with pytest.warns(UserWarning, match=r"Add fedsim.training.lightning.FedsimCallback\(\)"):
        fitted("without", {}, max_epochs=1, callback=False, devices=1, strategy="auto", package="pytorch_lightning")
    for package in "lightning.pytorch", "pytorch_lightning":
        for precision in "bf16-mixed", "16-mixed":
            ours, theirs = (clipped(import_module(package), precision, uses_fedsim) for uses_fedsim in (True, False))
            torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-6)
    return True


def clipped(lightning, precision, uses_fedsim):
    """Return the weights after 31 clipped steps in mixed precision. A frozen tensor must only be read a few times."""
    from fedsim.training.lightning import FedsimCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network().float()
            self.network[0].weight.requires_grad_(False)

        def training_step(self, batch):
            return loss_of(self.network, (batch[0].float(), batch[1]))

        def configure_optimizers(self):
            if uses_fedsim:
                return fedsim.Optimizer(self, {"kind": "allreduce_sgd", "lr": 0.125})
            return torch.optim.SGD(self.parameters(), lr=0.125)

    scaler = torch.amp.GradScaler("cpu", init_scale=1024) if precision == "16-mixed" else None
    options = {"plugins": lightning.plugins.MixedPrecision(precision, "cpu", scaler), "gradient_clip_val": 0.1}
    callbacks = [FedsimCallback()] * uses_fedsim
    trainer = lightning.Trainer(accelerator="cpu", max_steps=31, barebones=True, callbacks=callbacks, **options)
    module = Module()
    with mock.patch("fedsim.training.tensors.checksum", return_value=0) as checksum:
        trainer.fit(module, DataLoader(TensorDataset(*RECORDS[2])))
    assert checksum.call_count <= 7
    return flat(module)


@pytest.mark.long
def test_a_single_process_repeats_its_epoch_and_clips(tmp_path):
    """Its loader shuffles with the global generator. In mixed precision, both packages clip as with torch's SGD."""
    pytest.importorskip("lightning")
    assert returned(job_on_one_rank, 1, tmp_path, launcher=False) == [True]
