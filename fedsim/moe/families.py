"""The families of `transformers` that `balance` supports, and the forms of their routers.

Each entry rests on the source of version 5.27: the router returns its logits, the gates and the selected experts, with
one row for each token of the decoder's input, and its layer gives these to the experts. The table only has names,
so other versions may lack some of the classes.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Form(Enum):
    """The way in which a router selects its experts and computes their gates."""

    OWN_BIAS = auto()
    """It selects by the sum of its buffer `e_score_correction_bias` and the sigmoid or `score_fn` of the logits."""
    SOFTMAX = auto()
    """The gates are the largest values of the softmax, possibly within the best groups, normalised and scaled."""
    TOP_LOGITS = auto()
    """The gates are the softmax of the largest logits."""


class Family(NamedTuple):
    """The models with one class of router.

    Attributes:
        decoder: the class around the routers that gets the attention mask.
        form: the form of the router.
        normalises: for `SOFTMAX`, whether the gates are divided by their sum. By default, `norm_topk_prob` says so.
        rounds_bias: for `OWN_BIAS`, whether `from_pretrained` converts the bias to the type of the weights.
        rounds_scores: for `SOFTMAX`, whether the softmax has the type of the logits, and not float32.
    """

    decoder: str
    form: Form
    normalises: bool | None = None
    rounds_bias: bool = False
    rounds_scores: bool = False


FAMILY_BY_ROUTER = {
    "AXK1TopkRouter": Family("AXK1Model", Form.OWN_BIAS),
    "AXK2TopkRouter": Family("AXK2Model", Form.OWN_BIAS),
    "BailingHybridTopkRouter": Family("BailingHybridModel", Form.OWN_BIAS),
    "BeamTopKRouter": Family("BeamModel", Form.OWN_BIAS),
    "DeepseekV3TopkRouter": Family("DeepseekV3Model", Form.OWN_BIAS),
    "DeepseekV32TopkRouter": Family("DeepseekV32Model", Form.OWN_BIAS),
    "DeepseekV4TopKRouter": Family("DeepseekV4Model", Form.OWN_BIAS),
    "Dots1TopkRouter": Family("Dots1Model", Form.OWN_BIAS),
    "Dots3NoteTextTopkRouter": Family("Dots3NoteTextModel", Form.OWN_BIAS),
    "ExaoneMoeTopkRouter": Family("ExaoneMoeModel", Form.OWN_BIAS),
    "Glm4MoeTopkRouter": Family("Glm4MoeModel", Form.OWN_BIAS),
    "Glm4MoeLiteTopkRouter": Family("Glm4MoeLiteModel", Form.OWN_BIAS),
    "Glm4vMoeTextTopkRouter": Family("Glm4vMoeTextModel", Form.OWN_BIAS),
    "Glm5NextTextTopkRouter": Family("Glm5NextTextModel", Form.OWN_BIAS),
    "GlmMoeDsaTopkRouter": Family("GlmMoeDsaModel", Form.OWN_BIAS),
    "HYV4TopkRouter": Family("HYV4Model", Form.OWN_BIAS),
    "HYV4VLTopkRouter": Family("HYV4VLTextModel", Form.OWN_BIAS),
    "KimiLinearTopkRouter": Family("KimiLinearModel", Form.OWN_BIAS),
    "MiMoV2FlashTopkRouter": Family("MiMoV2FlashModel", Form.OWN_BIAS),
    "MiniCPM5MoeTopkRouter": Family("MiniCPM5MoeModel", Form.OWN_BIAS),
    "MiniMaxM3VLTopKRouter": Family("MiniMaxM3VLTextModel", Form.OWN_BIAS, rounds_bias=True),
    "NemotronHTopkRouter": Family("NemotronHModel", Form.OWN_BIAS),
    "SolarOpenTopkRouter": Family("SolarOpenModel", Form.OWN_BIAS),
    "Step3p7TopKRouter": Family("Step3p7TextModel", Form.OWN_BIAS, rounds_bias=True),
    "FlexOlmoTopKRouter": Family("FlexOlmoModel", Form.SOFTMAX),
    "LaraMiniTopKRouter": Family("LaraMiniModel", Form.SOFTMAX),
    "MellumTopKRouter": Family("MellumModel", Form.SOFTMAX),
    "OlmoeTopKRouter": Family("OlmoeModel", Form.SOFTMAX),
    "Qwen2MoeTopKRouter": Family("Qwen2MoeModel", Form.SOFTMAX),
    "Qwen3MoeTopKRouter": Family("Qwen3MoeModel", Form.SOFTMAX),
    "Qwen3NextTopKRouter": Family("Qwen3NextModel", Form.SOFTMAX),
    "Qwen3OmniMoeTalkerTextTopKRouter": Family("Qwen3OmniMoeTalkerModel", Form.SOFTMAX),
    "Qwen3OmniMoeThinkerTextTopKRouter": Family("Qwen3OmniMoeThinkerTextModel", Form.SOFTMAX),
    "Qwen4ExpTextTopKRouter": Family("Qwen4ExpTextModel", Form.SOFTMAX),
    "Qwen4MoeTextTopKRouter": Family("Qwen4MoeTextModel", Form.SOFTMAX),
    "Mistral4TopkRouter": Family("Mistral4Model", Form.SOFTMAX, rounds_scores=True),
    "DeepseekV2TopkRouter": Family("DeepseekV2Model", Form.SOFTMAX, normalises=False),
    "JambaTopKRouter": Family("JambaModel", Form.SOFTMAX, normalises=False),
    "MiniMaxTopKRouter": Family("MiniMaxModel", Form.SOFTMAX, normalises=True),
    "MixtralTopKRouter": Family("MixtralModel", Form.SOFTMAX, normalises=True),
    "Qwen3_5MoeTopKRouter": Family("Qwen3_5MoeTextModel", Form.SOFTMAX, normalises=True),
    "Qwen3VLMoeTextTopKRouter": Family("Qwen3VLMoeTextModel", Form.SOFTMAX, normalises=True),
    "AriaTextTopKRouter": Family("AriaTextModel", Form.TOP_LOGITS),
    "GptOssTopKRouter": Family("GptOssModel", Form.TOP_LOGITS),
    "GraniteMoeTopKRouter": Family("GraniteMoeModel", Form.TOP_LOGITS),
    "GraniteMoeHybridTopKRouter": Family("GraniteMoeHybridModel", Form.TOP_LOGITS),
    "GraniteMoeSharedTopKRouter": Family("GraniteMoeSharedModel", Form.TOP_LOGITS),
    "GraniteMoeSWATopKRouter": Family("GraniteMoeSWAModel", Form.TOP_LOGITS),
}
FIXED_ROUTERS = frozenset({"DeepseekV4HashRouter"})  # They look up the experts of a token, so no bias can act.
DECODERS = frozenset(family.decoder for family in FAMILY_BY_ROUTER.values())
