"""Twins of the models that commands are published for: their code, names of tensors, formats and kinds of attention,
with three layers of sixteen experts and random weights.

Random weights have near-ties, which any other rounding decides otherwise: between tokens, and between experts. So the
first numbers of the hidden state say which token this is, and no layer writes to them. They alone choose the experts,
and they make the next token sure. How likely all other tokens are depends on everything that the layers compute.
"""

from __future__ import annotations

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
SAID = range(8, 72)
"""Tokens that are ever said: all are letters or signs."""
RUBBISH = 72
"""The line break. Its hidden state is no number, as may be what an aborted collective hands on. Nobody drafts it."""
MARK = 16.0
"""Of the number that says which token this is."""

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
"""At most. Sizes of heads and latent vectors stay, since kernels are made for them."""
USUAL = {"hidden_act": "silu", "rms_norm_eps": 1e-6, "tie_word_embeddings": False, "dtype": "bfloat16"}
USUAL |= {"eos_token_id": 1, "pad_token_id": 0, "bos_token_id": None}


def config_of(name, quantized=True):
    config = copy.deepcopy({**MODELS, **DRAFTING}[name].config)
    text = config.get("text_config", config)
    text |= USUAL | {key: min(text[key], most) for key, most in SMALLER.items() if key in text}
    if "layer_types" in text:
        text["layer_types"] = text["layer_types"][-LAYERS:]
    if "compress_ratios" in text:
        text["compress_ratios"] = [text["compress_ratios"][0], 4, 128, 0]
    if "draft_vocab_size" in text:
        text["eagle_aux_hidden_state_layer_ids"] = [0, 1, 2]
    if "depth" in config.get("vision_config", {}):  # it is built all the same, and in blocks of FP8 here
        config["vision_config"] |= {"depth": 1, "hidden_size": HIDDEN, "intermediate_size": INNER}
    if not quantized:
        del config["quantization_config"]
    return config


class Twin:
    """`tensors`: by their names in the published checkpoint. `plain`: linear layers that stay in bfloat16."""

    def __init__(self, config):
        self.sizes = SimpleNamespace(**config.get("text_config", config))
        self.format = config.get("quantization_config", {})
        self.tensors, self.plain = {}, []
        self._random = torch.Generator().manual_seed(7)

    def drawn(self, *shape, scale=1.0):
        return torch.randn(shape, generator=self._random) * scale

    def matrix(self, height, width, writes=0.0):
        """`writes`: so strongly to the hidden state."""
        weights = self.drawn(height, width, scale=(writes or 1.0) / width**0.5)
        if writes:
            weights[:VOCABULARY] = 0
        return weights

    def put(self, name, tensor, dtype=torch.bfloat16):
        self.tensors[name] = tensor.to(dtype).contiguous()

    def norms(self, at, **widths):
        around = 0.0 if self.sizes.model_type.startswith("qwen3_5") else 1.0
        for name, width in widths.items():
            self.put(f"{at}{name}.weight", torch.full((width,), around))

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

    def ends(self, embedding, head):
        tokens, marks = torch.arange(VOCABULARY), torch.eye(VOCABULARY)
        successors = SAID.start + (tokens + 15) % len(SAID)
        rest = HIDDEN - VOCABULARY
        self.put(f"{embedding}.weight", torch.cat([MARK * marks, self.drawn(VOCABULARY, rest)], 1))
        self.put(f"{head}.weight", torch.cat([1.5 * marks[successors].T, self.matrix(VOCABULARY, rest)], 1))
        self.tensors[f"{embedding}.weight"][RUBBISH] = torch.nan
        self.tensors[f"{head}.weight"][RUBBISH] = 0

    def orders(self):
        """Of the experts, one for each token."""
        return self.drawn(VOCABULARY, EXPERTS).argsort(1)

    def router(self, name):
        weights, places = torch.zeros(EXPERTS, HIDDEN), self.orders().T
        weights[:, :VOCABULARY] = ((places < CHOSEN).float() - places / EXPERTS) / MARK
        self.unquantized(name, weights)

    def mlp(self, at, parts=("gate_proj", "up_proj", "down_proj"), writes=1.0):
        for part in parts[:2]:
            self.linear(f"{at}.{part}", INNER, HIDDEN)
        self.linear(f"{at}.{parts[2]}", HIDDEN, INNER, writes)

    def experts(self, at, *parts, bias=None):
        self.router(f"{at}.gate")
        if bias:
            self.put(f"{at}.{bias}", self.drawn(EXPERTS, scale=0.005), torch.float32)
        for expert in range(EXPERTS):
            self.mlp(f"{at}.experts.{expert}", *parts, writes=3 / getattr(self.sizes, "routed_scaling_factor", 1))

    def layers(self, outer="", inner="model.", more=0):
        """Their numbers and prefixes, with all that most models have around them."""
        self.ends(f"{outer}{inner}embed_tokens", f"{outer}lm_head")
        self.norms(outer + inner, norm=HIDDEN)
        for number in range(LAYERS + more):
            self.norms(at := f"{outer}{inner}layers.{number}.", input_layernorm=HIDDEN, post_attention_layernorm=HIDDEN)
            yield number, at

    def attention(self, at, queries=1, width=HIDDEN):
        head = self.sizes.head_dim
        self.linear(f"{at}q_proj", queries * HEADS * head, width)
        for part in "kv":
            self.linear(f"{at}{part}_proj", self.sizes.num_key_value_heads * head, width)
        self.linear(f"{at}o_proj", HIDDEN, HEADS * head, writes=1.0)


def qwen3(twin):
    for _, at in twin.layers():
        twin.attention(f"{at}self_attn.")
        twin.norms(f"{at}self_attn.", q_norm=twin.sizes.head_dim, k_norm=twin.sizes.head_dim)
        twin.experts(f"{at}mlp")


def qwen3_5(twin):
    sizes = twin.sizes
    values = HEADS * sizes.linear_value_head_dim
    mixed = values + 2 * sizes.linear_num_key_heads * sizes.linear_key_head_dim
    for number, at in twin.layers(inner="model.language_model."):
        twin.experts(f"{at}mlp")
        twin.mlp(f"{at}mlp.shared_expert")
        twin.unquantized(f"{at}mlp.shared_expert_gate", twin.matrix(1, HIDDEN))
        if sizes.layer_types[number] == "full_attention":
            twin.attention(f"{at}self_attn.", queries=2)
            twin.norms(f"{at}self_attn.", q_norm=sizes.head_dim, k_norm=sizes.head_dim)
            continue
        own = f"{at}linear_attn."
        twin.linear(f"{own}in_proj_qkv", mixed, HIDDEN)
        twin.linear(f"{own}in_proj_z", values, HIDDEN)
        twin.linear(f"{own}out_proj", HIDDEN, values, writes=0.5)
        for part in "ab":
            twin.unquantized(f"{own}in_proj_{part}", twin.matrix(HEADS, HIDDEN))
        twin.unquantized(f"{own}conv1d", twin.drawn(mixed, 1, sizes.linear_conv_kernel_dim, scale=0.5))
        twin.put(f"{own}A_log", twin.drawn(HEADS) - 3, torch.float32)
        twin.put(f"{own}dt_bias", twin.drawn(HEADS))
        twin.put(f"{own}norm.weight", torch.ones(sizes.linear_value_head_dim))


def minimax(twin):
    head = twin.sizes.head_dim
    for _, at in twin.layers():
        twin.attention(f"{at}self_attn.")
        twin.norms(f"{at}self_attn.", q_norm=HEADS * head, k_norm=twin.sizes.num_key_value_heads * head)
        twin.experts(f"{at}block_sparse_moe", ("w1", "w3", "w2"), bias="e_score_correction_bias")


def deepseek(twin, outer=""):
    """With a layer that drafts: by the token alone, so that some of its drafts are accepted."""
    sizes = twin.sizes
    for number, at in twin.layers(outer, more=sizes.num_nextn_predict_layers):
        own = f"{at}self_attn."
        twin.linear(f"{own}q_a_proj", sizes.q_lora_rank, HIDDEN)
        twin.linear(f"{own}q_b_proj", HEADS * (sizes.qk_nope_head_dim + sizes.qk_rope_head_dim), sizes.q_lora_rank)
        twin.linear(f"{own}kv_a_proj_with_mqa", sizes.kv_lora_rank + sizes.qk_rope_head_dim, HIDDEN)
        twin.linear(f"{own}kv_b_proj", HEADS * (sizes.qk_nope_head_dim + sizes.v_head_dim), sizes.kv_lora_rank)
        twin.linear(f"{own}o_proj", HIDDEN, HEADS * sizes.v_head_dim, writes=1.0)
        twin.norms(own, q_a_layernorm=sizes.q_lora_rank, kv_a_layernorm=sizes.kv_lora_rank)
        if hasattr(sizes, "index_topk"):
            indexer(twin, f"{own}indexer.")
            twin.linear(f"{own}indexer.wk", sizes.index_head_dim, HIDDEN)
            twin.norms(f"{own}indexer.", k_norm=sizes.index_head_dim)
            twin.put(f"{own}indexer.k_norm.bias", torch.zeros(sizes.index_head_dim))
        if number < sizes.first_k_dense_replace:
            twin.mlp(f"{at}mlp")
            continue
        twin.experts(f"{at}mlp", bias="gate.e_score_correction_bias")
        twin.mlp(f"{at}mlp.shared_experts")
        if number == LAYERS:
            twin.ends(f"{at}embed_tokens", f"{at}shared_head.head")
            twin.norms(at, enorm=HIDDEN, hnorm=HIDDEN, **{"shared_head.norm": HIDDEN})
            twin.unquantized(f"{at}eh_proj", torch.eye(HIDDEN, 2 * HIDDEN) * (torch.arange(2 * HIDDEN) % 3 > 0))


def indexer(twin, at):
    twin.linear(f"{at}wq_b", twin.sizes.index_n_heads * twin.sizes.index_head_dim, twin.sizes.q_lora_rank)
    twin.put(f"{at}weights_proj.weight", twin.matrix(twin.sizes.index_n_heads, HIDDEN))


def deepseek_v4(twin):
    sizes, streams, parts = twin.sizes, twin.sizes.hc_mult, ("w1", "w3", "w2")

    def mixing(name, height, scales):
        twin.put(f"{name}_fn", twin.matrix(height, streams * HIDDEN), torch.float32)
        twin.put(f"{name}_base", twin.drawn(height, scale=0.1), torch.float32)
        twin.put(f"{name}_scale", torch.full((scales,), 0.3), torch.float32)

    def compressor(at, ratio, head):
        width = head * (2 if ratio == 4 else 1)
        twin.put(f"{at}ape", twin.drawn(ratio, width, scale=0.1), torch.float32)
        for part in ("wkv", "wgate"):
            twin.put(f"{at}{part}.weight", twin.matrix(width, HIDDEN))
        twin.norms(at, norm=head)

    twin.ends("embed", "head")
    for at in ("", "mtp.0."):
        twin.norms(at, norm=HIDDEN)
        mixing(f"{at}hc_head", streams, 1)
    twin.norms("mtp.0.", enorm=HIDDEN, hnorm=HIDDEN)
    for part in "eh":
        twin.linear(f"mtp.0.{part}_proj", HIDDEN, HIDDEN)
    for number, ratio in enumerate(sizes.compress_ratios):
        at = f"layers.{number}." if number < LAYERS else "mtp.0."
        own, grouped = f"{at}attn.", sizes.o_groups * sizes.o_lora_rank
        twin.norms(at, attn_norm=HIDDEN, ffn_norm=HIDDEN)
        for part in ("attn", "ffn"):
            mixing(f"{at}hc_{part}", (2 + streams) * streams, 3)
        twin.put(f"{own}attn_sink", twin.drawn(HEADS), torch.float32)
        twin.linear(f"{own}wq_a", sizes.q_lora_rank, HIDDEN)
        twin.linear(f"{own}wq_b", HEADS * sizes.head_dim, sizes.q_lora_rank)
        twin.linear(f"{own}wkv", sizes.head_dim, HIDDEN)
        twin.linear(f"{own}wo_a", grouped, HEADS * sizes.head_dim // sizes.o_groups)
        twin.linear(f"{own}wo_b", HIDDEN, grouped, writes=1.0)
        twin.norms(own, q_norm=sizes.q_lora_rank, kv_norm=sizes.head_dim)
        if ratio:
            compressor(f"{own}compressor.", ratio, sizes.head_dim)
        if ratio == 4:
            indexer(twin, f"{own}indexer.")
            compressor(f"{own}indexer.compressor.", ratio, sizes.index_head_dim)
        if hashed := number < sizes.num_hash_layers:
            twin.put(f"{at}ffn.gate.tid2eid", twin.orders()[:, :CHOSEN], torch.int64)
        twin.experts(f"{at}ffn", parts, bias=None if hashed else "gate.bias")
        twin.mlp(f"{at}ffn.shared_experts", parts)


def gpt_oss(twin):
    for _, at in twin.layers():
        twin.attention(f"{at}self_attn.")
        twin.router(f"{at}mlp.router")
        twin.put(f"{at}self_attn.sinks", twin.drawn(HEADS))
        for name in (*(f"{at}self_attn.{part}_proj" for part in "qkvo"), f"{at}mlp.router"):
            twin.put(f"{name}.bias", torch.zeros(len(twin.tensors[f"{name}.weight"])))
        for part, height, width, writes in (("gate_up", 2 * INNER, HIDDEN, 0.0), ("down", HIDDEN, INNER, 2.0)):
            encoded = [quantize.quantize_mxfp4(twin.matrix(height, width, writes)) for _ in range(EXPERTS)]
            packed, scales = map(torch.stack, zip(*encoded, strict=True))
            name = f"{at}mlp.experts.{part}_proj"
            twin.put(f"{name}_blocks", packed.view(EXPERTS, height, -1, 16), torch.uint8)
            twin.put(f"{name}_scales", scales.clamp(min=115), torch.uint8)
            twin.put(f"{name}_bias", twin.matrix(height, EXPERTS, writes).T)


def eagle3(twin):
    twin.linear("fc", HIDDEN, 3 * HIDDEN)
    twin.linear("lm_head", VOCABULARY, HIDDEN)
    twin.tensors["lm_head.weight"][RUBBISH] = 0
    twin.norms("", norm=HIDDEN)
    twin.norms("midlayer.", hidden_norm=HIDDEN, input_layernorm=HIDDEN, post_attention_layernorm=HIDDEN)
    twin.attention("midlayer.self_attn.", width=2 * HIDDEN)
    twin.mlp("midlayer.mlp")


WRITERS = {
    **dict.fromkeys(("deepseek_v3", "deepseek_v32", "kimi_k2", "glm_moe_dsa"), deepseek),
    "kimi_k25": lambda twin: deepseek(twin, "language_model."),
    "deepseek_v4": deepseek_v4,
    "qwen3_moe": qwen3,
    "qwen3_5_moe": qwen3_5,
    "minimax_m2": minimax,
    "gpt_oss": gpt_oss,
    "llama": eagle3,
}


def write(name: str, directory: Path, quantized: bool = True, mistakes=()) -> Path:
    """The twin of the model with this name on the hub. It has no weights for pictures.

    `mistakes`: linear layers that get other weights.
    """
    config = config_of(name, quantized)
    twin = Twin(config)
    WRITERS[config["model_type"]](twin)
    for layer in mistakes:
        twin.tensors[f"model.{layer}.weight"] = twin.tensors[f"model.{layer}.weight"].roll(1, 1)
    if "modules_to_not_convert" in twin.format:
        twin.format["modules_to_not_convert"] += twin.plain
    {**MODELS, **DRAFTING}[name].write(directory)
    (directory / "config.json").write_text(json.dumps(config))
    save_file(twin.tensors, directory / "model.safetensors", {"format": "pt"})
    return with_tokenizer(directory)


def write_for(command: str, folder: Path) -> Path:
    """All that a command names, under their names on the hub."""
    for name in (command.split(maxsplit=1)[0], *(name for name in DRAFTING if name in command)):
        write(name, folder / name)
    return folder


if __name__ == "__main__":
    write(sys.argv[1], Path(sys.argv[2]), quantized=False, mistakes=sys.argv[3:])
