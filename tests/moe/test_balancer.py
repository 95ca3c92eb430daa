"""Load balancing in a custom training script: a torch module, no scenario."""

import re
import subprocess
from pathlib import Path

import numpy as np
import pytest
import torch
from support.launching import command, needs_mpi

import fedsim
from fedsim.moe.model import scores_of
from fedsim.moe.rules import Balancing, updated
from fedsim.moe.selection import select


def logits(tokens=96, experts=16, seed=0):
    """Scores that prefer some experts."""
    draw = torch.randn(tokens, experts, generator=torch.Generator().manual_seed(seed))
    return draw + torch.linspace(1.0, -1.0, experts)


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{}, {"groups": 4, "limited": 2}, {"groups": 8, "limited": 3}])
@pytest.mark.parametrize("rule", ["sign", "mult"])
def test_the_experts_are_those_of_the_scenarios(limits, rule):
    """A model balanced by the module chooses as `router_replay` and `moe_training` do, group limits included."""
    balancer = fedsim.LoadBalancer(16, 3, bias_rule=rule, **limits)
    balancer.bias.copy_(torch.linspace(-0.3, 0.3, 16))
    experts, gates = balancer(logits())
    scores = logits().sigmoid()
    chosen = select(scores.numpy(), balancer.bias.double().numpy(), 3, **limits, multiply=rule == "mult")
    assert np.array_equal(np.sort(experts.numpy()), np.sort(chosen.experts))
    assert np.array_equal(balancer.counts.numpy(), chosen.loads)
    own = scores.gather(1, experts)
    torch.testing.assert_close(gates, own / own.sum(dim=1, keepdim=True))


@pytest.mark.parametrize("rule", [{"bias_rule": "sign"}, {"bias_rule": "prop"}, {"bias_rule": "tanh", "momentum": 0.5}])
def test_micro_batches_are_one_step(rule):
    """With gradient accumulation the bias moves once, by the loads of all micro-batches, as in the scenarios."""
    balancer = fedsim.LoadBalancer(16, 3, bias_update_rate=0.01, **rule)
    for seed in range(4):
        balancer(logits(seed=seed))
    balancer.eval()
    balancer(logits(seed=9))  # evaluation is not counted
    whole = balancer.counts.clone()
    balancer.update()
    assert int(whole.sum()) == 4 * 96 * 3
    wanted, _ = updated(Balancing(bias_update_rate=0.01, **rule), torch.zeros(16), torch.zeros(16), whole, 3, 1)
    torch.testing.assert_close(balancer.bias, wanted)
    assert torch.equal(balancer.loads, whole)
    assert balancer.maxvio == pytest.approx(float(whole.max()) / (4 * 18) - 1)
    assert not balancer.counts.any()


@pytest.mark.parametrize(("rule", "rate"), [("sign", 0.02), ("prop", 0.05), ("tanh", 0.02), ("mult", 0.02), ("qb", 1)])
def test_every_rule_balances(rule, rate):
    """Whatever rule follows the loads, most of the imbalance is gone after some steps."""
    balancer = fedsim.LoadBalancer(16, 2, bias_rule=rule, bias_update_rate=rate)
    found = []
    for _ in range(60):
        balancer(logits(512))
        balancer.update()
        found.append(balancer.maxvio)
    assert found[0] > 1.0
    assert min(found[-5:]) < 0.25 * found[0]


def test_the_bias_survives_half_precision_and_comes_back_from_a_checkpoint():
    """`model.bfloat16()` leaves the bias in float32, where steps of 1e-3 count; `state_dict` holds it."""
    layer = torch.nn.Sequential(torch.nn.Linear(8, 16), fedsim.LoadBalancer(16, 2)).bfloat16()
    x = torch.randn(64, 8, generator=torch.Generator().manual_seed(0)).bfloat16()
    for _ in range(3):
        _, gates = layer(x)
        layer[1].update()
    assert gates.dtype == torch.bfloat16
    assert layer[1].bias.dtype == torch.float32
    assert layer[1].bias.any()
    again = torch.nn.Sequential(torch.nn.Linear(8, 16), fedsim.LoadBalancer(16, 2)).bfloat16()
    again.load_state_dict(layer.state_dict())
    assert torch.equal(again[1].bias, layer[1].bias)
    assert int(again[1].steps) == 3
    assert torch.equal(again(x)[0], layer(x)[0])


@pytest.mark.parametrize("score_func", ["sigmoid", "softmax", "sqrtsoftplus"])
def test_gates_are_the_scores_of_the_chosen(score_func):
    """Without normalisation a gate is the expert's unbiased score, and so is its gradient."""
    balancer, x = fedsim.LoadBalancer(8, 2, score_func=score_func, route_norm=False), logits(10, 8).requires_grad_()
    experts, gates = balancer(x)
    wanted = scores_of(x, score_func).gather(1, experts)
    torch.testing.assert_close(gates, wanted)
    given, expected = (torch.autograd.grad(part.square().sum(), x, retain_graph=True)[0] for part in (gates, wanted))
    torch.testing.assert_close(given, expected)


def test_gradients_reach_the_router_and_shared_experts_are_always_there():
    """Gates carry gradients, biases none; shared experts have the numbers after the others and gate 1."""
    balancer, x = fedsim.LoadBalancer(8, 2, shared=2, route_scale=2.5), logits(10, 8).requires_grad_()
    experts, gates = balancer(x.view(2, 5, 8))
    assert experts.shape == gates.shape == (2, 5, 4)
    assert (experts[..., 2:] == torch.tensor([8, 9])).all()
    assert (gates[..., 2:] == 1).all()
    torch.testing.assert_close(gates[..., :2].sum(dim=-1), torch.full((2, 5), 2.5))
    gates[..., 0].sum().backward()
    assert x.grad.any()
    assert not any(True for _ in balancer.parameters())


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"bias_rul": "sign"}, "bias_rul"),
        ({"bias_rule": "sinkhorn"}, "selects experts within each batch"),
        ({"top_k": 20}, "got 20"),
        ({"score_func": "relu"}, "relu"),
        ({"momentum": 0.5}, "only bias_rule tanh has momentum"),
    ],
)
def test_what_cannot_be_is_refused_by_name(keys, said):
    """A wrong key or number says so when the layer is made, not after a day of training."""
    with pytest.raises(fedsim.InputError, match=said):
        fedsim.LoadBalancer(**{"num_experts": 16, "top_k": 2, **keys})


def test_logits_of_other_experts_are_refused():
    """For a router of another width, the error says so, instead of reporting shapes of tensors."""
    with pytest.raises(fedsim.InputError, match="logits of 7 experts, but it has 8"):
        fedsim.LoadBalancer(8, 2)(logits(3, 7))


RANK = """
import torch, torch.distributed as dist, fedsim
dist.init_process_group("gloo")
balancer = fedsim.LoadBalancer(8, 2, bias_update_rate=0.1)
draw = torch.randn(64, 8, generator=torch.Generator().manual_seed(0)) + torch.linspace(1, -1, 8)
balancer(draw[dist.get_rank() :: 2])
balancer.update()
alone = fedsim.LoadBalancer(8, 2, bias_update_rate=0.1)
alone(draw)
dist.all_reduce(mine := balancer.bias.clone())
assert torch.equal(mine, 2 * balancer.bias)
assert int(balancer.loads.sum()) == 128 and torch.equal(balancer.loads, alone.counts)
dist.destroy_process_group()
"""


@pytest.mark.long
def test_processes_share_their_loads(tmp_path):
    """Under torchrun every process's bias follows the loads of all, so that experts are the same everywhere."""
    (tmp_path / "rank.py").write_text(RANK)
    done = subprocess.run(command("torch", 2, tmp_path / "rank.py"), capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr[-2000:]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own, as it compiles
@pytest.mark.long
def test_a_compiled_layer_routes_and_counts_the_same():
    """`torch.compile` takes the module in one graph."""
    plain, compiled = fedsim.LoadBalancer(16, 2), torch.compile(fedsim.LoadBalancer(16, 2), fullgraph=True)
    for seed in range(2):
        assert torch.equal(plain(logits(seed=seed))[0], compiled(logits(seed=seed))[0])
    assert torch.equal(plain.counts, compiled.counts)


@pytest.mark.slow
@pytest.mark.long
def test_a_small_transformer_is_balanced_at_no_cost(capsys):
    """The guide's model learns as well with the bias as without, and its experts are used alike."""
    page = (Path(__file__).parents[2] / "docs" / "guide" / "experts.md").read_text()
    section = page.split("## Balance your own model\n")[1]
    exec(section.split("```python\n")[1].split("```")[0], {"__name__": "__main__"})
    (plain, far), (same, near) = re.findall(r"loss (\S+), MaxVio (\S+)", capsys.readouterr().out)
    assert float(near) < 0.4 * float(far)
    assert float(same) < 1.05 * float(plain)


@pytest.mark.parametrize("rule", ["sign", "qb"])
def test_padding_is_no_load(rule):
    """Tokens that a mask leaves out get experts, but move no bias: loads and biases are those of the others alone."""
    logits, mask = torch.randn(4, 50, 8), torch.arange(50) < torch.tensor([[50], [10], [3], [0]])
    logits[~mask] = torch.tensor([9.0, 9.0] + [0.0] * 6)
    padded, others = (fedsim.LoadBalancer(8, 2, bias_rule=rule, bias_update_rate=0.1) for _ in range(2))
    experts, gates = padded(logits, mask=mask.long())
    expected, weights = others(logits[mask])
    assert torch.equal(experts[mask], expected)
    assert torch.equal(gates[mask], weights)
    padded.update()
    others.update()
    assert padded.loads.sum() == 2 * mask.sum()
    assert torch.equal(padded.bias, others.bias)
    with pytest.raises(fedsim.InputError, match="Give one value for each token"):
        padded(logits, mask=mask[0])


@pytest.mark.parametrize(
    "keys", [{"capacity_factor": 1.0}, {"drop_policy": "position"}, {"bias_cap": 0.1, "bias_rule": "qb"}]
)
def test_the_balancer_warns_of_settings_without_effect(keys):
    """It drops no tokens, and quantile balancing has no cap."""
    with pytest.warns(UserWarning, match=f"{next(iter(keys))}.* no effect"):
        fedsim.LoadBalancer(8, 2, **keys)


def test_sqrtsoftplus_has_the_right_derivative_at_zero():
    """A router that starts with weights of 0 gets the gradient of the formula."""
    logits = torch.tensor([-1.5, 0.0, 2.0], dtype=torch.float64, requires_grad=True)
    (gradient,) = torch.autograd.grad(scores_of(logits, "sqrtsoftplus").sum(), logits)
    assert torch.allclose(gradient, logits.sigmoid() / (2 * logits.exp().log1p().sqrt()))


def built_in_bfloat16():
    torch.set_default_dtype(torch.bfloat16)
    try:
        return fedsim.LoadBalancer(16, 2)
    finally:
        torch.set_default_dtype(torch.float32)


def on_meta():
    with torch.device("meta"):
        return fedsim.LoadBalancer(16, 2).bfloat16()


def assigned_in_bfloat16():
    balancer = on_meta()
    zeros = {name: torch.zeros(16).bfloat16() for name in ("bias", "velocity")}
    balancer.load_state_dict(zeros | {"steps": torch.tensor(0)}, assign=True)
    return balancer.to("cpu")


def materialised():
    return on_meta()._apply(lambda tensor: torch.full_like(tensor, 7, device="cpu"))


def reset():
    balancer = fedsim.LoadBalancer(16, 2)
    balancer(logits(seed=5))
    balancer.update()
    balancer(logits(seed=5))
    balancer.reset_parameters()
    return balancer


@pytest.mark.parametrize("built", [built_in_bfloat16, assigned_in_bfloat16, materialised, reset])
def test_every_way_to_build_a_balancer_gives_the_plain_one(built):
    """It starts from 0, and takes its steps in float32."""
    balancers = built(), fedsim.LoadBalancer(16, 2)
    assert balancers[0].bias.dtype == torch.float32
    for balancer in balancers:
        balancer(logits(seed=1))
        balancer.update()
    torch.testing.assert_close(*(dict(balancer.named_buffers()) for balancer in balancers), rtol=0, atol=0)


def test_a_mask_fits_flattened_tokens():
    """It may keep the shape of the batch, but a transposed mask is an error."""
    scores, mask = torch.randn(3, 5, 8), torch.arange(5) < torch.tensor([[5], [2], [3]])
    balancer = fedsim.LoadBalancer(8, 2)
    balancer(scores.flatten(0, 1), mask=mask.long())
    assert torch.equal(balancer.counts, scores[mask].topk(2).indices.flatten().bincount(minlength=8))
    with pytest.raises(fedsim.InputError, match="the mask has shape"):
        balancer(scores, mask=mask.T)


def test_a_forgotten_update_gets_one_warning(monkeypatch):
    """Regular updates get none."""
    monkeypatch.setattr("fedsim.moe.balancer.MOST_PASSES_WITHOUT_UPDATE", 3)
    balancer = fedsim.LoadBalancer(16, 2)

    def two_steps(n_passes):
        for _ in range(2):
            for _ in range(n_passes):
                balancer(torch.randn(4, 16))
            balancer.update()

    two_steps(2)
    with pytest.warns(UserWarning, match="3 passes without an update") as caught:
        two_steps(7)
    assert len(caught) == 1


IN_A_JOB = """
import sys, torch, fedsim

torch.manual_seed(0)
tokens = torch.randn(2, 64, 4) + torch.tensor([1.0, -1.0]).view(2, 1, 1)
biases = []
for kind, rule, whole in ("allreduce_sgd", "sign", True), ("allreduce_sgd", "qb", False), ("gossip_sgd", "prop", True):
    balancer = fedsim.LoadBalancer(4, 2, bias_rule=rule, route_norm=False)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), balancer)
    optimizer = fedsim.Optimizer(model if whole else model.parameters(), {"kind": kind, "lr": 0.01}, "complete")
    own = tokens[optimizer.rank]
    for _ in range(5):
        optimizer.zero_grad()
        model(own)[1].mean().backward()
        optimizer.step()
        balancer.update()
        assert balancer.loads.sum() == 256
    optimizer.eval()
    model(own)
    balancer.update(across_processes=False)
    assert balancer.loads.sum() == 128
    balancer.average()
    biases.append(balancer.bias)

outside = fedsim.LoadBalancer(4, 2)
outside(own)
outside.update()
assert outside.loads.sum() == (128 if sys.argv[1] == "mpi" else 256)
torch.save(torch.stack(biases[:2]), f"{sys.argv[1]}{optimizer.rank}.pt")
"""


@pytest.mark.slow
@needs_mpi
def test_both_launchers_give_the_same_biases(tmp_path):
    """Under mpirun, only the balancers in the model of an optimiser communicate."""
    (tmp_path / "job.py").write_text(IN_A_JOB)
    for kind in "mpi", "torch":
        done = subprocess.run(
            command(kind, 2, "job.py", kind), cwd=tmp_path, capture_output=True, text=True, timeout=200
        )
        assert done.returncode == 0, done.stderr[-2000:]
    first, *others = map(torch.load, tmp_path.glob("*.pt"))
    torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)


@pytest.mark.parametrize("score_func", ["sigmoid", "sqrtsoftplus", "softmax"])
def test_gates_of_low_logits_are_accurate(score_func):
    """They and their gradients equal those in double precision, also where single scores underflow."""
    levels = torch.tensor([30.0, 0, -5, -7, -16, -20, -35, -70, -90, -120, -300])[:, None]
    logits = (levels + torch.linspace(-1, 1, 8)).requires_grad_()
    experts, gates = fedsim.LoadBalancer(8, 2, score_func=score_func)(logits)
    power = logits.double().gather(1, experts).exp()
    scores = {"sigmoid": power / (1 + power), "sqrtsoftplus": power.log1p().sqrt(), "softmax": power}[score_func]
    expected = (scores / scores.sum(1, keepdim=True)).float()
    gradients = [torch.autograd.grad(values[:, 0].sum(), logits)[0] for values in (gates, expected)]
    torch.testing.assert_close(gates, expected)
    torch.testing.assert_close(*gradients)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lowest", "keys", "has_note"),
    [(0, {"score_func": "sigmoid"}, True), (0, {}, False), (-1, {"file_holds": "logits"}, False)],
)
def test_recorded_logits_get_a_note(tmp_path, lowest, keys, has_note):
    """An unused `score_func` points to `file_holds`."""
    np.save(tmp_path / "router.npy", np.linspace(lowest, 1, 32).reshape(8, 4))
    (facts,) = fedsim.check(
        topology={"kind": "server", "n": 2},
        problem={"kind": "router_scores", "file": str(tmp_path / "router.npy"), **keys},
        algorithm={"kind": "router_replay", "oracle": "none"},
        schedule={"horizon": 1},
    )
    assert any("file_holds" in note for note in facts["warnings"]) == has_note
