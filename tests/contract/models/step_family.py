"""A tiny Step-3.5 checkpoint, written by hand because transformers lacks the model. Its experts are stacked."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

LAYERS, HIDDEN, INNER, EXPERT, EXPERTS, CHOSEN = 4, 128, 256, 64, 8, 2
HEADS, GROUPS, HEAD = 4, 2, 32


def write_step(directory: Path, vocabulary: Mapping[str, int]) -> None:
    """`vocabulary` has the tokenizer's size and special tokens."""
    import torch
    from safetensors.torch import save_file

    generator = torch.Generator().manual_seed(7)

    def randn(*size: int, scale: float = 0.08) -> torch.Tensor:
        return torch.randn(*size, generator=generator) * scale

    def gated(inner: int) -> dict[str, torch.Tensor]:
        return {
            "gate_proj.weight": randn(inner, HIDDEN),
            "up_proj.weight": randn(inner, HIDDEN),
            "down_proj.weight": randn(HIDDEN, inner),
        }

    tensors = {
        "model.embed_tokens.weight": randn(vocabulary["vocab_size"], HIDDEN),
        "lm_head.weight": randn(vocabulary["vocab_size"], HIDDEN),
        "model.norm.weight": torch.zeros(HIDDEN),
    }
    for number in range(LAYERS):
        layer = {
            "input_layernorm.weight": torch.zeros(HIDDEN),
            "post_attention_layernorm.weight": torch.zeros(HIDDEN),
            "self_attn.q_proj.weight": randn(HEADS * HEAD, HIDDEN),
            "self_attn.k_proj.weight": randn(GROUPS * HEAD, HIDDEN),
            "self_attn.v_proj.weight": randn(GROUPS * HEAD, HIDDEN),
            "self_attn.o_proj.weight": randn(HIDDEN, HEADS * HEAD),
            "self_attn.q_norm.weight": torch.zeros(HEAD),
            "self_attn.k_norm.weight": torch.zeros(HEAD),
        }
        if number:
            layer |= {
                "moe.gate.weight": randn(EXPERTS, HIDDEN),
                "moe.router_bias": randn(EXPERTS, scale=0.02),
                "moe.gate_proj.weight": randn(EXPERTS, EXPERT, HIDDEN),
                "moe.up_proj.weight": randn(EXPERTS, EXPERT, HIDDEN),
                "moe.down_proj.weight": randn(EXPERTS, HIDDEN, EXPERT),
                **{f"share_expert.{name}": tensor for name, tensor in gated(EXPERT).items()},
            }
        else:
            layer |= {f"mlp.{name}": tensor for name, tensor in gated(INNER).items()}
        tensors |= {f"model.layers.{number}.{name}": tensor for name, tensor in layer.items()}
    config: dict[str, Any] = {
        "model_type": "step3p5",
        "dtype": "float32",
        "architectures": ["Step3p5ForCausalLM"],
        "hidden_size": HIDDEN,
        "intermediate_size": INNER,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": HEADS,
        "num_attention_groups": GROUPS,
        "head_dim": HEAD,
        "max_position_embeddings": 2048,
        "max_seq_len": 2048,
        "use_moe": True,
        "use_moe_router_bias": True,
        "need_fp32_gate": True,
        "norm_expert_weight": True,
        "moe_router_scaling_factor": 1.0,
        "moe_layers_enum": ",".join(map(str, range(1, LAYERS))),
        "rope_theta": 500000,
        "moe_num_experts": EXPERTS,
        "moe_top_k": CHOSEN,
        "moe_intermediate_size": EXPERT,
        "share_expert_dim": EXPERT,
        "moe_router_activation": "softmax",  # The published sigmoid is missing from vLLM's CPU router.
        "layer_types": ["full_attention", "sliding_attention"] * (LAYERS // 2),
        "sliding_window": 64,
        **vocabulary,
    }
    directory.mkdir(parents=True, exist_ok=True)
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})
    (directory / "config.json").write_text(json.dumps(config))
