"""The rule `quantile` against a loop in NumPy, and custom rules against the built-in `tanh`."""

import copy
import pickle
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from support.runs import interrupted_run
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.moe import oracle
from fedsim.moe.replay import RouterReplay

MARGINS = np.array(sorted([0.0, *(sign * 4.0**power for sign in (-1, 1) for power in range(-9, 1))]))
HOSTS, LAYERS, EXPERTS, TOP_K, STEPS = 4, 2, 8, 2, 5
_rng = np.random.default_rng(0)
SCORES = _rng.random((3, LAYERS, HOSTS, 23, EXPERTS)) + 0.5 * _rng.random((HOSTS, 1, EXPERTS))
GROUPS = {"num_expert_groups": 4, "num_limited_groups": 2}
LANGUAGE = {"kind": "byte_language", "sequence": 8, "validation": 2, "d_model": 8, "moe_num_experts": EXPERTS}
TANH = {"bias_rule": "tanh", "momentum": 0.6}
FILE = """
import torch

def smooth(error, memory, decay=0.0):
    memory = decay * memory + torch.tanh(error)
    return memory, memory
"""


def smooth(error, memory, decay=0.6):
    memory = decay * memory + torch.tanh(error)
    return memory, memory


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("scores.npy", SCORES.reshape(3, LAYERS, -1, EXPERTS))
    Path("rules.py").write_text(FILE)


def scenario(kind="router_replay", problem=None, **rule):
    is_replay = kind == "router_replay"
    return {
        "topology": {"kind": "ring" if rule.get("bias_sync") == "gossip" else "server", "n": HOSTS},
        "problem": ({"kind": "router_scores", "file": "scores.npy"} if is_replay else LANGUAGE) | (problem or {}),
        "algorithm": {"kind": kind, **({"oracle": "none"} if is_replay else {"sequences": 2}), **rule},
        "schedule": {"horizon": STEPS},
        "record": {"every": 1, "metrics": ["maxvio", "bias.*", "load.*"]},
    }


def run(*arguments, **keys):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*still sent between all hosts")
        return fedsim.run(**scenario(*arguments, **keys))


def last(result, what="bias"):
    return np.array([result.last(f"{what}.{layer}.{e}") for layer in range(LAYERS) for e in range(EXPERTS)])


def counts_by_loop(scores, bias, has_groups=False):
    """Return the numbers of tokens above each margin, `[experts, margins]`."""
    counts = np.zeros((EXPERTS, len(MARGINS)))
    for row in scores + bias:
        groups = np.argsort(-row.reshape(4, 2).sum(axis=1))[: 2 if has_groups else 4]
        chosen = [e for e in np.argsort(-row) if e // 2 in groups][:TOP_K]
        cut_off = (row[chosen[-1]] + max(value for value in row if value < row[chosen[-1]])) / 2
        for e in range(EXPERTS):
            counts[e] += abs(row[e] - cut_off) * (1 if e in chosen else -1) > MARGINS
    return counts


def step_by_loop(counts, ema):
    """Return the centred step from the middle of the margins at which the interpolated count is the mean load."""
    target = counts[:, 10].mean()
    roots = np.zeros(EXPERTS)
    for e, i in np.ndindex(EXPERTS, len(MARGINS) - 1):
        left, right = counts[e, i : i + 2] - target
        if left * right < 0:
            too_high = max(left, right) / abs(left - right)
        else:
            too_high = (1 + np.sign(round(left + right, 9))) / 2
        roots[e] += too_high * (MARGINS[i + 1] - MARGINS[i])
    return (1 - ema) * (roots.mean() - roots)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sync", "problem", "keys"),
    [("global", {}, {}), ("global", GROUPS, {"capacity_factor": 1.0}), ("local", {}, {}), ("gossip", GROUPS, {})],
)
def test_quantile_equals_a_loop(sync, problem, keys):
    """With a sum, local counts or gossip, and within groups, the hosts' loads are those of a loop over the tokens."""
    result = run(problem=problem, bias_rule="quantile", ema=0.3, bias_sync=sync, **keys)
    ring = sum(np.roll(np.eye(HOSTS), shift, axis=0) for shift in (-1, 0, 1)) / 3
    expected_bias, expected_loads = [], []
    for layer in range(LAYERS):
        bias, tracker, before = np.zeros((HOSTS, EXPERTS)), 0, 0
        for step in range(STEPS + 1):
            own = np.array([counts_by_loop(SCORES[step % 3, layer, h], bias[h], bool(problem)) for h in range(HOSTS)])
            if step == STEPS:
                break
            known = own if sync == "local" else [own.sum(axis=0)] * HOSTS
            if sync == "gossip":
                tracker, before, bias = np.tensordot(ring, tracker + own - before, 1), own, ring @ bias
                known = HOSTS * tracker
            bias = bias + [step_by_loop(counts, 0.3) for counts in known]
        expected_bias += [*bias[0]]
        expected_loads += [*own[:, :, 10].sum(axis=0)]
    assert last(result, "load") == pytest.approx(expected_loads)
    assert last(result) == pytest.approx(expected_bias, abs=1e-9)


@pytest.mark.parametrize(
    ("score_func", "sharpness", "mean", "most"),
    [("softmax", 5, 0, 0.15), ("softmax", 8, 0, 0.3), ("sigmoid", 1, -14, 0.15), ("sigmoid", 1, 12, 0.15)],
)
def test_quantile_balances_routers_with_tiny_gaps_at_the_cut_off(score_func, sharpness, mean, most):
    """Exact quantiles reach a MaxVio of 0.11 on these streams, and fixed margins from 4^-9 up to 1.4."""
    generator = torch.Generator().manual_seed(0)
    offsets = 0.5 * torch.randn(32, generator=generator)
    balancer = fedsim.LoadBalancer(32, 8, score_func=score_func, bias_rule="quantile")
    violations = []
    for _ in range(30):
        balancer(mean + sharpness * (torch.randn(2048, 32, generator=generator) + offsets))
        balancer.update()
        violations.append(balancer.maxvio)
    assert np.mean(violations[-10:]) < most


@pytest.mark.slow
def test_quantile_balances_unlike_hosts_for_21_times_the_bytes():
    """The split of a batch among the hosts does not matter, and the counts replace the loads in the messages."""
    problem = {"kind": "router_scores", "tokens": 2048, "moe_num_experts": 16, "shard": "favourite"}
    one, four, sign = (
        fedsim.run(
            topology={"kind": "server", "n": n},
            problem=problem,
            algorithm={"kind": "router_replay", "bias_rule": rule, "oracle": "none"},
            schedule={"horizon": 40},
        )
        for n, rule in ((1, "quantile"), (4, "quantile"), (4, "sign"))
    )
    assert one.last("maxvio") == pytest.approx(four.last("maxvio"))
    assert four.last("maxvio") < 0.05
    assert four.last("bytes") == 21 * sign.last("bytes")


def test_the_balancer_adds_up_the_counts_of_micro_batches():
    """Under groups, masks and activation checkpointing, its steps are those of the loop on all real tokens."""
    balancer = fedsim.LoadBalancer(EXPERTS, TOP_K, groups=4, limited=2, bias_rule="quantile", ema=0.3)
    mask = torch.arange(23) < 19
    expected = np.zeros(EXPERTS)
    for logits in torch.tensor(3 * SCORES[:, 0] - 2, dtype=torch.float32, requires_grad=True):
        for part in logits:
            checkpoint(balancer, part, mask, use_reentrant=False)[1].square().sum().backward()
        balancer.update()
        counts = counts_by_loop(logits[:, mask].detach().sigmoid().flatten(0, 1).numpy(), expected, has_groups=True)
        expected += step_by_loop(counts, 0.3)
        assert balancer.loads.tolist() == list(2 * counts[:, 10])
        assert balancer.bias.numpy() == pytest.approx(expected, abs=1e-6)


def test_quantile_reads_no_number_from_the_device():
    """It runs on the meta device, whose tensors have no values."""
    balancer = fedsim.LoadBalancer(EXPERTS, TOP_K, groups=4, limited=2, bias_rule="quantile").to("meta")
    balancer(torch.empty(5, EXPERTS, device="meta"), torch.empty(5, device="meta"))
    balancer.update()
    assert balancer.bias.is_meta


@pytest.mark.long
@pytest.mark.parametrize("sync", ["global", "gossip", "local"])
def test_quantile_balances_a_training(sync):
    """After a few steps with micro-batches, the excess of the busiest expert has at least halved."""
    keys = {"kind": "moe_training", "accumulation": 2, "sequences": 16}
    balanced, plain = run(**keys, bias_rule="quantile", bias_sync=sync), run(**keys, bias_rule="none")
    assert balanced.last("maxvio") < 0.5 * plain.last("maxvio")


@pytest.mark.parametrize("rule", ["sign", "prop", "tanh", "mult", "qb", "quantile", smooth])
def test_tokens_with_nan_move_no_bias(rule):
    """A whole batch of nan changes nothing, and single tokens with nan count like padding."""
    logits = torch.tensor(SCORES[0, 0, 0], dtype=torch.float32)
    spoilt, clean = (fedsim.LoadBalancer(EXPERTS, TOP_K, bias_rule=rule) for _ in range(2))
    spoilt(logits * torch.nan)
    spoilt.update()
    assert not spoilt.bias.any()
    spoilt(logits.index_put((torch.arange(3), torch.arange(3)), torch.tensor(torch.nan)))
    clean(logits[3:])
    spoilt.update()
    clean.update()
    assert clean.bias.any()
    torch.testing.assert_close(spoilt.bias, clean.bias, rtol=0, atol=1e-6)


@pytest.mark.parametrize(("groups", "passes", "n_notes"), [(1, 1, 0), (2, 1, 1), (1, 2, 1), (2, 2, 1)])
def test_qb_recommends_quantile_once(groups, passes, n_notes):
    """Group limits and micro-batches give one warning."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        balancer = fedsim.LoadBalancer(EXPERTS, TOP_K, groups=groups, bias_rule="qb")
        for _ in range(3):
            for _ in range(passes):
                balancer(torch.randn(9, EXPERTS))
            balancer.update()
    assert ["Use bias_rule quantile" in str(one.message) for one in caught] == [True] * n_notes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "note"),
    [
        ({"bias_rule": "qb"}, "Use bias_rule quantile"),
        ({"bias_rule": "quantile", "bias_update_rate": 0.1}, "no effect"),
    ],
)
def test_notes_of_a_replay(rule, note):
    """`qb` on several hosts recommends `quantile`, which has no rate."""
    (facts,) = fedsim.check(scenario(**rule))
    assert sum(note in text for text in facts["warnings"]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["router_replay", "moe_training"])
@pytest.mark.parametrize("keys", [{}, {"bias_sync": "gossip", "bias_delay": 2, "bias_schedule": "inv_sqrt"}])
def test_a_copy_of_tanh_equals_the_built_in_rule(kind, keys):
    """This holds for a function, and for a file with keys, under a cap, and with gossip, a delay and a schedule."""
    keys = keys | {"bias_update_rate": 0.05, "bias_cap": 0.06}
    expected = last(run(kind, **keys, **TANH))
    assert expected.any()
    for rule in (smooth, {"kind": "rules.py:smooth", "decay": 0.6}):
        assert np.array_equal(last(run(kind, **keys, bias_rule=rule)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["rules.py:smooth", smooth])
def test_a_method_object_takes_a_custom_rule(rule):
    """A text names a file there, too, and the function keeps its defaults."""
    result = fedsim.run(**scenario() | {"algorithm": RouterReplay(bias_rule=rule)})
    assert np.array_equal(last(result), last(run(bias_rule="tanh", momentum=0.6 if rule is smooth else 0.0)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        {"kind": "router_replay", "bias_rule": {"kind": "rules.py:smooth"}},
        {"kind": "router_replay", "bias_rule": {"kind": smooth}},
        {"kind": "router_replay", "bias_rule": "rules.py:smooth"},
        {"kind": "router_replay", "bias_rule": smooth},
        RouterReplay(bias_rule={"kind": smooth, "decay": 0.1}),
        RouterReplay(bias_rule="rules.py:smooth"),
        RouterReplay(bias_rule=smooth),
    ],
)
def test_the_keys_of_a_custom_rule_can_be_swept(algorithm):
    """With or without a section, and in a method object, each cell equals `tanh` with that momentum."""
    study = fedsim.run(**scenario() | {"algorithm": algorithm, "sweep": {"algorithm.bias_rule.decay": [0.3, 0.6]}})
    for cell, momentum in zip(study.runs, (0.3, 0.6), strict=True):
        assert np.array_equal(last(cell), last(run(bias_rule="tanh", momentum=momentum)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["router_replay", "moe_training"])
@pytest.mark.parametrize("rule", ["quantile", {"kind": "rules.py:smooth", "decay": 0.6}])
def test_a_resumed_run_has_the_same_digest(kind, rule, tmp_path):
    """Checkpoints have the trackers of the counts, and the memory of a custom rule."""
    keys = scenario(kind, bias_rule=rule, bias_sync="gossip") | {"checkpoint": {"every": 2}}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*still sent between all hosts")
        interrupted_run(keys, at=3, folder=tmp_path / "stopped")
        assert fedsim.resume(tmp_path / "stopped").digest == fedsim.run(**keys).digest


@pytest.mark.parametrize("rule", [smooth, {"kind": smooth, "decay": 0.6}, {"kind": "rules.py:smooth", "decay": 0.6}])
def test_a_balancer_keeps_the_memory_of_a_custom_rule(rule):
    """Restored from its `state_dict`, copied or pickled, it continues as `tanh` does."""
    built_in, custom = (fedsim.LoadBalancer(EXPERTS, TOP_K, **keys) for keys in (TANH, {"bias_rule": rule}))
    for logits in torch.tensor(SCORES[:, 0, 0]):
        for balancer in (built_in, custom):
            balancer(logits)
            balancer.update()
        state, custom = custom.state_dict(), fedsim.LoadBalancer(EXPERTS, TOP_K, bias_rule=rule)
        custom.load_state_dict(state)
        custom = pickle.loads(pickle.dumps(custom)) if rule is smooth else copy.deepcopy(custom)
    assert torch.equal(custom.bias, built_in.bias)


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        (lambda error, memory: error, r"returned \[8\]. Return two tensors"),
        (lambda error, memory: (error.sum(), memory), r"returned \[\] and \[8\]"),
        (lambda error, memory: (error, None), "and NoneType"),
        (lambda error, memory: (error / memory, memory), "nan or inf"),
        (lambda error: error, "must take the error, the memory"),
        ({"kind": smooth, "dekay": 1}, "dekay"),
        ({"kind": "sign"}, "built-in rule without a section"),
        ("rules.py:smoth", "did you mean"),
        ("quantil", "did you mean"),
    ],
)
def test_a_wrong_rule_is_an_error(rule, message):
    """The message shows the mistake."""

    def step():
        balancer = fedsim.LoadBalancer(EXPERTS, TOP_K, bias_rule=rule)
        balancer(torch.randn(9, EXPERTS))
        balancer.update()

    with pytest.raises(fedsim.InputError, match=message):
        step()


@pytest.mark.slow
@pytest.mark.parametrize(("experts", "mode"), [(8, "none"), (128, "auto")])
def test_no_assignment_is_solved_for_a_constant(experts, mode, monkeypatch):
    """A run without an oracle, or with many scores, leaves the curvature to `check`."""
    problem = {"file": None, "moe_num_experts": experts, "fresh": True, "tokens": 2048}
    keys = scenario(problem=problem, bias_rule="prop", bias_update_rate=5.0, oracle=mode)
    if mode == "none":
        (facts,) = fedsim.check(keys)
        assert "prop_limit" in [constant["name"] for constant in facts["constants"]]
        assert any("loads will swing" in text for text in facts["warnings"])
    monkeypatch.setattr(oracle, "exact_assignment", lambda *_, **__: pytest.fail("an assignment was solved"))
    with warnings.catch_warnings(action="ignore"):
        fedsim.run(**keys)


@pytest.mark.long
def test_the_shipped_comparison_states_the_values_of_the_held_out_batches():
    """They follow the round that selects the rates, and on them, tuned `prop` is better than `quantile`."""
    file = Path(__file__).parents[2] / "scenarios" / "paper" / "router-quantile.yaml"
    shipped = yaml.safe_load(file.read_text())
    problem = shipped["report"]["problem"]["Granite"] | {"file": str(file.with_name("granite-logits.npz"))}
    for rule, stated in ({"bias_rule": "quantile"}, "0.23"), ({"bias_rule": "prop", "bias_update_rate": 0.002}, "0.17"):
        sections = {name: shipped[name] for name in ("topology", "schedule", "record")}
        metrics = fedsim.run(**sections, problem=problem, algorithm=shipped["algorithm"] | rule).metrics
        held_out = metrics["maxvio"][metrics["round"] > shipped["select"]["at"]["round"]]
        assert len(held_out) == 4
        assert f"{held_out.mean():.2f}" == stated
        assert stated in shipped["claim"]
