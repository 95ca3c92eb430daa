"""The costs and the scores by which rules of balancing are compared."""

from pathlib import Path
from pydoc_data.topics import topics

import pytest

import fedsim
from fedsim.problems.build import build

LANGUAGE = {"kind": "byte_language", "sequence": 39, "validation": 4, "d_model": 8, "moe_layers": 1}
HOSTS = {"topology": {"kind": "server", "n": 4}, "schedule": {"horizon": 2}}
SYNCS = {sync: {"algorithm.bias_sync": sync} for sync in ("global", "local")}


def test_each_part_of_the_default_corpus_gives_held_out_text_on_which_no_host_trains():
    """Four sequences are the ends of its quarters."""
    text = "\n\n".join(topics[key] for key in sorted(topics)).encode()
    quarters = [text[len(text) * k // 4 : len(text) * (k + 1) // 4] for k in range(4)]
    problem = build(LANGUAGE, 4, 0, Path())
    assert list(map(bytes, problem.held_out.tolist())) == [quarter[-40:] for quarter in quarters]
    assert bytes(problem.text[: problem.parts.max()].tolist()) == b"".join(quarter[:-40] for quarter in quarters)


@pytest.mark.slow
def test_a_replay_with_local_loads_sends_nothing(tmp_path):
    """The global sum takes 8 loads of 8 bytes to the server and back, for 4 hosts and 3 batches."""
    problem = {"kind": "router_scores", "tokens": 64, "moe_num_experts": 8, "moe_top_k": 2}
    study = fedsim.run(HOSTS, problem=problem, algorithm={"kind": "router_replay"}, variants=SYNCS, folder=tmp_path)
    assert [run.last("bytes") for run in study.runs] == [8 * 8 * 2 * 4 * 3, 0]


@pytest.mark.slow
def test_training_with_local_loads_saves_their_sum_and_the_answer_shows_the_loss(tmp_path):
    """Without a rule, both variants route the same tokens in their two steps."""
    algorithm = {"kind": "moe_training", "bias_rule": "none"}
    study = fedsim.run(HOSTS, problem=LANGUAGE, algorithm=algorithm, variants=SYNCS, folder=tmp_path)
    assert study.runs[0].last("bytes") - study.runs[1].last("bytes") == 8 * 8 * 2 * 4 * 2
    assert "val_loss" in str(study)
    assert f"{study.runs[0].last('val_loss'):.3g}" in str(study)
