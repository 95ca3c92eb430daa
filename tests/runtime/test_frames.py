"""Frames of nodes and edges, and the explanation of a divergence."""

import subprocess
import sys

import numpy as np
import pytest
import yaml
from support.runs import interrupted_run

import fedsim
from fedsim.results.frames import layout_of, read_frames

BASE = {
    "topology": {"kind": "grid", "rows": 2, "columns": 3, "order": "rcm"},
    "problem": {"kind": "quadratic", "dim": 4},
    "algorithm": {"kind": "extra"},
    "schedule": {"horizon": 12},
}
CLUSTER = {"compute": {"gradient_seconds": 1}, "links": {"upload": 1}}
LIVE = {"algorithm": {"kind": "dadao"}, "schedule": {"kind": "live", "horizon": 6, "unit": 0.2}}
KINDS = {
    "rounds": {},
    "budget": {"stop": {"communications": 40}},
    "compressed": {
        "algorithm": {"kind": "choco_sgd", "eta": 0.01, "gamma": 0.3, "compress": {"kind": "top_k", "ratio": 0.5}}
    },
    "byzantine": {"algorithm": {"kind": "decentralized_sgd", "eta": 0.01}, "adversary": {"nodes": [4], "kind": "ipm"}},
    "events": {"algorithm": {"kind": "dadao"}},
    "cluster": {"algorithm": {"kind": "dadao"}, "cluster": CLUSTER},
}


def arrays(folder):
    return {name: np.asarray(value).tolist() for name, value in vars(read_frames(folder)).items()}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_frames_add_up_to_the_metrics_and_survive_a_resume(tmp_path, kind):
    """Errors average to `distance` and edges to `bytes`. The digest is that of a run without frames."""
    scenario = BASE | KINDS[kind] | {"checkpoint": {"every": 2}}
    run = fedsim.run(scenario, folder=tmp_path / "with")
    frames, metrics = read_frames(run.folder), run.metrics
    errors = np.delete(10 ** frames.log_error.astype(float), frames.byzantine, axis=1)
    assert frames.byzantine.tolist() == [4] * (kind == "byzantine")
    np.testing.assert_allclose(errors.mean(axis=1), metrics["distance"], rtol=0.01)
    assert (frames.bytes.sum(axis=1) - frames.bytes[0].sum()).tolist() == (
        metrics["bytes"] - metrics["bytes"][0]
    ).tolist()
    without = fedsim.run(scenario, overrides=["engine.frames=false"], folder=tmp_path / "without")
    assert (without.digest, read_frames(without.folder)) == (run.digest, None)
    interrupted_run(scenario, folder=tmp_path / "resumed", at=3)
    assert arrays(fedsim.resume(tmp_path / "resumed").folder) == arrays(run.folder)


def test_each_edge_has_its_own_traffic(tmp_path):
    """The bytes of an edge are those of its events, also if the nodes are reordered."""
    run = fedsim.run(
        BASE, algorithm={"kind": "dadao"}, rates={"kind": "degree"}, start={"kind": "normal"}, folder=tmp_path
    )
    frames, events = read_frames(run.folder), fedsim.events(run.folder)
    pairs = [sorted(pair) for pair in events[events["peer"] >= 0][["node", "peer"]].to_numpy(int).tolist()]
    assert frames.bytes[-1].tolist() == [64 * pairs.count(sorted(edge)) for edge in frames.edges.tolist()]


@pytest.mark.long
def test_the_edges_of_a_live_run_add_up_to_its_bytes(tmp_path):
    """Each edge has carried whole exchanges of two models, also after a resume."""
    interrupted_run(BASE | LIVE, checkpoint={"every": 2}, folder=tmp_path, at=3)
    sent, traffic = fedsim.resume(tmp_path).metrics["bytes"], read_frames(tmp_path).bytes
    assert traffic.sum(axis=1).tolist() == (sent - sent[0]).tolist()
    assert traffic[-1].any()
    assert not (traffic % 64).any()
    assert (np.diff(traffic, axis=0) >= 0).all()


@pytest.mark.slow
def test_a_long_run_has_few_frames_and_a_private_one_none(tmp_path):
    """The frames are evenly spaced, and end with the last observation."""
    run = fedsim.run(BASE, schedule={"horizon": 301}, record={"metrics": ["consensus"]}, folder=tmp_path / "long")
    assert read_frames(run.folder).rows.tolist() == [*range(0, 301, 8), 301]
    problem = {"kind": "logistic", "l2": 0.1, "data": {"kind": "breast_cancer", "normalise": "rows"}}
    private = {"algorithm": {"kind": "dp_gd", "eta": 0.1, "clip_grad": 1.0}, "privacy": {"epsilon": 1, "delta": 1e-5}}
    assert read_frames(fedsim.run(BASE | private, problem=problem, folder=tmp_path / "private").folder) is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["compressed", "events", "cluster", "live"])
@pytest.mark.long
def test_two_processes_write_the_same_frames(tmp_path, kind):
    """Each rank counts its own messages, and rank 0 adds them. Of live runs, only the sums can be compared."""
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(BASE | KINDS.get(kind, LIVE)))
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--local-addr=127.0.0.1",
        "--nproc-per-node=2",
    ]
    subprocess.run(
        [*torchrun, "-m", "fedsim", "run", "s.yaml", "--folder", "two", "--no-plot"], cwd=tmp_path, check=True
    )
    if kind == "live":
        sent = fedsim.load(tmp_path / "two").metrics["bytes"]
        assert read_frames(tmp_path / "two").bytes.sum(axis=1).tolist() == (sent - sent[0]).tolist()
        assert sent.iloc[-1] > sent[0]
        return
    assert arrays(tmp_path / "two") == arrays(fedsim.run(tmp_path / "s.yaml", folder=tmp_path / "one").folder)


def test_a_large_graph_gets_a_layout_in_which_neighbours_are_near():
    """On a ring, every edge is much shorter than the drawing."""
    nodes = np.arange(400)
    places = layout_of(400, np.column_stack([nodes, np.roll(nodes, 1)]))
    assert np.linalg.norm(places - np.roll(places, 1, axis=0), axis=1).max() < 0.02 * np.ptp(places, axis=0).min()


@pytest.mark.slow
def test_a_divergence_names_its_start_its_node_and_a_step_size(tmp_path):
    """Only node 2 has a curvature for which the step is too large. The advised step converges."""
    curvatures = [[1.0], [1.0], [30.0], [1.0], [1.0], [1.0]]
    scenario = BASE | {
        "problem": {"kind": "quadratic", "dim": 1, "curvatures": curvatures, "centres": [[1.0]] * 6},
        "schedule": {"horizon": 400},
    }
    with pytest.raises(
        fedsim.Diverged, match=r"began after round \d, .* on node 2\. .*Set algorithm\.eta=auto"
    ) as error:
        fedsim.run(scenario, overrides=["algorithm.eta=0.2"], folder=tmp_path / "large")
    assert error.value.result.outcome == "diverged"
    assert str(error.value) == error.value.result.facts["error"]
    assert fedsim.run(scenario, overrides=["algorithm.eta=auto"], folder=tmp_path / "auto").status == "finished"


@pytest.mark.slow
def test_a_divergence_of_a_network_names_a_layer_and_no_constant(tmp_path):
    """A network has no L."""
    problem = {"kind": "module", "model": "mlp", "hidden": [4], "loss": "mean_square", "data": {"kind": "diabetes"}}
    algorithm = {"kind": "fedavg", "optimiser": {"kind": "sgd", "step": 30}}
    with pytest.raises(fedsim.Diverged, match=r"largest parameter was in \S+\.(weight|bias)\. .*needs a tuning"):
        fedsim.run(
            BASE,
            topology={"kind": "server", "n": 2},
            problem=problem,
            algorithm=algorithm,
            schedule={"horizon": 200},
            folder=tmp_path,
        )
