"""With the callback, Hugging Face's Trainer saves the trained model, and continues a killed job."""

import os
import shutil
import signal
import warnings
from pathlib import Path
from unittest import mock

import pytest
import torch
from training.jobs import ended, returned

import fedsim

pytestmark = pytest.mark.slow
ADAMW = {"kind": "adamw", "weight_decay": 0.1}
DILOCO = {"kind": "diloco", "lr": 0.01, "local_steps": 3, "optimiser": ADAMW}
GOSSIP = {"kind": "choco_sgd", "lr": 0.1, "gamma": 0.3, "compress": {"kind": "top_k", "ratio": 0.3}}
PRETRAINED = "distilbert/distilgpt2"
SHORT_JOB = {"name": PRETRAINED, "max_steps": 6, "save_steps": 2, "eval_strategy": "no"}
TEXT = (Path(__file__).parents[2] / "README.md").read_text()


class Interrupted(Exception):
    pass


def interrupt():
    raise Interrupted


def trainer_of(folder, method=DILOCO, name=None, stop=None, callback=True, **options):
    """Return a Trainer of a tiny or a pretrained language model with LoRA. `stop` is a step and a function."""
    import peft
    import transformers

    from fedsim.training.huggingface import FedsimCallback

    torch.manual_seed(0)
    if name is None:
        sizes = {"vocab_size": 256, "n_embd": 8, "n_layer": 1, "n_head": 1, "bos_token_id": 0, "eos_token_id": 0}
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
        tokens = torch.randint(8, (400,)).tolist()
    else:
        model = transformers.AutoModelForCausalLM.from_pretrained(name)
        tokens = transformers.AutoTokenizer.from_pretrained(name)(TEXT[:3000])["input_ids"]
    model = peft.get_peft_model(
        model, peft.LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM")
    )
    records = [{"input_ids": row, "labels": row} for row in torch.tensor(tokens[:352]).view(-1, 8)]

    trained = {key: parameter for key, parameter in model.named_parameters() if parameter.requires_grad}
    groups = [
        {"params": [trained[key] for key in trained if "lora_A" in key], "weight_decay": 0.0},
        {"params": [trained[key] for key in trained if "lora_B" in key]} | ({"lr": 0.03} if method is DILOCO else {}),
    ]
    options = {"max_steps": 12, "save_steps": 4, "eval_steps": 4, "eval_strategy": "steps"} | options
    batches = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "warmup_steps": 3}
    quiet = {"report_to": "none", "disable_tqdm": True}
    arguments = transformers.TrainingArguments(folder, use_cpu=True, ddp_backend="gloo", **options, **batches, **quiet)
    optimizer = fedsim.Optimizer(model, method, "server" if method is DILOCO else "ring", groups=groups)

    class Stop(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            if stop and state.global_step == stop[0]:
                torch.distributed.barrier()  # Rank 0 has written its checkpoint.
                stop[1]()

    data = {"train_dataset": records[:40], "eval_dataset": records[40:]}
    callbacks = [Stop(), FedsimCallback()] if callback else []
    return transformers.Trainer(model, arguments, optimizers=(optimizer, None), callbacks=callbacks, **data)


def weights(trainer):
    from peft import get_peft_model_state_dict

    return {key: value.clone() for key, value in get_peft_model_state_dict(trainer.model).items()}


def saved_weights(folder):
    from safetensors.torch import load_file

    torch.distributed.barrier()
    return load_file(Path(folder, "adapter_model.safetensors"))


def assert_equal(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0)


def checkpoints(folder):
    torch.distributed.barrier()
    return sorted(int(path.name.removeprefix("checkpoint-")) for path in Path(folder).glob("checkpoint-*"))


def assert_resumes(folder, stop, **options):
    """Return the uninterrupted Trainer."""
    whole = trainer_of(f"{folder}/whole", **options)
    whole.train()
    with pytest.raises(Interrupted):
        trainer_of(f"{folder}/killed", stop=(stop, interrupt), **options).train()
    resumed = trainer_of(f"{folder}/killed", **options)
    resumed.train(resume_from_checkpoint=True)
    assert_equal(weights(resumed), weights(whole))
    return whole


def assert_loads_own_state(rank, expected):
    """Resume from a moved checkpoint, and from one in the form of version 0.5.0."""
    if rank == 0:
        shutil.move("steps/whole/checkpoint-6", "moved")
        shutil.copytree("moved", "old", ignore=shutil.ignore_patterns("fedsim-*"))
        first, second = (torch.load(f"moved/fedsim-rank-{number}.pt") for number in range(2))
        torch.save(first | {"other ranks": [second]}, "old/optimizer.pt")
    torch.distributed.barrier()
    for folder, files in ("moved", [f"moved/fedsim-rank-{rank}.pt"]), ("old", []):
        trainer = trainer_of(f"from {folder}")
        with mock.patch("torch.load", wraps=torch.load) as load:
            trainer.train(resume_from_checkpoint=folder)
        assert [str(call.args[0]) for call in load.call_args_list if "fedsim-" in str(call.args[0])] == files
        assert_equal(weights(trainer), expected)
    reference = torch.load("moved/optimizer.pt", map_location=lambda *_: pytest.fail("the common file has a tensor"))
    with pytest.raises(fedsim.InputError, match=r"fedsim-rank-0\.pt is missing"):
        trainer.optimizer.load_state_dict(reference)
    trainer.optimizer.load_state_dict(torch.load("steps/whole/checkpoint-12/optimizer.pt"))


def assert_keeps_own_scale(rank):
    for initial_scale, resumes in (2.0 ** (3 + rank), None), (1.0, True):
        trainer = trainer_of("scaled", max_steps=6 if resumes else 3)
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=initial_scale)
        trainer.train(resume_from_checkpoint=resumes)
        torch.distributed.barrier()
    assert trainer.accelerator.scaler.get_scale() == 2.0 ** (3 + rank)


def tiny_jobs(rank):
    warnings.filterwarnings("error", "optimizer|FedsimCallback")
    whole = assert_resumes("steps", stop=8)
    assert checkpoints("steps/whole") == [6, 9, 12]
    torch.distributed.barrier()
    assert_loads_own_state(rank, weights(whole))
    assert_keeps_own_scale(rank)
    assert_resumes("epochs", stop=13, max_steps=15, save_strategy="epoch", eval_strategy="epoch")
    assert checkpoints("epochs/whole") == [6, 12, 15]
    assert_resumes("best", stop=8, save_strategy="best", metric_for_best_model="loss")

    # The nodes of this method differ, and the checkpoint has their mean.
    trainer = assert_resumes("gossip", stop=6, method=GOSSIP)
    final = weights(trainer)
    assert_equal(saved_weights("gossip/whole/checkpoint-12"), final)
    trainer.optimizer.optimizer.eval(own=True)
    own = weights(trainer)
    assert not any(torch.equal(own[key], final[key]) for key in own)
    for value in own.values():
        torch.distributed.all_reduce(value.div_(2))
    torch.testing.assert_close(own, final)

    # The worst model is selected, so that it differs from the last one.
    selection = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    for folder, method in (("selected", DILOCO), ("selected gossip", GOSSIP)):
        trainer = assert_resumes(folder, stop=8, method=method, **selection)
        assert trainer.state.best_global_step < 12
        assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
        trainer.save_model(f"{folder}/final")
        assert_equal(saved_weights(f"{folder}/final"), saved_weights(trainer.state.best_model_checkpoint))

    trainer = trainer_of("unfinished", max_steps=7)
    trainer.train()
    after_round = saved_weights("unfinished/checkpoint-6")
    assert not any(torch.equal(after_round[key], value) for key, value in weights(trainer).items() if "lora_B" in key)
    with pytest.warns(UserWarning, match=r"Add fedsim.training.huggingface.FedsimCallback\(\)"):
        trainer_of("without", max_steps=3, callback=False).train()
    return final


def test_a_tiny_model_is_resumed_selected_and_saved(tmp_path):
    """Checkpoints wait for the end of a round, and both ranks end with the same model."""
    pytest.importorskip("peft")
    assert_equal(*returned(tiny_jobs, 2, tmp_path))


def whole_and_killed_job(rank):
    whole = trainer_of("whole", **SHORT_JOB)
    whole.train()
    torch.save(weights(whole), f"whole{rank}.pt")
    trainer_of("killed", stop=(4, lambda: os.kill(os.getpid(), signal.SIGKILL)), **SHORT_JOB).train()


def resumed_job(rank):
    trainer = trainer_of("killed", **SHORT_JOB)
    trainer.train(resume_from_checkpoint=True)
    return weights(trainer), trainer.optimizer.optimizer.round


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_pretrained_model_continues_after_a_kill(tmp_path):
    """With LoRA, DiLoCo, accumulation, a warm-up and two groups, it ends with the bits of the uninterrupted job."""
    pytest.importorskip("peft")
    hub = pytest.importorskip("huggingface_hub")
    try:
        hub.hf_hub_download(PRETRAINED, "model.safetensors")
    except Exception as error:
        pytest.skip(f"{PRETRAINED} cannot be downloaded: {error}")
    killed = ended(whole_and_killed_job, 2, tmp_path)
    assert all(rank.code and "Traceback" not in rank.output for rank in killed), killed[0].output[-3000:]
    assert [path.name for path in (tmp_path / "killed").glob("checkpoint-*")] == ["checkpoint-3"]
    for rank, (resumed, n_rounds) in enumerate(returned(resumed_job, 2, tmp_path)):
        assert_equal(resumed, torch.load(tmp_path / f"whole{rank}.pt"))
        assert n_rounds == 2
        assert all(value.any() for value in resumed.values())
