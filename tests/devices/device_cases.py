"""Scenarios for the imitated device: those of `fedsim doctor --gpu`, the golden cases, and generated methods.

A method, an option or a feature needs one line in `fedsim/testing/device_cases.py`. It replaces the golden case of the
same name.
"""

from golden.cases import CASES as GOLDEN
from golden.cases import PROGRAMS
from search.scenarios import SITES
from torch import nn

from fedsim.testing import device_cases
from fedsim.testing.device_cases import DATA, MLP, RING, SERVER, UNEQUAL, case, network, normed

# These methods need constants, dual gradients or a special problem.
WITHOUT_NETWORKS = {"dadao", "continuized", "msda", "opapc", "adom_plus", "admm", "relaxed_admm", "router_replay"}
# DANE needs L. The others need the problems ridge_tuning and allocation, and only networks compute on a device.
WITHOUT_NETWORKS |= {"dane", "fednest", "dual_diffusion"}
TRAITS = {name: [0, 1] for name in ("state in place", "draws", "parts", "collect", "serve", "gather")}


def of_golden_cases():
    """Yield the golden case of every registered method, with a network on unequal nodes as its problem."""
    for name, golden in GOLDEN.items():
        golden = golden[0] if isinstance(golden, list) else golden
        if golden["algorithm"]["kind"] not in {*WITHOUT_NETWORKS, "moe_training"} and str(PROGRAMS) not in repr(golden):
            problem = golden["problem"]
            kept = problem if problem["kind"] == "module" else MLP
            problem = {**kept, "data": DATA, "dtype": "float64", "partition": UNEQUAL}
            sections = {key: golden[key] for key in golden.keys() - {"schedule", "record", "checkpoint", "start"}}
            yield name, {**sections, "problem": problem}


def with_all_forms():
    """Return a network whose gradients of single records are rows, whole tensors and factors."""
    first = nn.Embedding(5, 8, padding_idx=0), nn.Conv1d(3, 4, 3), nn.GroupNorm(2, 4), nn.Flatten()
    return nn.Sequential(*first, nn.Linear(24, 16), nn.ReLU(), nn.Linear(16, 5))


CASES = {
    **dict(of_golden_cases()),
    **{
        f"custom-{method}": case(
            {"kind": f"search.generated:{method}", "eta": 0.1, "decay": 0.5, "traits": TRAITS},
            topology,
            network(normed, local=local),
        )
        for method, topology, local in (("OnGraph", RING, ["3"]), ("Sampled", SERVER, []))
    },
    "term-of-each-node": case({"kind": "extra", "eta": 0.05}, RING, MLP | {"composite": {"kind": f"{PROGRAMS}:Balls"}}),
    "files-of-nodes": case(
        device_cases.FEDAVG | {"participants": 2},
        SERVER,
        MLP | {"data": SITES, "partition": {"kind": "node", "held_out": 0.2}},
    ),
    "diff2_gd-forms": case(device_cases.DIFF2, problem=network(with_all_forms, "tokens"), privacy=device_cases.RECORD),
    **device_cases.CASES,
}
