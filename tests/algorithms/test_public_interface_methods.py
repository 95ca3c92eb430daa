"""The methods that are written on the public interface: their values, their costs, and their imports."""

import ast
import re
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from support.common_problem import CENTRES, TRUTH, H, player
from support.covering import covering
from support.launching import needs_mpi, run_helper
from support.public_interface_cases import CASES, MIXED, ON_PROCESSES

import fedsim
from fedsim.algorithms.cbo import CBO
from fedsim.engine.streams import Streams
from fedsim.problems.analytic.quadratic import Quadratic

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


@pytest.mark.parametrize("name", CASES)
def test_values_and_bytes_are_the_stored_ones(name, tmp_path):
    """The last value keeps its nine digits, and the bytes of a round agree with a manual count."""
    case = CASES[name]
    metrics = case.run(tmp_path / "run").metrics
    assert metrics[case.metric].iloc[-1] == pytest.approx(case.value, rel=1e-9)
    assert metrics["bytes"].diff().iloc[-1] == case.size


TO_COPY = (
    *("fednl", "dane", "sign_sgd", "extragradient", "fednest"),
    *("dual_diffusion", "cbo", "zo_rank_sgd", "median_sgd", "decomfl", "nearest_neighbours"),
)


@pytest.mark.parametrize("name", TO_COPY)
def test_a_method_imports_only_documented_names(name):
    """Users can copy these methods, because they use nothing that the guide does not show."""
    tree = ast.parse((ROOT / "fedsim" / "algorithms" / f"{name}.py").read_text())
    guide = "".join(page.read_text() for page in (DOCS / "reference/custom-algorithms.md", *DOCS.glob("examples/*.py")))
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("fedsim"):
            assert node.module in guide
            assert [alias.name for alias in node.names if not re.search(rf"\b{alias.name}\b", guide)] == []
        assert not (isinstance(node, ast.Attribute) and node.attr.startswith("_") and ast.unparse(node.value) != "self")


def test_a_custom_attack_and_a_custom_rule_equal_the_built_in_ones(tmp_path):
    """The rule is a copy of the file of `nearest_neighbours`."""
    rule = (ROOT / "fedsim" / "algorithms" / "nearest_neighbours.py").read_text()
    (tmp_path / "mine.py").write_text(
        f"{rule}\n\ndef ipm(honest, own, strength):\n    return -strength * honest.mean(0)\n"
    )
    case = CASES["nearest neighbours"]
    robust = {**MIXED, "kind": f"{tmp_path}/mine.py:NearestNeighbours"}
    attack = {**case.sections["adversary"], "kind": f"{tmp_path}/mine.py:ipm"}
    result = case.run(tmp_path / "run", algorithm={**case.sections["algorithm"], "robust": robust}, adversary=attack)
    assert result.metrics["loss"].iloc[-1] == pytest.approx(case.value, rel=1e-9)


def test_clients_of_decomfl_download_the_slopes_that_they_have_missed(tmp_path):
    """Until its last round, every client has received the slopes of all rounds, once."""
    case = CASES["decomfl"]
    result = case.run(tmp_path / "run", algorithm={**case.sections["algorithm"], "participants": 2})
    last = {int(i): k for k in range(10) for i in Streams(0).shared("clients", k).permutation(6)[:2]}
    assert result.facts["totals"]["bytes_down"] == 8 * 6 * sum(k + 1 for k in last.values())


CLUSTER = {"compute": {"gradient_seconds": 0.1, "speed": [1, 0.01, 1, 1, 1, 1]}, "links": {"upload": 1e-3}}


def interrupt(_run, now, _horizon, _row):
    if now >= 2:
        raise InterruptedError


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "failures"),
    covering(product([name for name in CASES if name != "vertical"], [{}, {"offline": 0.3}, {"deadline": 8}])),
    ids=str,
)
def test_runs_on_a_cluster_resume_or_are_rejected(name, failures, tmp_path):
    """The resumed run has the digest and the time of an uninterrupted one in blocks of one row."""
    case, sections = CASES[name], {"cluster": CLUSTER | failures, "schedule": {"horizon": 4}}
    try:
        whole = case.run(tmp_path / "whole", **sections, engine={"block": 1})
    except fedsim.InputError as error:
        reason = str(error)
    else:
        with pytest.raises(InterruptedError):
            case.run(tmp_path / "run", **sections, checkpoint={"every": 1}, progress=interrupt)
        problem = case.sections["problem"]
        resumed = fedsim.resume(tmp_path / "run", **({"problem": problem} if "data" in problem else {}))
        assert resumed.digest == whole.digest
        assert resumed.metrics.cluster_seconds.iloc[-1] == whole.metrics.cluster_seconds.iloc[-1] > 0
        return
    assert failures
    assert re.search("does not support failures|does not select its clients|black boxes do not support", reason)


@pytest.mark.slow
@needs_mpi
@pytest.mark.long
def test_four_processes_give_the_digests_of_one(tmp_path):
    """Some of them have no participating client in a round."""
    digests = []
    for kind, size in (("local", 1), ("mpi", 4)):
        run_helper(kind, size, "public_interface_cases", tmp_path / kind)
        digests.append({name: fedsim.load(tmp_path / kind / name).digest for name in ON_PROCESSES})
    assert digests[0] == digests[1]


@pytest.mark.slow
@pytest.mark.long
def test_the_scenarios_show_the_claims_of_their_papers(tmp_path):
    """Particles find the global minimum, rankings alone minimise, and clipping converges where the mean does not."""

    def last(name):
        result = fedsim.run(ROOT / "scenarios" / f"{name}.yaml", folder=tmp_path / name)
        return {run.facts.get("variant"): run.metrics.iloc[-1] for run in result.runs}

    losses = {name: row.loss for name, row in last("particles").items()}
    assert losses.pop("gradient descent") > 0.99 > 0.1 > max(losses.values())
    (row,) = last("rankings").values()
    assert [row[f"x.{j}"] for j in range(5)] == pytest.approx([0.2, 0.9, 0.4, 0.7, 0.1], abs=0.015)
    errors = {name: row.error for name, row in last("heavy-tails").items()}
    assert max(errors["clipping"], errors["clipping, corrupted"]) < 0.5
    assert min(errors["mean"], errors["mean, corrupted"]) > 1


def test_a_particle_stays_if_all_evaluations_in_its_neighbourhood_fail():
    """On a ring, nodes 0 to 2 have no value. Node 1 stays, and nodes 0 and 2 move towards their other neighbours."""

    class Failing(Quadratic):
        def values(self, points, nodes, *rest):
            values = super().values(points, nodes, *rest)
            values[torch.from_numpy(nodes < 3)] = torch.nan
            return values

    run = player(CBO(alpha=2.0, dt=0.1, sigma=0.0, graph=True), start=TRUTH, problem=Failing(H, CENTRES))
    run.advance(1)
    x = run.final()["x"][np.argsort(run._layout.nodes)]
    np.testing.assert_allclose(x[:3], 0.9 * TRUTH[:3] + 0.1 * TRUTH[[-1, 1, 3]])
