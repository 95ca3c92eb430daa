"""Fine-tuning of real pretrained models: `python -m benchmarks.pretrained [memory] [methods] [launchers]`.

It needs Linux, transformers and peft, and downloads DistilGPT-2 and MiniLM from huggingface.co (440 MB). The sentences
are generated. Those for validation and tests have other nouns than the training records, so that only a model which
keeps its pretrained knowledge can classify them.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from peft import LoraConfig, get_peft_model

GPT = "distilbert/distilgpt2"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
NOUNS = (
    "match goal team coach referee stadium striker league tournament athlete tennis marathon goalkeeper hockey",
    "bank loan market profit investor mortgage dividend inflation currency debt revenue merger shareholder credit",
    "nurse virus doctor hospital vaccine surgery patient fever therapy infection clinic diagnosis pharmacy cancer",
    "star orbit rocket planet galaxy comet astronaut telescope satellite moon asteroid nebula spacecraft eclipse",
)
SPLITS = {"train": slice(0, 8), "validation": slice(8, 10), "test": slice(10, None)}
FRAMES = (
    "the {} again",
    "we talked about the {}",
    "the {} was in the news",
    "a long report on the {} came out on the first day of last week",
)
STEPS = 0.1, 0.3, 1.0, 3.0
BATCH = {"size": 8}
# DIFF2 needs about as many rounds as the other methods, although each of its rounds uses all records.
# With a larger `clip_diff`, the noise grows from round to round.
DIFF2 = {
    "algorithm": {"kind": "diff2_gossip", "clip_grad": 1, "clip_diff": 0.1, "restart_period": 2},
    "schedule": {"horizon": 40},
}
METHODS: dict[str, dict[str, Any]] = {
    "dadao": {
        "algorithm": {"kind": "dadao", "batch": BATCH},
        "sweep": {"problem.L": [0.25 / step for step in STEPS], "problem.mu": [0.01]},
    },
    "dproxsgt": {"algorithm": {"kind": "dproxsgt", "batch": BATCH}},
    "cdproxsgt": {
        "algorithm": {"kind": "cdproxsgt", "batch": BATCH, "compress": {"kind": "top_k", "ratio": 0.3}, "copies": "x0"}
    },
    "diff2_gossip": DIFF2 | {"privacy": {"epsilon": 8, "delta": 1e-5}},
    "diff2_gossip without noise": DIFF2,
}


def sentences(tokenizer: Any, split: str, count: int) -> list[dict[str, Any]]:
    """Return tokenised sentences of unequal lengths, with their topics as labels."""
    rng = np.random.default_rng(0)
    records = []
    for label in rng.integers(len(NOUNS), size=count).tolist():
        noun = rng.choice(NOUNS[label].split()[SPLITS[split]])
        records.append({**tokenizer(str(rng.choice(FRAMES)).format(noun)), "label": label})
    return records


def step(model: torch.nn.Module, batch: Any) -> dict[str, Any]:
    result = model(**batch)
    return {"loss": result.loss, "outputs": result.logits, "labels": batch["labels"]}


def in_new_process(name: str, launcher: tuple[str, ...] = (sys.executable,)) -> Any:
    """Return the result of the function `name(folder)` of this module."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*launcher, "-m", "benchmarks.pretrained", "--call", name, folder], check=True)
        return json.loads(Path(folder, "result.json").read_text())


# Memory


def language_model() -> tuple[Any, list[Any], Any]:
    """Return DistilGPT-2 with adapters, 320 records, and their collate function."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(GPT, pad_token="<|endoftext|>")
    records = [{"input_ids": record["input_ids"]} for record in sentences(tokenizer, "train", 320)]
    adapters = LoraConfig(r=4, target_modules=["c_attn"], fan_in_fan_out=True)
    model = get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(GPT), adapters)
    return model, records, transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)


def peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def loop_in_torch(folder: Path) -> int:
    """Train and test in batches of four records, save the adapters, and return the peak memory."""
    model, records, collate = language_model()
    optimiser = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    for batch in torch.utils.data.DataLoader(records[:32], 4, collate_fn=collate):
        optimiser.zero_grad()
        model(**batch).loss.backward()
        optimiser.step()
    with torch.no_grad():
        for batch in torch.utils.data.DataLoader(records[64:], 4, collate_fn=collate):
            model(**batch)
    model.save_pretrained(folder)
    return peak_bytes()


def runs_in_fedsim(folder: Path) -> dict[str, float]:
    """Return the peak of a first run with default metrics, and the growth and the folder of further ones."""
    import fedsim

    model, records, collate = language_model()
    backbone = sum(p.nbytes for p in model.parameters() if not p.requires_grad)
    peaks = []
    for number in range(4):
        splits = (records[:64], records[64:]) if number == 0 else (records[:16],)  # Further runs only show the growth.
        fedsim.run(
            topology={"kind": "ring", "n": 4},
            problem=fedsim.Network(model, *splits, step=step, collate=collate),
            algorithm={"kind": "dproxsgt", "eta": 0.1, "batch": {"size": 4}},
            schedule={"horizon": 1},
            folder=folder / str(number),
        )
        peaks.append(peak_bytes())
    stored = (folder / "0" / "frozen.npz").stat().st_size
    return {"peak": peaks[0], "growth": (peaks[-1] - peaks[0]) / 3 / backbone, "stored": stored / backbone}


def memory() -> None:
    baseline = in_new_process("loop_in_torch")
    measured = in_new_process("runs_in_fedsim")
    print(f"peak of LoRA on DistilGPT-2: {measured['peak'] / baseline:.2f} x a torch loop's {baseline / 1e9:.2f} GB")
    print(f"growth of the peak with each further run: {measured['growth']:.2f} backbones")
    print(f"frozen weights in the folder: {measured['stored']:.2f} backbones", flush=True)
    subprocess.run([sys.executable, "-m", "benchmarks.large_models", "memory"], check=True)


# Methods


def classifier() -> torch.nn.Module:
    model = transformers.AutoModelForSequenceClassification.from_pretrained(MINILM, num_labels=len(NOUNS))
    return get_peft_model(model, LoraConfig(task_type="SEQ_CLS", r=4, target_modules=["query", "value"])).eval()


def fine_tuned(folder: Path, **sections: Any) -> Any:
    """Run MiniLM with adapters on a ring of four nodes with 64 sentences each."""
    import fedsim

    tokenizer = transformers.AutoTokenizer.from_pretrained(MINILM)
    records = {split: sentences(tokenizer, split, 256 if split == "train" else 128) for split in SPLITS}
    collate = transformers.DataCollatorWithPadding(tokenizer)
    common = {
        "topology": {"kind": "ring", "n": 4},
        "problem": fedsim.Network(classifier, records, step=step, collate=collate, task="classes"),
        "schedule": {"horizon": 32},
        "record": {"every": 40, "metrics": ["validation_loss", "test_accuracy"]},
    }
    return fedsim.run(**common | sections, folder=folder)


def methods() -> None:
    """Select each method's step among four values on one seed, and report another seed."""
    tuning = {"sweep": {"algorithm.eta": list(STEPS)}, "select": {"metric": "validation_loss", "seeds": 1}, "seeds": 1}
    for name, sections in METHODS.items():
        with tempfile.TemporaryDirectory() as folder:
            study = fine_tuned(Path(folder), **tuning | sections)
            [run] = study.runs
            accuracy = run.metrics.test_accuracy
            print(
                f"{name} with {study.facts['select']['choices'][0]['cell']}: test accuracy from {accuracy.iloc[0]:.2f}"
                f" to {accuracy.iloc[-1]:.2f}, {run.last('bytes') / 1e6:.0f} MB"
            )


def digest_of_run(folder: Path) -> str:
    return fine_tuned(folder / "run", algorithm=METHODS["cdproxsgt"]["algorithm"] | {"eta": 0.3}).digest


def launchers() -> None:
    commands = {
        "one process": (sys.executable,),
        "mpirun": ("mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "2", sys.executable),
        "torchrun": ("torchrun", "--nproc-per-node", "2", "--master-addr", "127.0.0.1"),
    }
    for name, command in commands.items():
        print(f"digest of cdproxsgt, {name}: {in_new_process('digest_of_run', command)}")


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    if sys.argv[1:2] == ["--call"]:
        # Every rank has the same result, and replaces the file as a whole.
        of_rank = Path(sys.argv[3], f"{os.getpid()}.json")
        of_rank.write_text(json.dumps(globals()[sys.argv[2]](of_rank.parent)))
        of_rank.replace(of_rank.with_name("result.json"))
    else:
        for part in sys.argv[1:] or ("memory", "methods", "launchers"):
            globals()[part]()
