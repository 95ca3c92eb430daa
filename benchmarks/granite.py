"""Loss-free balancing of a pretrained mixture of experts: `python -m benchmarks.granite record|balance|publish`.

- `record` writes the router logits that `paper/router-granite` replays.
- `balance [FOLDER]` moves only the biases, at two rates, and scores held-out text. It resumes from its folder.
- `publish [FOLDER]` stores these curves for `docs/papers.md`, and draws them.

The model is Granite 3.1 1B-A400M Instruct of IBM's Granite team (Apache 2.0). It has 24 layers, which select 8 of 32
experts. Its download has 2.5 GB, and it needs 8 GB of memory. The texts are files of the development environment, so
they depend on its versions. The stored results used Python 3.11, NumPy 2.4, scikit-learn 1.9 and Sphinx 9.0.
"""

import argparse
import hashlib
import sysconfig
import time
from importlib.metadata import distribution
from importlib.resources import files
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import numpy as np
import pandas as pd
import torch
from babel.messages.mofile import read_mo
from transformers import AutoModelForCausalLM, AutoTokenizer

import fedsim.moe
from benchmarks.papers import RESULTS
from fedsim.results.figures.figure import COLOURS, MARKERS, panels, save

MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
RECORDING = Path(__file__).parents[1] / "scenarios" / "paper" / "granite-logits.npz"
LENGTH = 64  # tokens of a sequence. A batch has one sequence of each kind of text.
RATES = (1e-3, 4e-3)  # The first one is that of Wang et al.
SCORED_STEPS = (0, 10, 20, 40, 60, 80)
HELD_OUT_BATCHES = 8
RECORDED_LAYERS = (3, 11, 19)
RECORDED_STEPS = 5  # Each has two batches.


def texts() -> dict[str, str]:
    """Return eight kinds of text."""

    def messages(language: str) -> str:
        with (files("sphinx") / f"locale/{language}/LC_MESSAGES/sphinx.mo").open("rb") as file:
            return "\n".join(str(message.string) for message in read_mo(file) if message.id)

    licences = sorted(file for file in distribution("numpy").files or () if file.name == "LICENSE.txt")
    return {
        "English manual": "\n".join(topics[name] for name in sorted(topics)),
        "licences": "\n".join(file.read_text() for file in licences),
        "French": messages("fr"),
        "Japanese": messages("ja"),
        "numbers": (files("sklearn") / "datasets/data/breast_cancer.csv").read_text("utf-8"),
        "C": Path(np.get_include(), "numpy/ndarraytypes.h").read_text("utf-8"),
        "Python": Path(sysconfig.get_path("stdlib"), "argparse.py").read_text("utf-8"),
        "LaTeX": (files("sphinx") / "texinputs/sphinx.sty").read_text("utf-8"),
    }


def batches() -> torch.Tensor:
    """Return `[batches, kinds of text, LENGTH]` tokens, from random places that do not overlap."""
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL)
    rng = np.random.default_rng(0)
    by_kind = []
    for text in texts().values():
        # A repeated paragraph could be both held out and used for the biases.
        paragraphs = dict.fromkeys(text.split("\n\n"))
        sequences = torch.tensor(tokenizer("\n\n".join(paragraphs)).input_ids).unfold(0, LENGTH, LENGTH)
        by_kind.append(sequences[rng.choice(len(sequences), HELD_OUT_BATCHES + SCORED_STEPS[-1], replace=False)])
    return torch.stack(by_kind, dim=1)


def pretrained() -> Any:
    return AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, attention_dropout=0.0, use_cache=False)


def record() -> None:
    """Write logits `[steps, layers, tokens, experts]`. Each eighth of the tokens is one kind of text."""
    model = pretrained()
    steps = []
    for pair in batches()[: 2 * RECORDED_STEPS].split(2):
        logits = model.model(pair.transpose(0, 1).flatten(0, 1), output_router_logits=True).router_logits
        steps.append(torch.stack([logits[layer] for layer in RECORDED_LAYERS]))
    credit = f"Router logits of {MODEL} (Granite team, IBM; Apache 2.0), layers {RECORDED_LAYERS}"
    np.savez_compressed(RECORDING, scores=torch.stack(steps).half().numpy(), hosts=list(texts()), credit=credit)


def scored(model: Any, held_out: torch.Tensor) -> dict[str, float]:
    """Return the loss of each batch, the perplexity, and MaxVio of the tokens that the experts really get."""
    n_experts = model.config.num_local_experts
    loads = {layer.block_sparse_moe.experts: torch.zeros(n_experts) for layer in model.model.layers}

    def count(experts: Any, inputs: Any) -> None:
        loads[experts] += inputs[1].flatten().bincount(minlength=n_experts)

    hooks = [experts.register_forward_pre_hook(count) for experts in loads]
    losses = [model.eval()(batch, labels=batch).loss.item() for batch in held_out]
    for hook in hooks:
        hook.remove()
    maxvios = np.array([float(load.max() / load.mean()) - 1 for load in loads.values()])
    summary = {"maxvio": maxvios.mean(), "worst_maxvio": maxvios.max(), "perplexity": np.exp(np.mean(losses))}
    return summary | {f"loss.{batch}": loss for batch, loss in enumerate(losses)}


def balance(folder: Path, rate: float) -> None:
    """Apply the rule `sign` to new batches. Each scored step gets a folder with its biases and its row."""
    tokens = batches()
    held_out, stream = tokens[:HELD_OUT_BATCHES], tokens[HELD_OUT_BATCHES:]
    text_hash = hashlib.sha256(tokens.numpy().tobytes()).hexdigest()[:12]
    model = pretrained()
    balancers = fedsim.moe.balance(model, bias_rule="sign", bias_update_rate=rate)
    for previous, step in zip((0, *SCORED_STEPS), SCORED_STEPS, strict=False):
        file = folder / f"{rate}-{step}" / "row.csv"
        if file.exists():
            if text_hash not in file.read_text():
                raise SystemExit(f"{file} belongs to other texts. Choose another folder")
            balancers.load(file.parent)
            continue
        start = time.process_time()
        for batch in stream[previous:step]:
            model.train().model(batch)
            balancers.update()
        row = {"rate": rate, "step": step, **scored(model, held_out)}
        row |= {"cpu_seconds": time.process_time() - start, "texts": text_hash}
        balancers.save(file.parent)
        pd.DataFrame([row]).to_csv(file, index=False)
        print(f"rate {rate}, step {step}: MaxVio {row['maxvio']:.3f}, perplexity {row['perplexity']:.2f}", flush=True)


def publish(folder: Path) -> None:
    """Store and draw the rows. The bars are two standard errors of the batches' changes of loss since step 0."""
    rows = [folder / f"{rate}-{step}" / "row.csv" for rate in RATES for step in SCORED_STEPS]
    if not all(row.exists() for row in rows):
        raise SystemExit(f"{folder} has no finished experiment. Run the task balance first")
    curves: Any = pd.concat(map(pd.read_csv, rows))
    curves.to_csv(RESULTS / "granite-biases.csv", index=False, float_format="%.5g")
    with panels(1, 2, (7.5, 3.6)) as (figure, axes):
        of_loads, of_text = axes.flat
        for (rate, curve), colour, marker in zip(curves.groupby("rate"), COLOURS, MARKERS, strict=False):
            losses = curve.filter(like="loss.")
            errors = 2 * curve["perplexity"] * (losses - losses.iloc[0]).sem(axis=1)
            of_loads.plot(curve["step"], curve["maxvio"], color=colour, marker=marker, label=f"rate {rate}")
            of_text.errorbar(curve["step"], curve["perplexity"], errors, color=colour, marker=marker)
        of_loads.set(xlabel="step", ylabel="MaxVio on held-out text", ylim=(0, None))
        of_text.set(xlabel="step", ylabel="perplexity on held-out text")
        of_loads.legend()
        print(*save(figure, RESULTS / "granite-biases.png"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=["record", "balance", "publish"])
    parser.add_argument("folder", nargs="?", type=Path, default=Path("runs/granite"))
    options = parser.parse_args()
    torch.set_grad_enabled(False)
    if options.task == "record":
        record()
    elif options.task == "balance":
        for rate in RATES:
            balance(options.folder, rate)
    else:
        publish(options.folder)


if __name__ == "__main__":
    main()
