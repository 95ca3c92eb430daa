"""Runs on the imitated device that count its work. `test_counts.py` calls these functions in a separate process."""

import json
import logging
import signal
import sys
import types
from functools import partial
from itertools import count
from pathlib import Path
from unittest import mock

import far
import torch
from torch import nn

far.install()

import fedsim  # noqa: E402
from fedsim.errors import Stopped  # noqa: E402
from fedsim.problems.networks import lanes  # noqa: E402
from fedsim.problems.networks.lane import Recording  # noqa: E402
from fedsim.runtime import shutdown  # noqa: E402
from fedsim.runtime.observing import metric_times  # noqa: E402
from fedsim.study.check import as_text  # noqa: E402
from fedsim.testing.device_cases import BALANCED, DP_GD, EXPERTS, MLP, RECORD, network, normed, plain  # noqa: E402

FOLDERS = (Path(sys.argv[1], str(number)) for number in count())
DSGD = {"kind": "decentralized_sgd", "eta": 0.1, "batch": {"size": 4}}
config = types.ModuleType("user_config")
config.scale = 1.0


def run(problem, n=3, algorithm=DSGD, horizon=4, engine=None, hook=None, metric="consensus", **sections):
    """Return a run on the device, and the counts of its last round with its observation."""
    seen = []

    def progress(_name, now, *_):
        seen.append(far.COUNTS.copy())
        if hook:
            hook(now)

    if not hook:  # The lanes then take it for the progress bar, and add no check to the counts.
        progress.__module__ = "fedsim.cli.progress"
    kind = "ring" if algorithm["kind"] in ("decentralized_sgd", "cdproxsgt", "a2cid2") else "server"
    result = fedsim.run(
        topology={"kind": kind, "n": n},
        problem=problem() if callable(problem) else problem,
        algorithm=algorithm,
        schedule={"horizon": horizon},
        engine={"device": "cuda"} | (engine or {}),
        folder=next(FOLDERS),
        progress=progress,
        **{"record": {"every": 1, "metrics": [metric]}} | sections,
    )
    return result, seen[-1] - seen[-2]


def deep(depth):
    blocks = [layer for _ in range(depth) for layer in (nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(0.1))]
    return nn.Sequential(*blocks, nn.Linear(6, 3))


def way(result):
    return result.facts["problem"]["rows"]


def rounds():
    top_k = DSGD | {"kind": "cdproxsgt", "compress": {"kind": "top_k", "ratio": 0.3, "scope": "tensor"}}
    counts = {
        f"{name} {depth}": run(network(partial(deep, depth)), algorithm=algorithm)[1]
        for name, algorithm in (("sgd", DSGD), ("top-k", top_k))
        for depth in (1, 3)
    }
    return counts | {"live graphs": len(far.LIVE_GRAPHS)}


def train_loss():
    runs = [run(network(partial(deep, 1)), engine={"lanes": most}, metric="train_loss")[0] for most in (0, 16)]
    return [result.metrics.train_loss.tolist()[1:] for result in runs]


def rows_of_metrics():
    """Each of four nodes has 20 training records, so an epoch has five rounds. There are 20 test records."""
    data = {"kind": "synthetic_classification", "samples": 25, "dim": 6, "classes": 3, "held_out": 0.2}
    sections = {"topology": {"kind": "ring", "n": 4}, "algorithm": DSGD, "schedule": {"horizon": 22}}
    sections["problem"] = MLP | {"data": data, "partition": "iid"}
    rows = {}
    with mock.patch.object(metric_times, "GROWTH_BY_SIZE", {0: 1.05}):
        for name, listed in {"loss": None, "node_test_accuracy": ["node_test_accuracy"]}.items():
            result = fedsim.run(**sections, record={"metrics": listed}, engine={"device": "cuda"}, folder=next(FOLDERS))
            rows[name] = result.metrics.dropna(subset=name)["round"].tolist()
    return rows


def memory():
    """Each case has the free bytes, and those that a graph takes."""
    outcomes = {}
    for name, free in {"all": [1 << 36, 0], "some": [1 << 30, 300 << 20], "none": [1000, 0]}.items():
        before = far.COUNTS["recordings"]
        with mock.patch.object(far, "FREE_BYTES", free):
            result, _ = run(network(normed), n=4, horizon=11)
        outcomes[name] = result.digest, far.COUNTS["recordings"] - before, way(result)
    return outcomes


def wrong_replay():
    """The network suits `vmap`."""
    replay = Recording.replay

    def too_large(recording, inputs):
        replay(recording, inputs)
        recording.outputs[0].mul_(1.001)

    right, _ = run(network(plain))
    before = far.COUNTS["recordings"]
    with mock.patch.object(Recording, "replay", too_large):
        first, _ = run(network(plain))
    second, _ = run(network(plain))
    digests = [result.digest for result in (right, first, second)]
    return {"digests": digests, "recordings": far.COUNTS["recordings"] - before, "notes": first.facts["notes"]}


def loss_of(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


class Scaled:
    _scale = 1.0

    def __call__(self, model, batch):
        return self._scale * loss_of(model, batch)


def changed_variables():
    options = types.SimpleNamespace(scale=1.0)
    numbers = count(1)
    steps = {
        "module": lambda model, batch: config.scale * loss_of(model, batch),
        "namespace": lambda model, batch: options.scale * loss_of(model, batch),
        "default": lambda model, batch, settings=options: settings.scale * loss_of(model, batch),
        "class": Scaled(),
    }

    def change(now):
        config.scale = options.scale = Scaled._scale = 1.0 if now < 3 else 0.5

    outcomes = {}
    for name, step in steps.items():
        results = []
        for most in (0, 16):
            change(0)
            before = far.COUNTS["replays"]
            results.append(run(network(normed, step=step), horizon=5, engine={"lanes": most}, hook=change)[0])
        outcomes[name] = results[0].digest == results[1].digest, far.COUNTS["replays"] > before, way(results[1])
    counted, _ = run(network(normed, step=lambda model, batch: loss_of(model, batch) / next(numbers)))
    return outcomes | {"iterator": way(counted)}


def hidden(model, batch):
    """No search finds a value that a call of a library returns."""
    return logging.getLogger("scale").level * loss_of(model, batch)


def set_hidden(level):
    logging.getLogger("scale").setLevel(level)


def with_and_without_lanes(problem, hook, **options):
    """Return whether both runs have the same digest and counts, the number of replays, and the way of the second."""
    results = []
    for most in (0, 16):
        set_hidden(1)
        before = far.COUNTS["replays"]
        results.append(run(problem, engine={"lanes": most}, hook=hook, **{"horizon": 6} | options)[0])
    plain, other = ((result.digest, result.facts["totals"]) for result in results)
    return plain == other, far.COUNTS["replays"] - before, way(results[1])


def in_steps(most):
    set_hidden(1)
    sections = {"topology": {"kind": "ring", "n": 3}, "algorithm": DSGD, "schedule": {"horizon": 6}}
    for step in fedsim.steps(
        **sections, problem=network(normed, step=hidden)(), engine={"device": "cuda", "lanes": most}
    ):
        set_hidden(1 + (step.round >= 3))
    return step.state.x.tolist()


def without_hook(**options):
    """Change the hidden value after round 4. Return the error, the rounds of the run, and those of its checkpoints."""
    gradient, calls = lanes.Lanes.gradient, count(1)

    def changing(*arguments):
        set_hidden(1 + ((rounds := next(calls)) > 4))
        last[:] = [rounds]
        return gradient(*arguments)

    set_hidden(1)
    last = []
    with mock.patch.object(lanes.Lanes, "gradient", changing):
        try:
            run(network(normed, step=hidden), horizon=12, **options)
        except fedsim.RunError as error:
            status = fedsim.load(error.folder).status
            resumed = []
            set_hidden(1)
            with mock.patch.object(lanes.Lanes, "gradient", gradient):
                fedsim.resume(
                    error.folder,
                    problem=network(normed, step=hidden)(),
                    progress=lambda _, now, *__: resumed.append(now),
                )
            return str(error), status, last[0], resumed[0]


def checks():
    problem = network(normed, step=hidden)
    outcomes = {
        "hook": with_and_without_lanes(problem, lambda now: set_hidden(1 + (now >= 3))),
        "last hook": with_and_without_lanes(problem, lambda now: set_hidden(1 + (now == 6))),
        "steps": in_steps(0) == in_steps(16),
        "end": without_hook(),
        "checkpoint": without_hook(checkpoint={"every": 3}),
        "before a hook": without_hook(hook=lambda now: None, record={"every": 3, "metrics": ["consensus"]}),
    }
    with mock.patch.object(lanes, "REPLAYS_PER_CHECK", 9):
        outcomes["interval"] = without_hook()

    gradient, noise = lanes.Loop.gradient, count(1)

    def noisy_in_checks(loop, x, numbers, weights, step, nodes, terms=None):
        return gradient(loop, x, numbers, weights, step, nodes, terms) * (1 + next(noise) * (nodes == [None]))

    with mock.patch.object(lanes.Loop, "gradient", noisy_in_checks):
        outcomes["unconfirmed"] = with_and_without_lanes(problem, lambda now: None)
    return outcomes


def teachers():
    def halve(is_in_place):
        for weights in teacher[0].parameters():
            weights.mul_(0.5) if is_in_place else setattr(weights, "data", 0.5 * weights.data)

    def problem(changes_teacher=False):
        torch.manual_seed(1)
        teacher[:] = [own := nn.Linear(6, 3).double().requires_grad_(False)]

        def step(model, batch):
            if changes_teacher:
                own.bias.mul_(0.9)
            return (model(batch[0]) - own.to(batch[0].device)(batch[0])).square().mean()

        return network(normed, step=step)()

    teacher = []
    return {
        "in place": with_and_without_lanes(problem, lambda now: halve(True)),
        "replaced once": with_and_without_lanes(problem, lambda now: now == 3 and halve(False)),
        "replaced often": with_and_without_lanes(problem, lambda now: halve(False)),
        "by the step": with_and_without_lanes(partial(problem, True), None),
    }


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Conv1d(2, 3, 1)

    def forward(self, x, labels):
        """Without any label, even the gradient is nan."""
        logits = self.layer(x)
        loss = nn.functional.cross_entropy(logits, labels, reduction="none")
        return {"loss": (loss * (labels >= 0) / (labels >= 0).sum()).sum(), "logits": logits}


def waiting(model, batch):
    try:
        return loss_of(model, batch) / max(1.0, batch[0].sum().item())
    except RuntimeError as error:  # The imitation has Python lines below `item`, which CUDA has not.
        raise RuntimeError(str(error)) from None


def ordinary():
    def tagger():
        torch.manual_seed(0)
        labels = torch.randint(3, (12, 5))
        labels[::2], labels[1::4, 3:] = -100, -100
        return fedsim.Network(Tagger(), (torch.randn(12, 2, 5), labels))

    algorithm = DSGD | {"batch": {"size": 1}, "optimiser": {"kind": "sgd", "momentum": 0.9}}
    return {
        "unlabelled": with_and_without_lanes(tagger, None, algorithm=algorithm),
        "failure": way(run(network(normed, step=waiting))[0]),
        "line": waiting.__code__.co_firstlineno + 4,
    }


def language_models():
    import tokenizers
    import transformers

    def llama():
        torch.manual_seed(0)
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, **sizes))
        texts = [
            {
                "input_ids": t,
                "attention_mask": (t < 28).long() | (torch.arange(6) < 2),
                "labels": t.masked_fill(t >= 28, -100),
            }
            for t in torch.randint(32, (24, 6))
        ]
        return fedsim.Network(model, texts)

    def classifier():
        torch.manual_seed(0)
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"pad": 0}, unk_token="pad"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="pad")
        config = transformers.DistilBertConfig(vocab_size=32, dim=16, hidden_dim=16, n_layers=1, n_heads=2)
        texts = [
            {"input_ids": t[: 6 - k % 2].tolist(), "label": k % 2} for k, t in enumerate(torch.randint(1, 32, (24, 6)))
        ]
        model, collate = (
            transformers.DistilBertForSequenceClassification(config),
            transformers.DataCollatorWithPadding(tokenizer),
        )
        return fedsim.Network(model, texts, step=lambda model, batch: model(**batch).loss, collate=collate)

    return {problem.__name__: with_and_without_lanes(problem, None) for problem in (llama, classifier)}


def ways():
    many, _ = run(MLP | {"partition": "iid"}, n=20, horizon=1)
    few, _ = run(MLP, horizon=1)
    sections = {"topology": {"kind": "ring", "n": 3}, "algorithm": DSGD, "schedule": {"horizon": 1}}
    [checked] = fedsim.check(**sections, problem=network(normed)(), engine={"device": "cuda"})
    return {"many": way(many), "few": way(few), "check": as_text(checked)}


def private():
    problem = MLP | {"partition": "iid"}
    return {n: run(problem, n, DP_GD, horizon=2, privacy=RECORD)[1]["waits"] for n in (3, 12)}


def experts():
    return {
        f"{n_experts} on {n}": run(EXPERTS | {"moe_num_experts": n_experts}, n, BALANCED, 2, metric="train_loss")[1]
        for n_experts, n in ((4, 2), (16, 2), (16, 8))
    }


def events():
    """Runs of A2CiD2 with an early or a late first pause, and one that a signal stops in its first events."""
    algorithm = {"kind": "a2cid2", "step": 0.1, "batch": {"size": 4}}
    play = partial(run, MLP | {"dtype": "float32"}, 3, algorithm, 12, record={"every": 12, "metrics": ["consensus"]})
    whole, counts = play()
    with mock.patch.object(shutdown, "FIRST_PIECE_SHARE", 0.9):
        late, _ = play()
    try:
        play(hook=lambda now: now or signal.raise_signal(signal.SIGTERM))
    except Stopped as stop:
        resumed = fedsim.resume(stop.folder)
    digests = [result.digest for result in (whole, late, resumed)]
    return {"digests": digests, "models": counts["downloaded"] / whole.facts["problem"]["dim"]}


if __name__ == "__main__":
    torch.manual_seed(0)
    Path(sys.argv[1], "results.json").write_text(json.dumps({name: globals()[name]() for name in sys.argv[2:]}))
