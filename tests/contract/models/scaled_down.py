"""Scaled-down versions of published models: the same code, tensor names, formats and attention types, with three layers
of sixteen experts and random weights.

Random weights produce near-ties between tokens and between experts, which any change in rounding can flip. So the first
dimensions of the hidden state are a one-hot encoding of the token that no layer writes to. They alone select the
experts and the next token. The logprobs of all other tokens depend on everything that the layers compute.
"""

import copy
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
from safetensors.torch import save_file

from bench.gpu.formats import quantize
from bench.gpu.formats.checkpoints import FORMATS
from tests.contract.models.families import with_tokenizer
from tests.contract.models.published_models import DRAFTING, MODELS

VOCABULARY, HIDDEN, LAYERS, EXPERTS, CHOSEN, INNER, HEADS = 128, 1024, 3, 16, 4, 512, 16
OUTPUT_TOKENS = range(8, 72)
"""The tokens that the model generates. All are printable."""
NAN_TOKEN = 72
"""The newline token. Its hidden state is NaN, like the output of an aborted collective may be. It is never drafted."""
ONE_HOT = 16.0
"""The value of the one-hot encoding."""

SMALLER = {
    **dict.fromkeys(("vocab_size", "draft_vocab_size"), VOCABULARY),
    **dict.fromkeys(("n_routed_experts", "num_experts", "num_local_experts"), EXPERTS),
    **dict.fromkeys(("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size"), INNER),
    **dict.fromkeys(("num_attention_heads", "num_key_value_heads", "linear_num_value_heads"), HEADS),
    **dict.fromkeys(("first_k_dense_replace", "num_hash_layers"), 1),
    **dict.fromkeys(("n_group", "topk_group", "o_groups"), 2),
    "hidden_size": HIDDEN,
    "num_hidden_layers": LAYERS,
    "num_experts_per_tok": CHOSEN,
    "linear_num_key_heads": 4,
}
"""Upper bounds. Head and latent sizes are unchanged, because kernels are specialized for them."""
USUAL = {"hidden_act": "silu", "rms_norm_eps": 1e-6, "tie_word_embeddings": False, "dtype": "bfloat16"}
USUAL |= {"eos_token_id": 1, "pad_token_id": 0, "bos_token_id": None}


def config_of(name, quantized=True):
    config = copy.deepcopy({**MODELS, **DRAFTING}[name].config)
    text = config.get("text_config", config)
    text |= USUAL | {key: min(text[key], limit) for key, limit in SMALLER.items() if key in text}
    if "layer_types" in text:
        text["layer_types"] = text["layer_types"][-LAYERS:]
    if "compress_ratios" in text:
        text["compress_ratios"] = [text["compress_ratios"][0], 4, 128, 0]
    if "draft_vocab_size" in text:
        text["eagle_aux_hidden_state_layer_ids"] = [0, 1, 2]
    if "depth" in config.get("vision_config", {}):  # The encoder is built even if unused, here in block FP8.
        config["vision_config"] |= {"depth": 1, "hidden_size": HIDDEN, "intermediate_size": INNER}
    if not quantized:
        del config["quantization_config"]
    return config


class CheckpointBuilder:
    """Collects `tensors` under their published names. `plain` lists the linear layers that stay in bfloat16."""

    def __init__(self, config):
        self.sizes = SimpleNamespace(**config.get("text_config", config))
        self.format = config.get("quantization_config", {})
        self.tensors, self.plain = {}, []
        self._random = torch.Generator().manual_seed(7)

    def randn(self, *shape, scale=1.0):
        return torch.randn(shape, generator=self._random) * scale

    def matrix(self, height, width, writes=0.0):
        """Return random weights. `writes` is the scale of a matrix that writes to the hidden state."""
        weights = self.randn(height, width, scale=(writes or 1.0) / width**0.5)
        if writes:
            weights[:VOCABULARY] = 0
        return weights

    def put(self, name, tensor, dtype=torch.bfloat16):
        self.tensors[name] = tensor.to(dtype).contiguous()

    def norms(self, prefix, **widths):
        around = 0.0 if self.sizes.model_type.startswith("qwen3_5") else 1.0
        for name, width in widths.items():
            self.put(f"{prefix}{name}.weight", torch.full((width,), around))

    def unquantized(self, name, weights):
        self.plain.append(name)
        self.put(f"{name}.weight", weights)

    def linear(self, name, height, width, writes=0.0):
        weights, method = self.matrix(height, width, writes), self.format.get("quant_method")
        newer = self.sizes.model_type == "deepseek_v4"
        if method == "modelopt" and ".mlp." in name:
            parts = FORMATS["modelopt-nvfp4"].encode(weights, 1.0, 0)
        elif method != "fp8":
            parts = {"weight": weights.bfloat16()}
        elif newer and ".experts." in name:
            packed, scale = quantize.quantize_mxfp4(weights)
            parts = {"weight": packed.view(torch.int8), "scale": scale.clamp(min=115).view(torch.float8_e8m0fnu)}
        else:
            whole = torch.nn.functional.pad(weights, (0, 0, 0, -height % 128))
            scale = (quantize.block_amax(whole, 128).clamp(min=0.01) / quantize.FP8_MAX).log2().ceil().exp2()
            parts = {"scale": scale.to(torch.float8_e8m0fnu)} if newer else {"weight_scale_inv": scale}
            parts["weight"] = quantize.quantize_fp8(
                weights, scale.repeat_interleave(128, 0).repeat_interleave(128, 1)[:height]
            )
        self.tensors |= {f"{name}.{end}": part for end, part in parts.items()}

    def embedding_and_head(self, embedding, head):
        tokens, marks = torch.arange(VOCABULARY), torch.eye(VOCABULARY)
        successors = OUTPUT_TOKENS.start + (tokens + 15) % len(OUTPUT_TOKENS)
        rest = HIDDEN - VOCABULARY
        self.put(f"{embedding}.weight", torch.cat([ONE_HOT * marks, self.randn(VOCABULARY, rest)], 1))
        self.put(f"{head}.weight", torch.cat([1.5 * marks[successors].T, self.matrix(VOCABULARY, rest)], 1))
        self.tensors[f"{embedding}.weight"][NAN_TOKEN] = torch.nan
        self.tensors[f"{head}.weight"][NAN_TOKEN] = 0

    def expert_permutations(self):
        """Return a permutation of the experts for each token."""
        return self.randn(VOCABULARY, EXPERTS).argsort(1)

    def router(self, name):
        weights, places = torch.zeros(EXPERTS, HIDDEN), self.expert_permutations().T
        weights[:, :VOCABULARY] = ((places < CHOSEN).float() - places / EXPERTS) / ONE_HOT
        self.unquantized(name, weights)

    def mlp(self, prefix, parts=("gate_proj", "up_proj", "down_proj"), writes=1.0):
        for part in parts[:2]:
            self.linear(f"{prefix}.{part}", INNER, HIDDEN)
        self.linear(f"{prefix}.{parts[2]}", HIDDEN, INNER, writes)

    def experts(self, prefix, *parts, bias=None):
        self.router(f"{prefix}.gate")
        if bias:
            self.put(f"{prefix}.{bias}", self.randn(EXPERTS, scale=0.005), torch.float32)
        for expert in range(EXPERTS):
            self.mlp(f"{prefix}.experts.{expert}", *parts, writes=3 / getattr(self.sizes, "routed_scaling_factor", 1))

    def layers(self, outer="", inner="model.", more=0):
        """Add the embedding, head and norms, and yield each layer's index and prefix."""
        self.embedding_and_head(f"{outer}{inner}embed_tokens", f"{outer}lm_head")
        self.norms(outer + inner, norm=HIDDEN)
        for number in range(LAYERS + more):
            self.norms(
                prefix := f"{outer}{inner}layers.{number}.", input_layernorm=HIDDEN, post_attention_layernorm=HIDDEN
            )
            yield number, prefix

    def attention(self, prefix, queries=1, width=HIDDEN):
        head = self.sizes.head_dim
        self.linear(f"{prefix}q_proj", queries * HEADS * head, width)
        for part in "kv":
            self.linear(f"{prefix}{part}_proj", self.sizes.num_key_value_heads * head, width)
        self.linear(f"{prefix}o_proj", HIDDEN, HEADS * head, writes=1.0)


def qwen3(builder):
    for _, prefix in builder.layers():
        builder.attention(f"{prefix}self_attn.")
        builder.norms(f"{prefix}self_attn.", q_norm=builder.sizes.head_dim, k_norm=builder.sizes.head_dim)
        builder.experts(f"{prefix}mlp")


def qwen3_5(builder):
    sizes = builder.sizes
    values = HEADS * sizes.linear_value_head_dim
    mixed = values + 2 * sizes.linear_num_key_heads * sizes.linear_key_head_dim
    for number, prefix in builder.layers(inner="model.language_model."):
        builder.experts(f"{prefix}mlp")
        builder.mlp(f"{prefix}mlp.shared_expert")
        builder.unquantized(f"{prefix}mlp.shared_expert_gate", builder.matrix(1, HIDDEN))
        if sizes.layer_types[number] == "full_attention":
            builder.attention(f"{prefix}self_attn.", queries=2)
            builder.norms(f"{prefix}self_attn.", q_norm=sizes.head_dim, k_norm=sizes.head_dim)
            continue
        attn = f"{prefix}linear_attn."
        builder.linear(f"{attn}in_proj_qkv", mixed, HIDDEN)
        builder.linear(f"{attn}in_proj_z", values, HIDDEN)
        builder.linear(f"{attn}out_proj", HIDDEN, values, writes=0.5)
        for part in "ab":
            builder.unquantized(f"{attn}in_proj_{part}", builder.matrix(HEADS, HIDDEN))
        builder.unquantized(f"{attn}conv1d", builder.randn(mixed, 1, sizes.linear_conv_kernel_dim, scale=0.5))
        builder.put(f"{attn}A_log", builder.randn(HEADS) - 3, torch.float32)
        builder.put(f"{attn}dt_bias", builder.randn(HEADS))
        builder.put(f"{attn}norm.weight", torch.ones(sizes.linear_value_head_dim))


def minimax(builder):
    head = builder.sizes.head_dim
    for _, prefix in builder.layers():
        builder.attention(f"{prefix}self_attn.")
        builder.norms(f"{prefix}self_attn.", q_norm=HEADS * head, k_norm=builder.sizes.num_key_value_heads * head)
        builder.experts(f"{prefix}block_sparse_moe", ("w1", "w3", "w2"), bias="e_score_correction_bias")


def deepseek(builder, outer=""):
    """The MTP layer sees only the token, so that some of its drafts are accepted."""
    sizes = builder.sizes
    for number, prefix in builder.layers(outer, more=sizes.num_nextn_predict_layers):
        attn = f"{prefix}self_attn."
        builder.linear(f"{attn}q_a_proj", sizes.q_lora_rank, HIDDEN)
        builder.linear(f"{attn}q_b_proj", HEADS * (sizes.qk_nope_head_dim + sizes.qk_rope_head_dim), sizes.q_lora_rank)
        builder.linear(f"{attn}kv_a_proj_with_mqa", sizes.kv_lora_rank + sizes.qk_rope_head_dim, HIDDEN)
        builder.linear(f"{attn}kv_b_proj", HEADS * (sizes.qk_nope_head_dim + sizes.v_head_dim), sizes.kv_lora_rank)
        builder.linear(f"{attn}o_proj", HIDDEN, HEADS * sizes.v_head_dim, writes=1.0)
        builder.norms(attn, q_a_layernorm=sizes.q_lora_rank, kv_a_layernorm=sizes.kv_lora_rank)
        if hasattr(sizes, "index_topk"):
            indexer(builder, f"{attn}indexer.")
            builder.linear(f"{attn}indexer.wk", sizes.index_head_dim, HIDDEN)
            builder.norms(f"{attn}indexer.", k_norm=sizes.index_head_dim)
            builder.put(f"{attn}indexer.k_norm.bias", torch.zeros(sizes.index_head_dim))
        if number < sizes.first_k_dense_replace:
            builder.mlp(f"{prefix}mlp")
            continue
        builder.experts(f"{prefix}mlp", bias="gate.e_score_correction_bias")
        builder.mlp(f"{prefix}mlp.shared_experts")
        if number == LAYERS:
            builder.embedding_and_head(f"{prefix}embed_tokens", f"{prefix}shared_head.head")
            builder.norms(prefix, enorm=HIDDEN, hnorm=HIDDEN, **{"shared_head.norm": HIDDEN})
            builder.unquantized(f"{prefix}eh_proj", torch.eye(HIDDEN, 2 * HIDDEN) * (torch.arange(2 * HIDDEN) % 3 > 0))


def indexer(builder, prefix):
    builder.linear(
        f"{prefix}wq_b", builder.sizes.index_n_heads * builder.sizes.index_head_dim, builder.sizes.q_lora_rank
    )
    builder.put(f"{prefix}weights_proj.weight", builder.matrix(builder.sizes.index_n_heads, HIDDEN))


def deepseek_v4(builder):
    sizes, streams, parts = builder.sizes, builder.sizes.hc_mult, ("w1", "w3", "w2")

    def mixing(name, height, scales):
        builder.put(f"{name}_fn", builder.matrix(height, streams * HIDDEN), torch.float32)
        builder.put(f"{name}_base", builder.randn(height, scale=0.1), torch.float32)
        builder.put(f"{name}_scale", torch.full((scales,), 0.3), torch.float32)

    def compressor(prefix, ratio, head):
        width = head * (2 if ratio == 4 else 1)
        builder.put(f"{prefix}ape", builder.randn(ratio, width, scale=0.1), torch.float32)
        for part in ("wkv", "wgate"):
            builder.put(f"{prefix}{part}.weight", builder.matrix(width, HIDDEN))
        builder.norms(prefix, norm=head)

    builder.embedding_and_head("embed", "head")
    for prefix in ("", "mtp.0."):
        builder.norms(prefix, norm=HIDDEN)
        mixing(f"{prefix}hc_head", streams, 1)
    builder.norms("mtp.0.", enorm=HIDDEN, hnorm=HIDDEN)
    for part in "eh":
        builder.linear(f"mtp.0.{part}_proj", HIDDEN, HIDDEN)
    for number, ratio in enumerate(sizes.compress_ratios):
        prefix = f"layers.{number}." if number < LAYERS else "mtp.0."
        attn, grouped = f"{prefix}attn.", sizes.o_groups * sizes.o_lora_rank
        builder.norms(prefix, attn_norm=HIDDEN, ffn_norm=HIDDEN)
        for part in ("attn", "ffn"):
            mixing(f"{prefix}hc_{part}", (2 + streams) * streams, 3)
        builder.put(f"{attn}attn_sink", builder.randn(HEADS), torch.float32)
        builder.linear(f"{attn}wq_a", sizes.q_lora_rank, HIDDEN)
        builder.linear(f"{attn}wq_b", HEADS * sizes.head_dim, sizes.q_lora_rank)
        builder.linear(f"{attn}wkv", sizes.head_dim, HIDDEN)
        builder.linear(f"{attn}wo_a", grouped, HEADS * sizes.head_dim // sizes.o_groups)
        builder.linear(f"{attn}wo_b", HIDDEN, grouped, writes=1.0)
        builder.norms(attn, q_norm=sizes.q_lora_rank, kv_norm=sizes.head_dim)
        if ratio:
            compressor(f"{attn}compressor.", ratio, sizes.head_dim)
        if ratio == 4:
            indexer(builder, f"{attn}indexer.")
            compressor(f"{attn}indexer.compressor.", ratio, sizes.index_head_dim)
        if hashed := number < sizes.num_hash_layers:
            builder.put(f"{prefix}ffn.gate.tid2eid", builder.expert_permutations()[:, :CHOSEN], torch.int64)
        builder.experts(f"{prefix}ffn", parts, bias=None if hashed else "gate.bias")
        builder.mlp(f"{prefix}ffn.shared_experts", parts)


def gpt_oss(builder):
    for _, prefix in builder.layers():
        builder.attention(f"{prefix}self_attn.")
        builder.router(f"{prefix}mlp.router")
        builder.put(f"{prefix}self_attn.sinks", builder.randn(HEADS))
        for name in (*(f"{prefix}self_attn.{part}_proj" for part in "qkvo"), f"{prefix}mlp.router"):
            builder.put(f"{name}.bias", torch.zeros(len(builder.tensors[f"{name}.weight"])))
        for part, height, width, writes in (("gate_up", 2 * INNER, HIDDEN, 0.0), ("down", HIDDEN, INNER, 2.0)):
            encoded = [quantize.quantize_mxfp4(builder.matrix(height, width, writes)) for _ in range(EXPERTS)]
            packed, scales = map(torch.stack, zip(*encoded, strict=True))
            name = f"{prefix}mlp.experts.{part}_proj"
            builder.put(f"{name}_blocks", packed.view(EXPERTS, height, -1, 16), torch.uint8)
            builder.put(f"{name}_scales", scales.clamp(min=115), torch.uint8)
            builder.put(f"{name}_bias", builder.matrix(height, EXPERTS, writes).T)


def eagle3(builder):
    builder.linear("fc", HIDDEN, 3 * HIDDEN)
    builder.linear("lm_head", VOCABULARY, HIDDEN)
    builder.tensors["lm_head.weight"][NAN_TOKEN] = 0
    builder.norms("", norm=HIDDEN)
    builder.norms("midlayer.", hidden_norm=HIDDEN, input_layernorm=HIDDEN, post_attention_layernorm=HIDDEN)
    builder.attention("midlayer.self_attn.", width=2 * HIDDEN)
    builder.mlp("midlayer.mlp")


WRITERS = {
    **dict.fromkeys(("deepseek_v3", "deepseek_v32", "kimi_k2", "glm_moe_dsa"), deepseek),
    "kimi_k25": lambda builder: deepseek(builder, "language_model."),
    "deepseek_v4": deepseek_v4,
    "qwen3_moe": qwen3,
    "qwen3_5_moe": qwen3_5,
    "minimax_m2": minimax,
    "gpt_oss": gpt_oss,
    "llama": eagle3,
}


def write(name: str, directory: Path, quantized: bool = True, mistakes=()) -> Path:
    """Write the scaled-down version of a Hub model, without vision weights.

    `mistakes` names linear layers that get wrong weights.
    """
    config = config_of(name, quantized)
    builder = CheckpointBuilder(config)
    WRITERS[config["model_type"]](builder)
    for layer in mistakes:
        builder.tensors[f"model.{layer}.weight"] = builder.tensors[f"model.{layer}.weight"].roll(1, 1)
    if "modules_to_not_convert" in builder.format:
        builder.format["modules_to_not_convert"] += builder.plain
    {**MODELS, **DRAFTING}[name].write(directory)
    (directory / "config.json").write_text(json.dumps(config))
    save_file(builder.tensors, directory / "model.safetensors", {"format": "pt"})
    return with_tokenizer(directory)


def write_for(command: str, directory: Path) -> Path:
    """Write every model that a command names, under its Hub name."""
    for name in (command.split(maxsplit=1)[0], *(name for name in DRAFTING if name in command)):
        write(name, directory / name)
    return directory


if __name__ == "__main__":
    write(sys.argv[1], Path(sys.argv[2]), quantized=False, mistakes=sys.argv[3:])
