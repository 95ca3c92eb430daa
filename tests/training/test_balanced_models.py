"""`fedsim.moe.balance` with the real classes of `transformers`, in tiny configurations."""

import copy
from types import SimpleNamespace

import pytest
import torch
from devices import far
from training.jobs import returned

import fedsim

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]
SIZES = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_experts_per_tok": 2}
COMMON = SIZES | {"num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.2, "eos_token_id": 1}
GROUPED = {"n_routed_experts": 8, "n_group": 2, "topk_group": 1, "first_k_dense_replace": 0, "moe_intermediate_size": 8}
LATENT = {"kv_lora_rank": 8, "q_lora_rank": 8, "qk_rope_head_dim": 4, "qk_nope_head_dim": 4, "v_head_dim": 8}
FAMILIES = {
    "DeepseekV3": GROUPED | LATENT,
    "Glm4Moe": GROUPED,
    "Qwen3Moe": {"num_experts": 8, "moe_intermediate_size": 8, "norm_topk_prob": True},
    "Mixtral": {"num_local_experts": 8},
    "Olmoe": {"num_experts": 8},
}
TOKENS = torch.randint(2, 32, (16, 9), generator=torch.Generator().manual_seed(0))
MASK = (torch.arange(9) < 3 + torch.arange(16)[:, None] % 7).long()
RULE = {"bias_rule": "tanh", "momentum": 0.5, "bias_schedule": "inv_sqrt", "bias_update_rate": 0.03}

CUSTOM_RULE = {"kind": "fedsim.testing.device_cases:smooth_rule", "decay": 0.3}


def tiny(family, **options):
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = getattr(transformers, f"{family}Config")(**COMMON, **FAMILIES.get(family, {}), **options)
    return getattr(transformers, f"{family}ForCausalLM")(config)


def biases(balancers):
    return torch.stack([balancer.bias for balancer in balancers])


def logits_of(model):
    return model.eval()(TOKENS, MASK).logits


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("family", FAMILIES)
def test_a_loop_takes_the_steps_of_the_sign_rule(family, dtype, tmp_path):
    """The first logits and gradients are unchanged. Padding and repeated layers are no load. The biases are saved."""
    model, twin = tiny(family).to(dtype), tiny(family).to(dtype)
    balancers = fedsim.moe.balance(model, bias_update_rate=0.03)
    assert torch.equal(logits_of(model), logits_of(twin))
    gradients = [torch.autograd.grad(logits_of(m).sum(), m.model.layers[0].mlp.gate.weight) for m in (model, twin)]
    torch.testing.assert_close(*gradients)

    model.train().activation_checkpointing_enable()
    used = []
    layers = model.model.layers
    hooks = [layer.mlp.experts.register_forward_pre_hook(lambda _, inputs: used.append(inputs[1])) for layer in layers]
    expected = torch.zeros(2, 8)
    for _ in range(3):
        loads = 0
        for tokens, mask in zip(TOKENS.chunk(2), MASK.chunk(2), strict=True):
            used.clear()
            loss = model(tokens, mask, labels=tokens).loss
            loads += torch.stack([experts[mask.flatten() == 1].flatten().bincount(minlength=8) for experts in used])
            loss.backward()
        balancers.update()
        assert torch.equal(torch.stack([balancer.loads for balancer in balancers]), loads)
        step = 0.03 * (loads.float().mean(dim=1, keepdim=True) - loads).sign()
        expected += step - step.mean(dim=1, keepdim=True)
    for hook in hooks:
        hook.remove()
    model.to(dtype)
    torch.testing.assert_close(biases(balancers), expected)
    assert not torch.equal(logits_of(model), logits_of(twin))
    assert torch.equal(logits_of(copy.deepcopy(model)), logits_of(model))

    model.save_pretrained(tmp_path)
    loaded, report = type(model).from_pretrained(tmp_path, output_loading_info=True)
    if "n_group" in FAMILIES[family]:
        assert not report["unexpected_keys"]
        assert torch.equal(loaded.model.layers[1].mlp.gate.e_score_correction_bias, biases(balancers)[1])
    else:
        fedsim.moe.balance(loaded).load(tmp_path)
    if dtype == torch.float32:
        assert torch.equal(logits_of(loaded), logits_of(model))


@pytest.mark.parametrize("rule", [{"bias_rule": "qb", "ema": 0.5}, {"bias_rule": "prop", "bias_update_rate": 0.02}])
def test_the_loads_become_even(rule):
    """The largest excess of an expert falls to less than half."""
    model = tiny("Olmoe")
    balancers = fedsim.moe.balance(model, **rule)
    excess = []
    for _ in range(20):
        model.model(TOKENS, MASK)
        balancers.update()
        excess.append(balancers.maxvio)
    assert excess[-1] < excess[0] / 2


def test_other_routers_and_wrong_calls_are_rejected(tmp_path):
    """The error names the router or the key, and leaves the model as it was."""
    model = tiny("DeepseekV3")
    for wrong, rule, message in (
        (tiny("Phimoe", num_local_experts=4), {}, "PhimoeTopKRouter"),
        (tiny("Llama"), {}, "LlamaForCausalLM has no router"),
        (model, {"bias_rule": "mult"}, "adds its bias"),
        (model, {"groups": 2}, "groups"),
    ):
        with pytest.raises(fedsim.InputError, match=message):
            fedsim.moe.balance(wrong, **rule)
    balancers = fedsim.moe.balance(model.eval())
    with pytest.raises(fedsim.InputError, match="already has balancers"):
        fedsim.moe.balance(model)
    with pytest.raises(fedsim.InputError, match="does not exist"):
        balancers.load(tmp_path)
    with pytest.warns(UserWarning, match="evaluation mode"):
        balancers.update()


def test_factors_are_not_loaded_as_summands(tmp_path):
    """The biases of `mult` need that rule again, whereas those of the other rules only need the default."""
    for rule in "mult", "prop":
        fedsim.moe.balance(tiny("Olmoe"), bias_rule=rule).save(tmp_path / rule)
    fedsim.moe.balance(tiny("Olmoe"), bias_rule="mult").load(tmp_path / "mult")
    balancers = fedsim.moe.balance(tiny("Olmoe"))
    balancers.load(tmp_path / "prop")
    with pytest.raises(fedsim.InputError, match="bias_rule='mult'"):
        balancers.load(tmp_path / "mult")


def train(model, balancers, steps=3):
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    for _ in range(steps):
        optimizer.zero_grad()
        model.train()(TOKENS, MASK, labels=TOKENS).loss.backward()
        optimizer.step()
        balancers.update()


def with_lora(model):
    peft = pytest.importorskip("peft")
    return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["o_proj"]))


def reference_logits(model):
    with model.disable_adapter():
        return logits_of(model)


@pytest.mark.filterwarnings("ignore::UserWarning:accelerate", "ignore::UserWarning:transformers")
@pytest.mark.parametrize("offloads_buffers", [False, True])
@pytest.mark.parametrize("family", ["DeepseekV3", "Mixtral"])
def test_offloaded_layers_keep_their_biases(family, offloads_buffers, tmp_path):
    """Whether `balance` comes before or after the offloading, the model routes, updates and saves as in memory."""
    accelerate = pytest.importorskip("accelerate")
    model = tiny(family)
    balancers = fedsim.moe.balance(model, **RULE)
    train(model, balancers)
    model.save_pretrained(tmp_path / "trained")
    places = dict.fromkeys(["model.embed_tokens", "model.norm", "model.rotary_emb", "lm_head", "model.layers.0"], "cpu")
    options = {"offload_folder": tmp_path / "disk", "offload_buffers": offloads_buffers}
    loaded = type(model).from_pretrained(
        tmp_path / "trained", device_map=places | {"model.layers.1": "disk"}, **options
    )
    of_loaded = fedsim.moe.balance(loaded, **RULE)
    of_loaded.load(tmp_path / "trained")
    later = accelerate.cpu_offload(copy.deepcopy(model), "cpu", offload_buffers=offloads_buffers)
    pairs = (model, balancers), (loaded, of_loaded), (later, type(balancers)(later))
    for _ in range(2):
        assert all(torch.equal(logits_of(other), logits_of(model)) for other in (loaded, later))
        for each, of_each in pairs:
            each.train()(TOKENS, MASK)
            of_each.update()
    of_loaded.save(tmp_path / "saved")
    assert torch.equal(torch.load(tmp_path / "saved/balancers.pt")[1]["bias"], biases(balancers)[1])


def test_biases_without_values_are_refused(tmp_path):
    """Loading into the meta device would have no effect."""
    fedsim.moe.balance(tiny("Olmoe")).save(tmp_path)
    with pytest.raises(fedsim.InputError, match="meta device"):
        fedsim.moe.balance(tiny("Olmoe").to("meta")).load(tmp_path)


@pytest.mark.parametrize("family", ["DeepseekV3", "Mixtral"])
def test_an_earlier_state_is_saved_with_its_biases(family, tmp_path):
    """This also holds for the state of the rule, and with adapters. A state without biases gets a warning."""
    for wrap in (lambda model: model), with_lora:
        model = wrap(tiny(family))
        balancers = fedsim.moe.balance(model, **RULE)
        train(model, balancers, steps=2)
        best, expected = copy.deepcopy(model.state_dict()), biases(balancers)
        train(model, balancers)
        if wrap is with_lora:
            model.save_pretrained(tmp_path, state_dict=best)
        else:
            model.save_pretrained(tmp_path, True, best)
        balancers.load(tmp_path)
        assert torch.equal(biases(balancers), expected)
        assert [int(balancer.steps) for balancer in balancers] == [2, 2]
    with pytest.warns(UserWarning, match="state_dict lacks the biases"):
        model.save_pretrained(tmp_path, state_dict={key: value for key, value in best.items() if "lora" in key})


@pytest.mark.parametrize("family", ["DeepseekV3", "Qwen3Moe"])
def test_a_model_without_its_adapter_is_the_base_model(family, tmp_path):
    """The base may have trained biases, also of a merged adapter. Its passes are no load, and its biases are saved."""
    base = tiny(family)
    balancers = fedsim.moe.balance(base, **RULE)
    train(base, balancers)
    for _ in range(2):
        expected, twin = logits_of(base), copy.deepcopy(base)
        model = with_lora(base)
        train(model, balancers)
        trained_logits = logits_of(model)
        with model.disable_adapter():
            model.train()(TOKENS, MASK)
        assert not any(balancer.counts.any() for balancer in balancers)
        assert torch.equal(reference_logits(model), expected)
        assert torch.equal(logits_of(model), trained_logits)
        balancers.save(tmp_path)
        base = model.merge_and_unload()
        torch.testing.assert_close(logits_of(copy.deepcopy(base)), trained_logits)

    fresh = tiny(family)
    fresh.load_state_dict(dict(twin.named_parameters()), strict=False)
    model = with_lora(fresh)
    fedsim.moe.balance(model, **RULE).load(tmp_path)
    assert not torch.equal(logits_of(model), expected)
    assert torch.equal(reference_logits(model), expected)
    assert torch.equal(logits_of(model.unload()), expected)


def test_an_adapter_that_follows_the_balancers_is_saved_with_their_biases(tmp_path):
    base = tiny("Mixtral")
    balancers = fedsim.moe.balance(base, bias_rule="prop", bias_update_rate=0.05)
    model = with_lora(base)
    train(model, balancers)
    trained_biases = biases(balancers).clone()
    model.save_pretrained(tmp_path)
    again = fedsim.moe.balance(with_lora(tiny("Mixtral")), bias_rule="prop")
    again.load(tmp_path)
    assert trained_biases.any()
    assert torch.equal(biases(again), trained_biases)
    model.unload()
    assert not biases(balancers).any()


def test_a_loaded_state_does_not_become_the_base():
    """The biases of a checkpoint belong to its adapter, even if they are loaded before the first pass."""
    trained_model, model = with_lora(tiny("Olmoe")), with_lora(tiny("Olmoe"))
    train(trained_model, fedsim.moe.balance(trained_model, **RULE))
    fedsim.moe.balance(model, **RULE)
    model.load_state_dict(trained_model.state_dict())
    assert torch.equal(reference_logits(model), logits_of(tiny("Olmoe")))


def test_references_that_move_get_a_warning():
    """These are a frozen adapter, and the base of an adapter that has no layers in the decoder."""
    peft = pytest.importorskip("peft")
    model = with_lora(tiny("Olmoe"))
    balancers = fedsim.moe.balance(model)
    model.add_adapter("reference", peft.LoraConfig(r=2, target_modules=["o_proj"]))
    with pytest.warns(UserWarning, match="default, reference share their biases"):
        train(model, balancers, steps=1)
    model = peft.get_peft_model(tiny("Olmoe"), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
    with pytest.warns(UserWarning, match="no adapter layer"):
        fedsim.moe.balance(model)


def test_from_pretrained_keeps_or_resets_a_custom_balancer(tmp_path, monkeypatch):
    """In bfloat16, a saved bias comes back exactly, and one that the checkpoint lacks is 0."""
    transformers = pytest.importorskip("transformers")

    class Model(transformers.PreTrainedModel):
        config_class = transformers.PretrainedConfig

        def __init__(self, config, n_balancers):
            super().__init__(config)
            self.gate = torch.nn.Linear(4, 8)
            self.balancers = torch.nn.ModuleList(fedsim.LoadBalancer(8, 2) for _ in range(n_balancers))
            self.post_init()

    model = Model(transformers.PretrainedConfig(), 1)
    bias = model.balancers[0].bias.normal_()
    model.save_pretrained(tmp_path)
    monkeypatch.setattr(torch, "empty_like", torch.ones_like)
    saved, new = Model.from_pretrained(tmp_path, 2, dtype=torch.bfloat16).balancers
    assert torch.equal(saved.bias, bias)
    assert not any(tensor.any() for tensor in (*new.buffers(), saved.loads))


def trained(folder, family, lora=True, method=None, resumes=None, **options):
    import peft
    import transformers

    from fedsim.training.huggingface import FedsimCallback

    model = tiny(family)
    balancers = fedsim.moe.balance(model, **RULE)
    if lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["o_proj"], task_type="CAUSAL_LM"))
    records = [{"input_ids": t, "attention_mask": m, "labels": t} for t, m in zip(TOKENS, MASK, strict=True)]
    options |= {"max_steps": 4, "save_steps": 2, "per_device_train_batch_size": 4, "gradient_accumulation_steps": 2}
    quiet = {"report_to": "none", "disable_tqdm": True}
    arguments = transformers.TrainingArguments(folder, use_cpu=True, ddp_backend="gloo", **options, **quiet)
    ours = {}
    if method:
        ours = {"optimizers": (fedsim.Optimizer(model, method, "server"), None), "callbacks": [FedsimCallback()]}
    trainer = transformers.Trainer(model, arguments, train_dataset=records, eval_dataset=records, **ours)
    trainer.add_callback(balancers.callback(across_processes=not method))
    trainer.train(resume_from_checkpoint=resumes)
    torch.distributed.barrier()
    return SimpleNamespace(balancers=balancers, trainer=trainer, biases=biases(balancers), logits=logits_of(model))


def jobs_of_trainers(rank):
    diloco = {"kind": "diloco", "lr": 0.01, "local_steps": 2}
    results = []
    for family, options in ("DeepseekV3", {}), ("Mixtral", {}), ("Qwen3Moe", {"lora": False, "method": diloco}):
        whole = trained(family, family, **options)
        assert [int(balancer.steps) for balancer in whole.balancers] == [4, 4]
        assert all((balancer.loads.sum() == 2 * MASK.sum()) == (not options) for balancer in whole.balancers)
        resumed = trained("resumed", family, resumes=f"{family}/checkpoint-2", **options)
        assert torch.equal(resumed.biases, whole.biases), family
        assert torch.equal(resumed.logits, whole.logits), family
        results.append(whole.biases)

    steps = set()
    for is_worst in True, False:
        selection = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": is_worst}
        trainer = trained(f"best {is_worst}", "Olmoe", eval_strategy="steps", eval_steps=2, **selection).trainer
        assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
        steps.add(trainer.state.best_global_step)
    assert steps == {2, 4}
    return torch.stack(results)


def test_a_trainer_updates_once_in_a_step_and_resumes(tmp_path):
    """With accumulation, padding, and LoRA or DiLoCo, two ranks have the same biases, also after a checkpoint."""
    pytest.importorskip("peft")
    assert torch.equal(*returned(jobs_of_trainers, 2, tmp_path))


def job_with_micro_batches(rank, rule):
    """Return MaxVio in six steps, the last biases, and those of a run that was resumed after three steps."""
    torch.distributed.init_process_group("gloo")
    tokens = torch.randint(2, 32, (8, 4, 9), generator=torch.Generator().manual_seed(rank))

    def steps(model, balancers):
        for _ in range(3):
            for micro_batch in tokens:
                model.train()(micro_batch, MASK[:4], labels=micro_batch).loss.backward()
            balancers.update()
            yield balancers.maxvio

    model = tiny("DeepseekV3")
    model.activation_checkpointing_enable()
    balancers = fedsim.moe.balance(model, **rule)
    maxvio = [*steps(model, balancers)]
    if rank == 0:
        model.save_pretrained("saved0")
    torch.distributed.barrier()
    maxvio += steps(model, balancers)
    assert all(balancer.loads.sum() == 2 * 8 * 2 * MASK[:4].sum() for balancer in balancers)

    loaded = type(model).from_pretrained("saved0")
    resumed = fedsim.moe.balance(loaded, **rule)
    resumed.load("saved0")
    assert [*steps(loaded, resumed)] == maxvio[3:]
    return maxvio, biases(balancers), biases(resumed)


@pytest.mark.long
@pytest.mark.parametrize("rule", [{"bias_rule": "quantile"}, {"bias_rule": CUSTOM_RULE, "bias_update_rate": 0.03}])
def test_limited_groups_and_micro_batches_are_balanced_on_two_processes(rule, tmp_path):
    """Both ranks get the same biases for a DeepSeek-V3, and a saved model continues with the same steps."""
    pytest.importorskip("transformers")
    (maxvio, *first), (_, *second) = returned(job_with_micro_batches, 2, tmp_path, rule)
    assert maxvio[-1] < 0.5 * maxvio[0]
    assert all(torch.equal(first[0], bias) for bias in (*first, *second))


def test_qb_recommends_quantile_once_for_a_model():
    """The routers of a DeepSeek-V3 have limited groups."""
    with pytest.warns(fedsim.FedsimWarning, match="Use bias_rule quantile") as caught:
        fedsim.moe.balance(tiny("DeepseekV3"), bias_rule="qb")
    assert len(caught) == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_loading_does_not_round_the_trained_biases(dtype, tmp_path):
    """MiniMax-M3 loads them in the weights' precision. Steps below its spacing still add up."""
    transformers = pytest.importorskip("transformers")
    sizes = {"dense_intermediate_size": 8, "shared_intermediate_size": 8, "head_dim": 8, "rotary_dim": 4}
    config = transformers.AutoConfig.for_model(
        "minimax_m3_vl_text", **COMMON, **sizes, num_local_experts=8, bos_token_id=1, use_cache=False
    )
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype).train()
    balancers = fedsim.moe.balance(model)
    for balancer in balancers:
        balancer.bias.fill_(1.5)
    for _ in range(100):
        for balancer in balancers:
            balancer.counts.copy_(torch.tensor([1] * 4 + [3] * 4))
        balancers.update()
    assert biases(balancers).flatten()[[0, 7]].tolist() == pytest.approx([1.6, 1.4], abs=0.02)
    model.save_pretrained(tmp_path)
    loaded = fedsim.moe.balance(transformers.AutoModelForCausalLM.from_pretrained(tmp_path))
    assert torch.equal(biases(loaded), biases(balancers))


def routers_on_both_devices(rank, rule):
    models = [(tiny(family), device) for device in ("cpu", far.NAME) for family in ("DeepseekV3", "Mixtral")]
    states = torch.randn(MASK.numel(), 16)
    far.install()
    results = []
    for model, device in models:
        balancers = fedsim.moe.balance(model, **rule)
        router = model.to(device).model.layers[0].mlp.gate
        model.model.forward = lambda attention_mask, router=router: router(states.to(attention_mask.device))
        for _ in range(2):
            model.model(MASK.to(device))
            balancers.update()
            balancers.save("saved")
            balancers.load("saved")
        results.append(biases(balancers).cpu())
    return results


@pytest.mark.parametrize("rule", [RULE, {"bias_rule": "quantile"}, {"bias_rule": CUSTOM_RULE}])
def test_balancers_move_with_their_model(rule, tmp_path):
    """On an imitated GPU, the routers get the biases of the CPU."""
    pytest.importorskip("transformers")
    (results,) = returned(routers_on_both_devices, 1, tmp_path, rule, launcher=False)
    assert all(bias.any() for bias in results)
    torch.testing.assert_close(results[:2], results[2:])
