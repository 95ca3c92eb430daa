"""Hugging Face's Trainer and Lightning wrap the model in DistributedDataParallel, which must average nothing."""

import warnings
from unittest import mock

import pytest
import torch
from support.threads import in_ranks
from training.jobs import returned
from training.loops import RECORDS, flat, loss_of, network, step

import fedsim
from fedsim.parallel.links import links_between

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


@pytest.mark.long
def test_trainers_equal_the_plain_loop(tmp_path):
    """With accumulation, each rank has the model of its node, and these models differ."""
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    ranks = returned(all_loops, 2, tmp_path)
    for *trained, plain in ranks:
        torch.testing.assert_close(trained, [plain, plain], rtol=0, atol=1e-14)
    assert not torch.allclose(ranks[0][-1], ranks[1][-1], atol=1e-3)


FEDAVG = {"kind": "fedavg", "lr": 0.05, "local_steps": STEPS}
ALLREDUCE = {"kind": "allreduce_sgd", "lr": 0.05}
N_LABELS = 10, 40  # by rank


def language_model():
    import transformers

    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(num_attention_heads=1, **sizes))


def text_of(rank):
    tokens = torch.randint(32, (41,), generator=torch.Generator().manual_seed(rank))
    return {"input_ids": tokens, "labels": tokens.where(torch.arange(41) <= N_LABELS[rank], -100)}


def descended(ranks):
    """Return the model after plain steps on the mean loss over all labelled tokens of these ranks."""
    model = language_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(**torch.utils.data.default_collate([text_of(rank) for rank in ranks])).loss.backward()
        optimizer.step()
    return flat(model)


def with_unequal_texts(rank):
    """Return the model for each method, and the steps after which the Trainer has gathered anything."""
    from transformers import Trainer, TrainingArguments

    from fedsim.training.huggingface import FedsimCallback

    torch.distributed.init_process_group("gloo")
    options = {"max_steps": STEPS, "per_device_train_batch_size": 1, "lr_scheduler_type": "constant"}
    options |= {"max_grad_norm": 0, "logging_steps": 1, "report_to": "none", "save_strategy": "no"}
    arguments = TrainingArguments("trainer", use_cpu=True, ddp_backend="gloo", disable_tqdm=True, **options)

    def train(method):
        model = language_model()
        optimizers = fedsim.Optimizer(model, method, "server"), None
        records = [text_of(rank)] * 4 * STEPS
        trainer = Trainer(model, arguments, train_dataset=records, optimizers=optimizers, callbacks=[FedsimCallback()])
        steps = set()

        def all_gather(*given, all_gather=torch.distributed.all_gather, **named):
            steps.add(trainer.state.global_step)
            return all_gather(*given, **named)

        with mock.patch("torch.distributed.all_gather", all_gather):
            trainer.train()
        return flat(model), steps

    results = train(FEDAVG), train(ALLREDUCE)
    arguments.include_num_input_tokens_seen = "all"
    with pytest.warns(UserWarning, match="wait for each other in every step. Switch off include_num_input_tokens_seen"):
        train(FEDAVG)
    return results


@pytest.mark.long
def test_only_methods_that_average_every_gradient_weigh_the_ranks_by_their_tokens(tmp_path):
    """FedAvg averages the models of separate loops, and its local steps gather nothing, not even for logs."""
    pytest.importorskip("accelerate")
    (federated, steps), (averaged, _) = returned(with_unequal_texts, 2, tmp_path)[0]
    torch.testing.assert_close(federated, (descended([0]) + descended([1])) / 2, rtol=0, atol=1e-6)
    torch.testing.assert_close(averaged, descended([0, 1]), rtol=0, atol=1e-6)
    assert not torch.allclose(federated, averaged, rtol=0, atol=1e-3)
    assert steps.isdisjoint(range(1, STEPS - 1))
    assert STEPS in steps


def warnings_of_lightning(rank):
    import lightning

    from fedsim.training.lightning import FedsimCallback

    class Module(lightning.LightningModule):
        def __init__(self, method):
            super().__init__()
            self.own = OwnRecords(rank)
            self.method = method

        def training_step(self, batch):
            return self.own(batch)["loss"]

        def configure_optimizers(self):
            return fedsim.Optimizer(self, self.method, "server")

    def fit(method, **options):
        cluster = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "precision": "64-true"}
        trainer = lightning.Trainer(barebones=True, max_steps=STEPS, callbacks=[FedsimCallback()], **cluster)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            trainer.fit(Module(method), torch.utils.data.DataLoader(range(40)), **options)
        trainer.save_checkpoint("last.ckpt")
        return sum("Lightning lets all ranks wait" in str(warning.message) for warning in caught)

    counts = fit(ALLREDUCE), fit(FEDAVG)
    with (
        mock.patch.object(lightning, "__version__", "2.5.2"),
        pytest.raises(fedsim.InputError, match=r"Lightning 2.5.2 would resume .* Install version 2.5.3 or later"),
    ):
        fit(FEDAVG, ckpt_path="last.ckpt")
    return counts


@pytest.mark.long
def test_the_limits_of_lightning_are_named(tmp_path):
    """Rank 0 warns of its broadcasts if the method needs none, and versions that resume wrongly are rejected."""
    pytest.importorskip("lightning")
    assert returned(warnings_of_lightning, 2, tmp_path) == [(0, 1), (0, 0)]


def test_unlike_devices_are_named():
    """Every rank gets the error, also that on the CPU."""

    def error_of(transport):
        with pytest.raises(fedsim.InputError) as caught:
            links_between(torch.device("cpu" if transport.rank else "mps"), transport)
        return str(caught.value)

    assert all("mps on rank 0 and cpu on rank 1" in error for error in in_ranks(3, error_of))
