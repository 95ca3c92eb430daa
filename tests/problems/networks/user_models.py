"""Small models and losses as users write them. A new model is one entry in `MODELS`."""

import tempfile
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint

import fedsim

N = 26
SGD = {"kind": "sgd", "momentum": 0.5, "weight_decay": 0.1}
ADAMW = {"kind": "adamw", "weight_decay": 0.1, "epsilon": 1e-3}


def numbers(*shape):
    return lambda: (torch.randn(N, *shape or (4,)), torch.arange(N) % 3)


def labelled(labels, *shape):
    return lambda: (torch.randn(N, *shape or (4,)), labels())


def tokens():
    return torch.randint(1, 7, (N, 5)), torch.arange(N) % 3


def padded(padding):
    """Sequences whose second halves have no labels. All records have the same number, so clients weigh by records."""

    def records():
        inputs, labels = torch.randint(1, 7, (2, N, 5))
        return inputs, labels.masked_fill(torch.rand(N, 5).argsort(dim=1) < 2, padding)

    return records


def binary():
    return torch.arange(N) % 2


@dataclass
class Case:
    """A model with its records, and how a plain loop trains and evaluates it.

    Attributes:
        loss: the argument of `Network`.
        objective: `(model, inputs, labels) -> loss, outputs` in the plain loop. By default, it applies `loss`.
        predict: classes from the outputs in the plain loop, or None if there is no accuracy.
        targets: the labels that count in the accuracy, with -100 for the others.
        after_step: what the plain loop does to the model after a step.
    """

    model: Callable
    records: Callable = field(default_factory=numbers)
    loss: object = None
    objective: Callable | None = None
    predict: Callable | None = lambda outputs: outputs.argmax(dim=1)
    targets: Callable = lambda labels: labels
    optimiser: dict = field(default_factory=lambda: SGD)
    after_step: Callable = lambda model: None


class Net(nn.Module):
    """A module from its forward pass, its buffers and its layers."""

    def __init__(self, forward, buffers=(), **parts):
        super().__init__()
        self._forward = forward
        for name, value in dict(buffers).items():
            self.register_buffer(name, value)
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x):
        return self._forward(self, x)


def mlp(*between, outputs=3):
    return nn.Sequential(nn.Linear(4, 6), *between or [nn.Tanh()], nn.Linear(6, outputs))


def changed(change, make=mlp):
    def model():
        module = make()
        with warnings.catch_warnings(action="ignore"):
            change(module)
        return module

    return model


def recurrent(layer):
    parts = lambda: {"embed": nn.Embedding(7, 4), "layer": layer(4, 5, batch_first=True), "head": nn.Linear(5, 3)}
    return lambda: Net(lambda m, x: m.head(m.layer(m.embed(x))[0][:, -1]), **parts())


def embedded(**options):
    return lambda: Net(
        lambda m, x: m.head(m.embed(x).mean(1)), embed=nn.Embedding(7, 4, **options), head=nn.Linear(4, 3)
    )


def checkpointed(reentrant):
    def forward(m, x):
        return m.head(checkpoint(m.adapter, m.embed(x).mean(1).requires_grad_(), use_reentrant=reentrant))

    frozen = lambda: nn.Embedding(7, 4).requires_grad_(False)
    return lambda: Net(forward, embed=frozen(), adapter=nn.Linear(4, 4), head=nn.Linear(4, 3))


def language():
    return Net(lambda m, x: m.embed(x).transpose(1, 2), embed=nn.Embedding(7, 7))


def scripted(module):
    with warnings.catch_warnings(action="ignore"):
        return torch.jit.script(module)


def halved(parameter):
    parameter.grad.mul_(0.5)


def centred(m, x):
    if m.training:
        m.mean = 0.5 * m.mean + 0.5 * x.mean(0)
    return m.head(x - m.mean)


def every_third_step(m, x):
    if m.training:
        m.steps += 1
        if m.steps % 3 == 0:
            m.mean.copy_(x.mean(0))
    return m.head(x - m.mean)


def with_teacher(m, x):
    if m.training:
        m.teacher.weight.data.lerp_(m.head.weight.data, 0.3)
    return m.head(x) + m.teacher(x)


def max_norm(m, x):
    m.head.weight.data = torch.renorm(m.head.weight.data, 2, 0, 0.3)
    return m.head(m.first(x))


def clamped(m, x):
    m.head.weight.data.clamp_(-0.2, 0.2)
    return m.head(x)


def routed(m, x):
    """Every client has records for other experts, and training changes the routes."""
    outputs, choice = m.head(x), (x[:, 0] + 3 * m.head.bias.sum()).floor().long() % 5
    for number in choice.unique().tolist():
        outputs = outputs + (choice == number)[:, None] * m.experts[number](x)
    return outputs


def balanced(m, x):
    experts, gates = m.balancer(m.router(x))
    return (torch.einsum("nd,nkdc->nkc", x, m.experts[experts]) * gates[..., None]).sum(1)


def with_auxiliary(m, x):
    return SimpleNamespace(logits=m.head(x), aux_loss=m.router(x).softmax(1).mean(0).square().sum())


def auxiliary_objective(model, x, y):
    result = model(x)
    return F.cross_entropy(result.logits, y) + 0.1 * result.aux_loss, result.logits


class Merging(nn.Linear):
    """An adapter that is merged into the frozen weight in evaluation mode."""

    def __init__(self):
        super().__init__(4, 3)
        self.weight.requires_grad_(False)
        self.change = nn.Parameter(torch.randn(3, 4))

    def train(self, mode=True):
        if mode != self.training:
            self.weight.data += -self.change.data if mode else self.change.data
        return super().train(mode)

    def forward(self, x):
        return F.linear(x, self.weight + self.change if self.training else self.weight, self.bias)


class OwnLoss(nn.Linear):
    def forward(self, x, labels=None):
        logits = super().forward(x)
        loss = None if labels is None else F.cross_entropy(logits, labels, label_smoothing=0.2) + self.weight.norm()
        return {"loss": loss, "logits": logits}


class Masked(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.places, self.head = nn.Embedding(7, 4), nn.Embedding(7, 4), nn.Linear(4, 3)

    def forward(self, input_ids, position_ids=None, padding=None):
        return self.head(((self.embed(input_ids) + self.places(position_ids)) * ~padding[..., None]).mean(1))


def dice(outputs, labels):
    right = outputs.softmax(1).gather(1, labels[:, None])
    return 1 - 2 * right.sum() / (right.square().sum() + len(labels))


def own_objective(model, x, y):
    result = model(**x, labels=y) if isinstance(x, dict) else model(x, labels=y)
    return result["loss"], result["logits"]


def of_floats(loss):
    return lambda model, x, y: (loss(outputs := model(x)[:, 0], y.double()), outputs)


def of_transformers(name, model, adapters=False, checkpointing=False, **options):
    def make():
        import transformers

        sizes = {"vocab_size": 7, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
        module = getattr(transformers, model)(getattr(transformers, name)(**sizes, **options))
        # The weights of a pretrained model map its file, which outlives its folder.
        with tempfile.TemporaryDirectory() as folder:
            module.save_pretrained(folder)
            unsaved = {key: value for key, value in options.items() if key.endswith("_implementation")}
            module = type(module).from_pretrained(folder, **unsaved).train()
        if checkpointing:
            with warnings.catch_warnings(action="ignore"):
                module.gradient_checkpointing_enable({"use_reentrant": True})
            module.enable_input_require_grads()
        if adapters:
            import peft

            module = peft.get_peft_model(module, peft.LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["q_proj"]))
        return module

    return make


def texts(labels=lambda inputs: inputs, **more):
    def records():
        inputs = torch.randint(1, 7, (N, 5))
        return {"input_ids": inputs, **{key: make() for key, make in more.items()}}, labels(inputs)

    return records


def places():
    return torch.randint(5, (N, 5))


def unshifted(model, x, y):
    result = model(**x)
    return F.cross_entropy(result.logits.transpose(1, 2), y), result.logits


def ignoring(padding):
    return lambda labels: labels.masked_fill(labels == padding, -100)


WEIGHTS = torch.tensor([1.0, 10.0, 0.5], dtype=torch.float64)
SINGLE = {"model": partial(mlp, outputs=1), "records": labelled(binary)}
AMOUNTS = {"model": mlp, "records": labelled(lambda: torch.randn(N, 3)), "predict": None}
HEAD = lambda: nn.Linear(4, 3)

MODELS = {
    "linear layers": Case(mlp),
    "batch norm": Case(lambda: mlp(nn.BatchNorm1d(6), nn.ReLU())),
    "batch norm without statistics": Case(lambda: mlp(nn.BatchNorm1d(6, track_running_stats=False))),
    "layer norm and prelu": Case(lambda: mlp(nn.LayerNorm(6), nn.PReLU()), optimiser=ADAMW),
    "convolution": Case(lambda: nn.Sequential(nn.Conv2d(1, 3, 3), nn.GroupNorm(1, 3), nn.Flatten()), numbers(1, 3, 3)),
    "attention": Case(
        lambda: nn.Sequential(
            nn.TransformerEncoderLayer(4, 2, 6, 0.0, batch_first=True), nn.Flatten(), nn.Linear(8, 3)
        ),
        numbers(2, 4),
    ),
    "lstm": Case(recurrent(nn.LSTM), tokens),
    "gru": Case(recurrent(nn.GRU), tokens),
    "sparse gradients": Case(embedded(sparse=True), tokens, optimiser={"kind": "sgd"}),
    "embedding with max_norm": Case(embedded(max_norm=1.0), tokens),
    "embedding scaled by frequency": Case(embedded(scale_grad_by_freq=True), tokens),
    "reentrant checkpoint": Case(checkpointed(True), tokens),
    "checkpoint": Case(checkpointed(False), tokens),
    # torch 2.16 cannot create such modules any more.
    **({"torchscript": Case(lambda: scripted(mlp(nn.BatchNorm1d(6))))} if hasattr(torch.jit, "script") else {}),
    "pruning": Case(changed(lambda m: prune.l1_unstructured(m[0], "weight", 0.5))),
    "old weight norm": Case(changed(lambda m: nn.utils.weight_norm(m[0]))),
    "weight norm": Case(changed(lambda m: parametrizations.weight_norm(m[0]))),
    "spectral norm": Case(changed(lambda m: parametrizations.spectral_norm(m[0]))),
    "orthogonal": Case(changed(lambda m: parametrizations.orthogonal(m[0]))),
    "forward hook": Case(changed(lambda m: m[1].register_forward_hook(lambda _, __, out: out.clamp(max=0.5)))),
    "gradient hook": Case(changed(lambda m: m[0].weight.register_hook(lambda g: g.clamp(-0.02, 0.02)))),
    "hook after accumulation": Case(changed(lambda m: m[0].weight.register_post_accumulate_grad_hook(halved))),
    "assigned buffer": Case(lambda: Net(centred, {"mean": torch.zeros(4)}, head=HEAD())),
    "rarely written buffer": Case(
        lambda: Net(every_third_step, {"mean": torch.zeros(4), "steps": torch.zeros(())}, head=HEAD())
    ),
    "frozen moving average": Case(lambda: Net(with_teacher, head=HEAD(), teacher=HEAD().requires_grad_(False))),
    "assigned weights": Case(lambda: Net(max_norm, first=nn.Linear(4, 4), head=HEAD())),
    "clamped weights": Case(lambda: Net(clamped, head=HEAD())),
    "priors in training": Case(lambda: Net(lambda m, x: m.head(x) + m.training * torch.arange(3.0), head=HEAD())),
    "centred in training": Case(lambda: Net(lambda m, x: m.head(x - m.training * x.mean(0)), head=HEAD())),
    "merged in evaluation": Case(Merging),
    "unused layer": Case(lambda: Net(lambda m, x: m.head(x), head=HEAD(), unused=HEAD()), optimiser=ADAMW),
    **{
        f"experts with {optimiser['kind']}": Case(
            lambda: Net(routed, head=HEAD(), experts=nn.ModuleList(HEAD() for _ in range(5))), optimiser=optimiser
        )
        for optimiser in (SGD, ADAMW)
    },
    "load balancer": Case(
        lambda: Net(
            balanced,
            router=nn.Linear(4, 4).requires_grad_(False),
            balancer=fedsim.LoadBalancer(4, 1, bias_update_rate=0.125),
            experts=nn.Parameter(torch.randn(4, 4, 3)),
        ),
        after_step=lambda model: model.balancer.update(),
    ),
    "auxiliary loss": Case(
        lambda: Net(with_auxiliary, head=HEAD(), router=HEAD(), router_aux_loss_coef=0.1), objective=auxiliary_objective
    ),
    "own loss": Case(lambda: OwnLoss(4, 3), objective=own_objective),
    "further keys": Case(
        Masked, texts(lambda _: torch.arange(N) % 3, position_ids=places, padding=lambda: places() > 2)
    ),
    "two outputs": Case(
        lambda: Net(lambda m, x: (m.head(x), m.side(x)), head=HEAD(), side=HEAD()),
        loss=lambda outputs, y: F.cross_entropy(outputs[0], y) + 0.3 * F.cross_entropy(outputs[1], y),
        predict=None,
    ),
    "class weights": Case(mlp, loss=nn.CrossEntropyLoss(WEIGHTS)),
    "class weights in a function": Case(mlp, loss=partial(F.cross_entropy, weight=WEIGHTS)),
    "sum and smoothing": Case(mlp, loss=nn.CrossEntropyLoss(reduction="sum", label_smoothing=0.1)),
    "log probabilities": Case(lambda: nn.Sequential(mlp(), nn.LogSoftmax(1)), loss=nn.NLLLoss(WEIGHTS)),
    "margin": Case(mlp, loss=nn.MultiMarginLoss(p=2, weight=WEIGHTS)),
    "dice": Case(mlp, loss=dice),
    "values of records": Case(
        mlp,
        loss=lambda out, y: F.cross_entropy(out, y, reduction="none") ** 2,
        objective=lambda m, x, y: ((F.cross_entropy(out := m(x), y, reduction="none") ** 2).mean(), out),
    ),
    **{
        f"padding {padding}": Case(
            language, padded(padding), nn.CrossEntropyLoss(ignore_index=padding), targets=ignoring(padding)
        )
        for padding in (0, -1, 255)
    },
    "padding in a function": Case(
        language, padded(0), lambda out, y: F.cross_entropy(out, y, ignore_index=0), targets=ignoring(0)
    ),
    "square images": Case(lambda: nn.Conv2d(3, 3, 1), labelled(lambda: torch.randint(3, (N, 3, 3)), 3, 3, 3)),
    "as many tokens as positions": Case(
        lambda: nn.Linear(4, 3),
        labelled(lambda: torch.randint(3, (N, 3)), 3, 4),
        lambda out, y: F.cross_entropy(out.flatten(0, 1), y.flatten()),
        predict=lambda out: out.argmax(2),
    ),
    "probabilities": Case(
        lambda: nn.Sequential(mlp(outputs=1), nn.Sigmoid()),
        labelled(binary),
        nn.BCELoss(),
        of_floats(nn.BCELoss()),
        lambda out: out > 0.5,
    ),
    "logits": Case(
        **SINGLE,
        loss=(bce := nn.BCEWithLogitsLoss(pos_weight=WEIGHTS[1])),
        objective=of_floats(bce),
        predict=lambda out: out > 0,
    ),
    "squares of classes": Case(
        **SINGLE, loss=nn.MSELoss(), objective=of_floats(F.mse_loss), predict=lambda out: out > 0.5
    ),
    "sum of squares": Case(**AMOUNTS, loss=nn.MSELoss(reduction="sum"), optimiser=ADAMW),
    "huber": Case(**AMOUNTS, loss=nn.HuberLoss(delta=0.5)),
    "divergence": Case(
        lambda: nn.Sequential(mlp(), nn.LogSoftmax(1)),
        labelled(lambda: torch.randn(N, 3).softmax(1)),
        nn.KLDivLoss(reduction="batchmean"),
        predict=None,
    ),
}

LLAMA = {"intermediate_size": 8, "num_key_value_heads": 1, "use_cache": False}
CAUSAL = {
    "objective": own_objective,
    "predict": lambda outputs: outputs.argmax(dim=2),
    "targets": lambda labels: F.pad(labels[:, 1:], (0, 1), value=-100),
}
NO_DROPOUT = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "bos_token_id": 0, "eos_token_id": 0}
OF_LIBRARIES = {
    "gpt-2 with positions": Case(
        of_transformers("GPT2Config", "GPT2LMHeadModel", **NO_DROPOUT), texts(position_ids=places), **CAUSAL
    ),
    "llama with shifted labels": Case(
        of_transformers("LlamaConfig", "LlamaForCausalLM", **LLAMA),
        texts(lambda inputs: inputs.roll(-1, 1), attention_mask=lambda: torch.ones(N, 5, dtype=torch.int64)),
        objective=unshifted,
        predict=CAUSAL["predict"],
    ),
    "lora in a reentrant checkpoint": Case(
        of_transformers("LlamaConfig", "LlamaForCausalLM", True, True, **LLAMA), texts(), **CAUSAL
    ),
    "mixtral": Case(
        of_transformers(
            "MixtralConfig",
            "MixtralForCausalLM",
            **LLAMA,
            num_local_experts=3,
            output_router_logits=True,
            router_aux_loss_coef=0.1,
            experts_implementation="eager",
        ),
        texts(),
        **CAUSAL,
    ),
    "bert": Case(
        of_transformers(
            "BertConfig",
            "BertForSequenceClassification",
            intermediate_size=8,
            num_labels=3,
            hidden_dropout_prob=0.0,
            attention_probs_dropout_prob=0.0,
        ),
        texts(lambda _: torch.arange(N) % 3),
        objective=own_objective,
    ),
    "t5": Case(
        of_transformers(
            "T5Config",
            "T5ForConditionalGeneration",
            d_ff=8,
            d_kv=4,
            num_decoder_layers=1,
            dropout_rate=0.0,
            decoder_start_token_id=0,
        ),
        texts(lambda inputs: inputs.flip(1)[:, :3]),
        objective=own_objective,
        predict=CAUSAL["predict"],
    ),
}
