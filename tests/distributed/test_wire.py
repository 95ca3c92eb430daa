"""Compressed messages reach other processes compressed, and give the bits of a single process."""

import json
import os
import subprocess
from contextlib import chdir
from dataclasses import dataclass, fields
from pathlib import Path

import numpy as np
import pytest
from golden.cases import CLIENT, NORMED
from support.launching import command, needs_mpi
from support.rank_one import State

import fedsim
from fedsim import Mean, SyncAlgorithm
from fedsim.algorithms.fedavg import FedAvg
from fedsim.components.registry import find, kinds
from fedsim.compression import Bits, Compressor, Packed, Quality, TopK, compressed
from fedsim.engine.features.real_job import RealJob

ROUNDS = 3
DATA = {"kind": "synthetic_classification", "samples": 6, "dim": 100, "classes": 3}
NETWORK = {"kind": "module", "hidden": [100], "data": DATA, "dtype": "float32"}
MODEL_BYTES = 4 * 10_403
HEADER_BYTES = 1500  # of all messages of a round
TOP_K = {"kind": "top_k", "ratio": 0.02}
FOUR_BITS = {"kind": "uniform", "levels": 7, "block": 512, "rounding": "nearest"}
UNEQUAL = {"partition": {"kind": "dirichlet_sizes", "alpha": 1.0, "min_size": 2}, "weights": "samples"}
ON_GRAPHS = {"cdproxsgt", "choco_sgd", "beer", "lead", "hierarchical_fedavg"}
OPTIONS = {
    "diana": {"compress": {"kind": "qsgd", "levels": 4}},
    "lead": {"compress": {"kind": "qsgd", "levels": 4}},
    "choco_sgd": {"gamma": 0.3},
    "beer": {"gamma": 0.3},
    "feddyn": {"alpha": 0.1},
    "hierarchical_fedavg": {"group": 3},
    "heterofl": {"rates": [1.0, 0.5]},
    "own_client": {"client": CLIENT},
}
PROBLEMS = {
    "fedper": {"local": ["2"]},
    "fedrep": {"local": ["2"]},
    "fedbn": NORMED | {"data": DATA | {"dim": 2500}, "local": ["BatchNorm*"]},
    "hierarchical_fedavg": UNEQUAL,
    "own_client": {"kind": "logistic", "l2": 0.1, "data": DATA | {"classes": 2, "dim": 2000}},
}


@dataclass(frozen=True)
class ChangesItsPacket(SyncAlgorithm):
    async def start(self, x0, f, rng):
        return State(x0)

    async def round(self, s, k, f, rng):
        packet = compressed(TopK(ratio=0.02), f.gradient(s.x), rng)
        packet.dense.mul_(0.3)
        return State(s.x - await Mean(packet))


@dataclass(frozen=True, kw_only=True)
class SendsModels(FedAvg):
    async def round(self, s, k, f, rng):
        s.x = await self.mean(self.train(s.x, k, f, rng).x, f)
        return s


@dataclass(frozen=True)
class FourLevels(Compressor):
    kind = "four_levels"

    def quality(self, sizes):
        return Quality(delta=0.1, omega=None)

    def compress(self, v, rng, purpose, sizes):
        scale = v.abs().amax(dim=1, keepdim=True)
        return Packed(lambda level, _: (level - 1.5) * scale, Bits((1.9 * v / scale + 2).long(), 2), scale)


def scenario(kind, problem=(), n=3, sections=(), **options):
    keys = {field.name for field in fields(find("algorithm", kind, Path())) if field.init}
    defaults = {key: value for key, value in {"compress": TOP_K, "local_steps": 2}.items() if key in keys}
    step = {} if kind in ("fednl", "own_client") or (":" in kind and not defaults) else {"lr": 0.05}
    return {
        "topology": {"kind": "ring" if kind in ON_GRAPHS else "server", "n": n},
        "problem": problem if "kind" in problem else NETWORK | dict(problem),
        "algorithm": {"kind": kind, **step, **defaults, **OPTIONS.get(kind, {}), **options},
        "schedule": {"horizon": ROUNDS},
        "record": {"every": ROUNDS, "metrics": ["consensus"]},
        **dict(sections),
    }


def scenarios():
    classes = {kind: find("algorithm", kind, None) for kind in kinds("algorithm")}
    compressing = [
        kind
        for kind, cls in classes.items()
        if issubclass(cls, SyncAlgorithm) and any(field.name == "compress" and field.init for field in fields(cls))
    ]
    custom = {"kind": f"{__file__}:FourLevels"}
    attack = {"adversary": {"kind": "sign_flip", "nodes": [1]}}
    cluster = {"compute": {"gradient_seconds": 0.1}, "links": {"upload": 1e9}}
    return {kind: scenario(kind, PROBLEMS.get(kind, {})) for kind in compressing} | {
        "sign_sgd": scenario("sign_sgd"),
        "fednl": scenario("fednl", {"kind": "logistic", "l2": 0.1, "data": DATA | {"classes": 2}}),
        "both ways": scenario("diloco", compress=FOUR_BITS, compress_down=FOUR_BITS),
        "delay": scenario("diloco", compress=TOP_K | {"values": "int4"}, fragments=2, delay=1),
        "idle rank": scenario("diloco", UNEQUAL, compress=FOUR_BITS, participants=2),
        "median": scenario("fedavg", compress={"kind": "natural"}, robust={"kind": "median"}, sections=attack),
        "random": scenario("fedavg", UNEQUAL, compress={"kind": "random_k", "ratio": 0.05}, participants=1),
        "attacked signs": scenario("sign_sgd", sections=attack),
        "custom compressor": scenario("fedavg", compress=custom, participants=2),
        "custom models": scenario(f"{__file__}:SendsModels", compress=FOUR_BITS),
        "changed packet": scenario(f"{__file__}:ChangesItsPacket"),
        "rank one": scenario("support.rank_one:RankOne", self_contained=True),
        "rank one as rows": scenario("support.rank_one:RankOne", self_contained=False),
        "several clients": scenario("fedavg", UNEQUAL, n=11, participants=7, sections={"engine": {"block": 2}}),
        "fedbuff": scenario("fedbuff", buffer=2, sections={"cluster": cluster}),
        "five workers": scenario("diloco", n=5),
        "many clients": scenario("fedavg", n=48, compress={"kind": "low_precision"}),
    }


def run_all():
    """Run each scenario. Return its digest and notes, and the sent and counted bytes after its first round."""
    marks = []
    end_round = RealJob.end_round

    def marking(self):
        end_round(self)
        marks.append((self._run.layout.transport.bytes_sent, self._run.counts.bytes, self._run.counts.bytes_up))

    results = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RealJob, "end_round", marking)
        for name, sections in scenarios().items():
            marks.clear()
            result = fedsim.run(**sections, folder=Path(name.replace(" ", "-")).resolve())
            traffic = [last - first for first, last in zip(marks[1], marks[-1], strict=True)] if marks else None
            results[name] = {"traffic": traffic} | (
                {key: result.facts[key] for key in ("digest", "notes")} if result else {}
            )
    return results


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    with chdir(tmp_path_factory.mktemp("alone")):
        return run_all()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("launcher", ["torch", pytest.param("mpi", marks=[needs_mpi, pytest.mark.long])])
def test_each_packet_is_sent_once_to_each_other_rank(launcher, alone, tmp_path):
    """On three ranks, all methods that compress have the digest of one process, and send no dense copy."""
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "OMP_NUM_THREADS": "1"}
    job = subprocess.run(command(launcher, 3, __file__), cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert job.returncode == 0, job.stderr[-5000:]
    ranks = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(3)]

    excess = {}
    for name, result in ranks[0].items():
        assert result["digest"] == alone[name]["digest"], name
        if name == "fedbuff":  # It has no rounds, and says that it sends dense models.
            continue
        sent, counted, uploads = np.sum([rank[name]["traffic"] for rank in ranks], axis=0) / (ROUNDS - 1)
        allowed = counted if name in ON_GRAPHS else 2 * uploads
        if name == "fltrust":  # All ranks compute the server's step, and need its own exact change.
            allowed += 2 * MODEL_BYTES
        if name == "many clients":  # Each rank sends one dense sum to both others.
            allowed = 6 * MODEL_BYTES
        if sent > allowed + HEADER_BYTES:
            excess[name] = sent, allowed
    assert excess.keys() == {"rank one as rows"}, excess

    notes = [
        (name, note[:15]) for name in alone for note in ranks[0][name]["notes"] if note not in alone[name]["notes"]
    ]
    # The note on observations depends on the speed of the machine.
    assert [note for note in notes if not note[1].startswith("record.every")] == [
        ("delay", "algorithm.delay"),
        ("rank one as rows", "after its first"),
        ("fedbuff", "algorithm.compr"),
    ]


if __name__ == "__main__":
    rank = os.environ.get("RANK") or os.environ.get("OMPI_COMM_WORLD_RANK")
    Path(f"{rank}.json").write_text(json.dumps(run_all()))
