"""Runs on the imitated device that count its work. `test_counts.py` calls these functions in a separate process."""

import json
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
from fedsim.problems.networks.lane import Recording  # noqa: E402
from fedsim.runtime import shutdown  # noqa: E402
from fedsim.runtime.observing import metric_times  # noqa: E402
from fedsim.study.check import as_text  # noqa: E402
from fedsim.testing.device_cases import BALANCED, DP_GD, EXPERTS, MLP, RECORD, network, normed, plain  # noqa: E402

FOLDERS = (Path(sys.argv[1], str(number)) for number in count())
DSGD = {"kind": "decentralized_sgd", "eta": 0.1, "batch": {"size": 4}}
config = types.ModuleType("user_config")
config.scale = 1.0


def run(problem, n=3, algorithm=DSGD, horizon=4, engine=None, hook=lambda now: None, metric="consensus", **sections):
    """Return a run on the device, and the counts of its last round with its observation."""
    seen = []

    def progress(_name, now, *_):
        seen.append(far.COUNTS.copy())
        hook(now)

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
