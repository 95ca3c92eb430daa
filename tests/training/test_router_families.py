"""Every family in the table of `fedsim.moe.balance`, as a tiny decoder of `transformers`."""

import copy
import inspect
import pickle

import pytest
import torch

import fedsim
from fedsim.moe.families import FAMILY_BY_ROUTER

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]
# A family gets those of these keys that its configuration has.
KEYS_BY_SIZE = {
    0: "first_k_dense_replace pad_token_id expert_layer_offset",
    1: "topk_group bos_token_id eos_token_id n_groups mamba_n_groups expert_layer_period attn_layer_offset",
    2: "num_hidden_layers num_attention_heads num_key_value_heads num_experts_per_tok n_group index_n_heads "
    "linear_num_key_heads linear_num_value_heads linear_num_heads moe_topk mamba_n_heads mamba_num_heads",
    8: "num_experts num_local_experts n_routed_experts moe_num_experts moe_intermediate_size kv_lora_rank q_lora_rank "
    "qk_rope_head_dim qk_nope_head_dim v_head_dim head_dim linear_key_head_dim linear_value_head_dim linear_head_dim "
    "shared_expert_intermediate_size shared_intermediate_size moe_shared_expert_intermediate_size mamba_d_state "
    "mamba_chunk_size chunk_size ssm_state_size mamba_head_dim",
    16: "hidden_size intermediate_size dense_intermediate_size index_head_dim",
    32: "vocab_size",
}
COMMON = {key: size for size, keys in KEYS_BY_SIZE.items() for key in keys.split()}
COMMON |= {"initializer_range": 0.2, "use_cache": False, "mlp_layer_types": ["sparse"] * 2}
ROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1], "partial_rotary_factor": 1.0}
SPECIAL = {
    "DeepseekV2Model": {"topk_method": "group_limited_greedy", "routed_scaling_factor": 16.0},
    "DeepseekV4Model": {"mlp_layer_types": ["moe"] * 2, "o_groups": 2, "o_lora_rank": 8},
    "Dots1Model": {"n_shared_experts": 1},
    "Glm4vMoeTextModel": {"rope_parameters": ROPE},
    "Glm5NextTextModel": {"qk_rope_head_dim": 0},
    "HYV4VLTextModel": {"rope_parameters": ROPE},
    "MiMoV2FlashModel": {"num_key_value_heads": 1},
    "Mistral4Model": {"head_dim": 16, "routed_scaling_factor": 2.5},
    "Qwen3OmniMoeTalkerModel": {"shared_expert_intermediate_size": 8},
    "Step3p7TextModel": {"sliding_window": 8},
}
TOKENS = torch.randint(2, 32, (8, 12), generator=torch.Generator().manual_seed(0))
MASK = (torch.arange(12) < 5 + torch.arange(8)[:, None]).long()


def tiny(name, **changes):
    transformers = pytest.importorskip("transformers")
    if not hasattr(transformers, name) and not transformers.__version__.startswith("5.27."):
        pytest.skip(f"this version of transformers has no {name}")
    decoder = getattr(transformers, name)
    config = inspect.signature(decoder).parameters["config"].annotation
    config = decoder.config_class if config is inspect.Parameter.empty else config
    known = inspect.signature(config).parameters
    keys = {key: value for key, value in COMMON.items() if key in known} | SPECIAL.get(name, {}) | changes
    torch.manual_seed(0)
    model = decoder(config(**copy.deepcopy(keys)))
    # The library does not initialise the routers and experts of every family.
    for key, parameter in model.named_parameters():
        if ".experts." in key or key.endswith(".gate.weight"):
            torch.nn.init.normal_(parameter, std=0.2)
    return model


def outputs(model):
    embedded = model.get_input_embeddings()(TOKENS)
    return model(inputs_embeds=embedded, attention_mask=MASK).last_hidden_state


def gradients(model):
    model.zero_grad()
    (outputs(model) * torch.linspace(-1, 2, 16)).sum().backward()
    return {name: parameter.grad for name, parameter in model.named_parameters() if parameter.grad is not None}


@torch.no_grad()
def real_loads(model):
    """Return the numbers `[layers, experts]` of tokens without padding that the experts get in one pass."""
    used = []
    layers = [layer for name, layer in model.named_modules() if name.endswith(".experts")]
    hooks = [layer.register_forward_pre_hook(lambda _, inputs: used.append(inputs[1])) for layer in layers]
    outputs(model)
    for hook in hooks:
        hook.remove()
    return torch.stack([experts[MASK.flatten() == 1].flatten().bincount(minlength=8) for experts in used])


def check_balancing(model, folder):
    twin = copy.deepcopy(model)
    balancers = fedsim.moe.balance(model, bias_rule="prop", bias_update_rate=0.04, bias_schedule="inv_sqrt")
    torch.testing.assert_close(gradients(model), gradients(twin))
    first_loads = real_loads(twin)
    assert torch.equal(torch.stack([balancer.counts for balancer in balancers]), first_loads)
    assert torch.equal(outputs(model), outputs(twin))
    balancers.update()

    for _ in range(8):
        loads = real_loads(model)
        balancers.update()
        assert torch.equal(torch.stack([balancer.loads for balancer in balancers]), loads)
    assert loads.float().std() < 0.7 * first_loads.float().std()

    model.save_pretrained(folder)
    loaded = type(model).from_pretrained(folder)
    fedsim.moe.balance(loaded).load(folder)
    assert torch.equal(real_loads(loaded), real_loads(model))


@pytest.mark.parametrize("router", FAMILY_BY_ROUTER)
def test_every_family_is_balanced(router, tmp_path):
    """Outputs and gradients first stay. Then the real loads, without padding, become more even, also after loading."""
    model = tiny(FAMILY_BY_ROUTER[router].decoder)
    assert router in {type(layer).__name__ for layer in model.modules()}
    check_balancing(model, tmp_path)


@pytest.mark.parametrize("name", ["SolarOpen", "Qwen2Moe", "Mixtral", "GraniteMoe", "GptOss", "Mistral4"])
def test_every_form_works_in_bfloat16_with_checkpointing(name, tmp_path):
    """The same holds in half precision, where logits tie, and if the backward pass repeats the layers."""
    model = tiny(f"{name}Model")
    model.save_pretrained(tmp_path / "start")
    model = type(model).from_pretrained(tmp_path / "start", dtype=torch.bfloat16).train()
    model.activation_checkpointing_enable()
    check_balancing(model, tmp_path)


def test_a_router_of_logits_is_biased_on_its_softmax():
    """The bias is not in the gates. Without it, logits whose softmax rounds to 0 keep their order."""
    model = tiny("GraniteMoeModel")
    router = model.layers[0].block_sparse_moe.router
    torch.nn.init.eye_(router.weight)
    fedsim.moe.balance(model)
    extreme = torch.eye(8, 16)[1:] + 200 * torch.eye(1, 16)
    assert router(extreme)[2].tolist() == [[0, second] for second in range(1, 8)]

    router.balancer.bias[2] = 0.25
    _, gates, experts = router(torch.tensor([[0.5, 0.3, 0.1, *[0.02] * 13]]).log())
    assert experts.tolist() == [[0, 2]]
    assert gates[0].tolist() == pytest.approx([5 / 6, 1 / 6])


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("DeepseekV2", {}),
        ("DeepseekV2", {"topk_method": "greedy"}),
        ("Mistral4", {}),
        ("Mistral4", {"topk_group": 2, "norm_topk_prob": False}),
    ],
)
def test_a_common_bias_keeps_the_groups_and_the_gates_of_the_router(name, keys):
    """Such a bias changes no ranking, but the balancer selects by itself."""
    model = tiny(f"{name}Model", **keys)
    router = model.layers[0].mlp.gate
    inputs = torch.randn(300, 16)
    _, gates, experts = router(inputs)
    fedsim.moe.balance(model)
    router.balancer.bias += 0.125
    _, new_gates, new_experts = router(inputs)
    empty = torch.zeros(300, 8)
    torch.testing.assert_close(empty.scatter(1, new_experts, new_gates), empty.scatter(1, experts, gates))


def test_deepseek_v4_keeps_its_fixed_routers_and_is_balanced_on_its_own_scores():
    """One update of quantile balancing evens out the loads only if it knows the scores by which the router selects."""
    model = tiny("DeepseekV4Model", mlp_layer_types=["hash_moe", "moe"])
    expected = model(TOKENS).last_hidden_state
    balancers = fedsim.moe.balance(model, bias_rule="qb", ema=0, rule_rounds=20)
    assert len(balancers) == 1
    assert torch.equal(model(TOKENS).last_hidden_state, expected)
    balancers.update()
    assert balancers.maxvio > 0.3
    model(TOKENS)
    balancers.update()
    assert balancers.maxvio < 0.1


def test_other_gates_are_a_veto():
    """A listed router that computes other gates, as it may in another version, is refused in its first pass."""
    model = tiny("GptOssModel")
    router = model.layers[0].mlp.router
    router.forward = lambda x: (x[:, :8], *x[:, :8].softmax(-1).topk(2))
    fedsim.moe.balance(model)
    with pytest.raises(fedsim.InputError, match="work in another way"):
        outputs(model)


def test_layers_that_bypass_their_routers_get_a_warning():
    """A fused kernel replaces the whole `forward` of a layer, so the biases would have no effect."""
    model = tiny("GptOssModel")
    fedsim.moe.balance(model)
    outputs(model)
    for layer in model.layers:
        layer.mlp.forward = lambda x: (x, None)
    with pytest.warns(UserWarning, match="do not call their routers"):
        outputs(model)


@pytest.mark.parametrize("name", ["Phimoe", "MiniMaxM2"])
def test_another_router_is_refused_by_name(name):
    """The supported routers of the same model get neither balancers nor hooks."""
    model = torch.nn.ModuleList([tiny("GraniteMoeModel"), tiny(f"{name}Model")])
    keys = list(model.state_dict())
    with pytest.raises(fedsim.InputError, match=f"routes with {name}Top.Router"):
        fedsim.moe.balance(model)
    assert list(model.state_dict()) == keys
    assert not any(layer._forward_hooks or layer._forward_pre_hooks for layer in model.modules())


def test_a_whole_model_that_version_0_9_has_pickled_keeps_its_routing():
    model = tiny("MixtralModel")
    balancers = fedsim.moe.balance(model, bias_update_rate=0.1)
    outputs(model)
    balancers.update()
    expected = outputs(model)
    for balancer in balancers:
        del balancer.selects_by_logits, balancer.has_routed  # That version had neither.
    assert torch.equal(outputs(pickle.loads(pickle.dumps(model))), expected)
