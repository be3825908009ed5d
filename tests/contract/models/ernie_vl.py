"""A tiny random ERNIE 4.5 VL checkpoint, whose layers have separate text and vision experts.

python -m tests.contract.models.ernie_vl DIRECTORY
"""

import json
import shutil
import sys
from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import AutoTokenizer

from elastic_daemon.settings.schema import BUNDLED_MODEL

WIDTH, VISION, LAYERS, EXPERTS, VOCABULARY = 128, 64, 2, 8, 128
INNER = (64, 32)
"""The intermediate sizes of a text expert and a vision expert."""
SPECIAL_TOKENS = {
    "im_patch_id": "<|IMAGE_PLACEHOLDER|>",
    **{
        f"{kind}_{end}_token_id": f"<|{kind}_{end}|>".upper() for kind in ("image", "video") for end in ("start", "end")
    },
}
CODE = {"auto_map": {"AutoConfig": "code.Config", "AutoProcessor": "code.Processor"}}


def config(token_ids):
    values = {"architectures": ["Ernie4_5_VLMoeForConditionalGeneration"], "model_type": "ernie4_5_moe_vl", **CODE}
    values |= {
        "dtype": "float32",
        "vocab_size": VOCABULARY,
        "eos_token_id": 1,
        "tie_word_embeddings": False,
        **token_ids,
    }
    values |= {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": LAYERS, "hidden_act": "silu"}
    values |= {"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 64, "rms_norm_eps": 1e-5}
    values |= {"max_position_embeddings": 512, "freq_allocation": 4}
    values |= {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [14, 14, 4]}}
    values |= {"use_moe": True, "moe_num_experts": [EXPERTS] * 2, "moe_k": 2, "moe_intermediate_size": INNER}
    values |= {"moe_layer_start_index": [0] * 2, "moe_layer_end_index": [LAYERS - 1] * 2, "moe_num_shared_experts": 0}
    values |= {"pixel_hidden_size": VISION, "spatial_conv_size": 2, "temporal_conv_size": 2, "use_temporal_conv": False}
    vision = {"patch_size": 14, "spatial_merge_size": 2, "in_channels": 3, "hidden_size": VISION, "embed_dim": VISION}
    return values | {"vision_config": vision | {"depth": 0, "num_heads": 2, "mlp_ratio": 1}}


def shapes():
    yield from ((f"{name}.weight", (VOCABULARY, WIDTH)) for name in ("model.embed_tokens", "lm_head"))
    yield from ((f"model.{name}.weight", (WIDTH,)) for name in ("norm", "resampler_model.after_norm"))
    yield "vision_model.patch_embed.proj.weight", (VISION, 3 * 14 * 14)
    merged = 4 * VISION
    spatial = {"0": (merged, merged), "2": (merged, merged), "3": (merged,)}
    biased = {f"model.resampler_model.spatial_linear.{index}": shape for index, shape in spatial.items()}
    for name, shape in (biased | {"model.resampler_model.mlp": (WIDTH, merged), "vision_model.ln": (VISION,)}).items():
        yield f"{name}.weight", shape
        yield f"{name}.bias", shape[:1]
    for number in range(LAYERS):
        yield from ((f"model.layers.{number}.{name}", shape) for name, shape in shapes_of_layer())


def shapes_of_layer():
    yield from ((f"self_attn.{part}_proj.weight", (WIDTH, WIDTH)) for part in "qkvo")
    yield from ((f"{before}_layernorm.weight", (WIDTH,)) for before in ("input", "post_attention"))
    yield from ((f"mlp.gate.{router}", (WIDTH, EXPERTS)) for router in ("weight", "weight_1"))
    yield "mlp.moe_statics.e_score_correction_bias", (2, EXPERTS)
    for expert in range(2 * EXPERTS):
        inner = INNER[expert // EXPERTS]
        yield from ((f"mlp.experts.{expert}.{part}_proj.weight", (inner, WIDTH)) for part in ("gate", "up"))
        yield f"mlp.experts.{expert}.down_proj.weight", (WIDTH, inner)


def write(directory: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(BUNDLED_MODEL)
    tokenizer.add_tokens(
        [*SPECIAL_TOKENS.values(), "<|image@placeholder|>", "<|video@placeholder|>"], special_tokens=True
    )
    tokenizer.save_pretrained(directory)
    token_ids = {name: tokenizer.convert_tokens_to_ids(token) for name, token in SPECIAL_TOKENS.items()}
    (directory / "config.json").write_text(json.dumps(config(token_ids)))
    (directory / "preprocessor_config.json").write_text(json.dumps(CODE))
    shutil.copy(Path(__file__).with_name("ernie_vl_code.py"), directory / "code.py")
    torch.manual_seed(1)
    tensors = {name: torch.ones(shape) if len(shape) == 1 else torch.randn(shape) / 10 for name, shape in shapes()}
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})


if __name__ == "__main__":
    write(Path(sys.argv[1]))
