"""The one-way delays in a round of a real job, on hosts that are far apart. This needs Linux and root.

    python -m benchmarks.delays [--launcher gloo|torchrun|mpi] [--hosts 4] [--latency 0.05] [CASE ...]

A case is a name in `sections_of`. `dsgd:20000` sets the number of parameters, and `loop_dsgd` runs the method in a
training loop. `plain:20000` is its exchange in a script of `torch.distributed` or mpi4py. `dsgd+` times a whole run
with the default observations, and `dsgd-` the same run with only two. Cases that start with `live` print the exchanges
in a second. For `poisson`, a round is a unit of time. The exit code is 1 if a digest differs from that of one process.
All computations except the gradient count as delays, so use a longer latency on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import fedsim
from benchmarks.distant_hosts import LAUNCHERS, DistantHosts
from fedsim.parallel.collectives import connected, leads

Section = dict[str, Any]

GRADIENT_SECONDS = 0.01
ROUNDS, INTERVALS = 16, 3  # The fastest interval of these many rounds counts.
WHOLE_ROUNDS = 120
LIVE_SECONDS = 15
DEFAULT_CASES = ["dsgd", "dproxsgt", "choco", "cdproxsgt", "allreduce", "ef21", "dsgd+", "cdproxsgt+"]
DEFAULT_CASES += ["dsgd:500000", "plain:500000"]


def sections_of(case: str, n: int) -> Section:
    """Return the topology, the problem and the method of a case."""
    name, _, dim = case.removeprefix("loop_").rstrip("+-").partition(":")
    top_k = {"kind": "top_k", "ratio": 0.3}
    sgd = {"kind": "decentralized_sgd", "eta": 0.01}
    diff2 = {"kind": "diff2_gossip", "eta": 0.5, "restart_period": 3, "clip_grad": 1.5, "clip_diff": 1.0}
    private = {
        "problem": {"kind": "shared_curvature", "records": 200 * n},
        "privacy": {"epsilon": 3, "delta": 1e-8, "trust": "local"},
    }
    fzoos = {"kind": "fzoos_gossip", "features": 20, "feature_scale": 1, "gossip": 1, "local_steps": 1}
    scores = {"problem": {"kind": "router_scores", "tokens": 64, "moe_num_experts": 16}}
    topology, algorithm, further = {
        "dsgd": ("ring", sgd, {}),
        "dproxsgt": ("ring", {"kind": "dproxsgt", "eta": 0.01}, {}),
        "choco": ("ring", {"kind": "choco_sgd", "eta": 0.01, "compress": top_k}, {}),
        "cdproxsgt": ("ring", {"kind": "cdproxsgt", "eta": 0.01, "compress": top_k}, {}),
        "allreduce": ("server", {"kind": "allreduce_sgd", "eta": 0.01}, {}),
        "ef21": ("server", {"kind": "ef21", "eta": 0.01, "compress": top_k | {"ratio": 0.1}}, {}),
        "matchings": ("complete", sgd, {"mixing": {"kind": "matchings"}}),
        "one_peer": ("complete", sgd, {"mixing": {"kind": "one_peer"}}),
        "diff2": ("ring", diff2, private),
        "fzoos": ("ring", fzoos, {"problem": {"kind": "synthetic_quadratic", "dim": 5}}),
        "balancing": ("ring", {"kind": "router_replay", "oracle": "none", "bias_sync": "gossip"}, scores),
        "poisson": ("ring", {"kind": "dadao"}, {}),
        "live": ("ring", {"kind": "dadao"}, {}),
        "live_complete": ("complete", {"kind": "dadao"}, {}),
        "live_star": ("star", {"kind": "dadao"}, {}),
    }[name]
    data = {"kind": "synthetic_regression", "samples": 20, "dim": 10, "seed": 4}
    problem = {"kind": "ridge", "l2": 0.5, "data": data}
    if dim:
        problem = {"kind": "quadratic", "dim": int(dim), "shape": "diagonal"}
    return {"topology": {"kind": topology, "n": n}, "problem": problem, "algorithm": algorithm, **further}


def scenario_of(case: str, n: int) -> Section:
    """Return the scenario that the job runs."""
    sections = sections_of(case, n)
    if case.startswith("live"):
        record = {} if case.endswith("+") else {"every": 1e6}
        schedule = {"kind": "live", "horizon": 1e6}
        return sections | {"schedule": schedule, "record": record, "stop": {"seconds": LIVE_SECONDS}}
    if case.endswith(("+", "-")):
        record = {} if case.endswith("+") else {"every": WHOLE_ROUNDS}
        return sections | {"schedule": {"horizon": WHOLE_ROUNDS}, "record": record}
    return sections | {"schedule": {"horizon": INTERVALS * ROUNDS}, "record": {"every": ROUNDS}}


def gradient_seconds(case: str) -> float:
    """Return the time for which a gradient sleeps."""
    return 0.0 if case.startswith(("fzoos", "balancing", "poisson", "loop_")) else GRADIENT_SECONDS


def measure_run(case: str, n: int, folder: Path) -> Section | None:
    """Run a case as one rank. Rank 0 returns the measurements."""
    times = []
    is_live = case.startswith("live")
    result: Any = fedsim.run(
        scenario_of(case, n),
        engine={"gradient_seconds": GRADIENT_SECONDS} if gradient_seconds(case) else {},
        folder=folder,
        # With a hook, the ranks meet for every observation.
        progress=None if case.endswith("+") and not is_live else lambda *_: times.append(time.monotonic()),
    )
    if not leads():
        return None
    if is_live:
        live = result.facts["live"]
        rate = result.facts["totals"]["communications"] / (times[-1] - times[0])
        return {"rate": rate, "unit": live["unit_seconds"], "distance": result.last("distance")}
    if case.endswith(("+", "-")):
        seconds = result.facts["job"]["seconds"] / WHOLE_ROUNDS
    else:
        seconds = np.diff(np.array(result.metrics["wall_seconds"])).min() / ROUNDS
    return {"seconds": seconds, "digest": result.facts["digest"]}


def measure_loop(case: str, n: int) -> Section | None:
    """Take steps of `fedsim.Optimizer` as one rank. Rank 0 returns the measurements."""
    import torch

    sections = sections_of(case, n)
    model = torch.nn.Linear(sections["problem"].get("dim", 100), 1, bias=False, dtype=torch.float64)
    optimizer = fedsim.Optimizer(model, sections["algorithm"], sections["topology"]["kind"])
    times = [time.monotonic()]
    for _ in range(INTERVALS):
        for _ in range(ROUNDS):
            optimizer.zero_grad()
            model.weight.square().sum().backward()
            optimizer.step()
        times.append(time.monotonic())
    return {"seconds": np.diff(times).min() / ROUNDS} if leads() else None


def measure_plain(case: str, n: int) -> Section | None:
    """Exchange models on a ring with nothing but the launcher's library. Rank 0 returns the measurements."""
    transport = connected()
    peers = {(transport.rank - 1) % n, (transport.rank + 1) % n}
    own = np.ones(int(case.partition(":")[2] or 10))
    received = {peer: np.empty_like(own) for peer in peers}
    if transport.kind == "mpi":
        from mpi4py import MPI

        world = MPI.COMM_WORLD.Dup()

        def exchange() -> None:
            requests = [world.Irecv(received[peer], peer) for peer in peers]
            requests += [world.Isend(own, peer) for peer in peers]
            while not MPI.Request.Testall(requests):  # A busy wait would take the cores from the virtual links.
                time.sleep(2e-4)
    else:
        import torch
        import torch.distributed as dist

        group: Any = dist.new_group(backend="gloo")

        def exchange() -> None:
            works = [dist.irecv(torch.from_numpy(received[peer]), peer, group) for peer in peers]
            works += [dist.isend(torch.from_numpy(own), peer, group) for peer in peers]
            for work in filter(None, works):
                work.wait()

    times = [time.monotonic()]
    for _ in range(INTERVALS):
        for _ in range(ROUNDS):
            time.sleep(GRADIENT_SECONDS)
            exchange()
        times.append(time.monotonic())
    return {"seconds": np.diff(times).min() / ROUNDS} if leads() else None


def report(case: str, real: Section, n: int, latency: float, folder: Path) -> bool:
    """Print a measurement next to its prediction. Return False if the digest differs from that of one process."""
    cluster = {"compute": {"gradient_seconds": GRADIENT_SECONDS}, "links": {"upload": 100_000, "latency": latency}}
    if case.startswith("live"):
        long_run = sections_of(case, n) | {"schedule": {"horizon": 3000}, "record": {"every": 3000}}
        simulated: Any = fedsim.run(long_run, cluster=cluster, folder=folder / "simulated")
        rate = simulated.facts["totals"]["communications"] / simulated.last("cluster_seconds")
        print(
            f"{case:18} {real['rate']:.1f} exchanges/s (simulated: {rate:.1f}), unit {real['unit']:.3f} s,"
            f" distance {real['distance']:.1e}"
        )
        return True

    delays = (real["seconds"] - gradient_seconds(case)) / latency
    line = f"{case:18} {1e3 * real['seconds']:5.0f} ms, {delays:4.1f} delays"
    if "digest" not in real:
        print(line)
        return True
    scenario = scenario_of(case, n)
    if gradient_seconds(case):
        simulated = fedsim.run(scenario, cluster=cluster, folder=folder / "simulated")
        seconds = simulated.last("cluster_seconds") / scenario["schedule"]["horizon"]
        line += f" (predicted: {(seconds - GRADIENT_SECONDS) / latency:.1f})"
    is_equal = real["digest"] == fedsim.run(scenario, folder=folder / "single").facts["digest"]
    print(line if is_equal else f"{line}, OTHER DIGEST")
    return is_equal


def main() -> None:
    """Start the job, and print a line for each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=DEFAULT_CASES)
    parser.add_argument("--launcher", choices=LAUNCHERS, default="gloo")
    parser.add_argument("--hosts", type=int, default=4)
    parser.add_argument("--latency", type=float, default=0.05, help="one-way delay in seconds")
    parser.add_argument("--sysctl", action="append", default=[], help="a setting net.NAME=VALUE of the virtual hosts")
    parser.add_argument("--as-rank-in", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    n = options.hosts
    if folder := options.as_rank_in:
        for number, case in enumerate(options.cases):
            if case.startswith("loop_"):
                real = measure_loop(case, n)
            elif case.startswith("plain"):
                real = measure_plain(case, n)
            else:
                real = measure_run(case, n, folder / f"job{number}")
            if real:
                (folder / f"{number}.json").write_text(json.dumps(real))
        return

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        arguments = ["-m", "benchmarks.delays", f"--as-rank-in={folder}", f"--hosts={n}", *options.cases]
        DistantHosts(n, options.latency, options.sysctl).run(arguments, options.launcher, folder)
        are_equal = True
        for number, case in enumerate(options.cases):
            real = json.loads((folder / f"{number}.json").read_text())
            are_equal &= report(case, real, n, options.latency, folder / str(number))
    sys.exit(not are_equal)


if __name__ == "__main__":
    main()
