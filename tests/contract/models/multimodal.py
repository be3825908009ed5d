"""Tiny random checkpoints of multimodal MoE models, with their processors. Needs torchvision.

`python -m tests.contract.models.multimodal FAMILY DIRECTORY` writes one and prints stock vLLM's output for it.
"""

import json
import os
import sys
from pathlib import Path

import transformers
from safetensors.torch import load_file, save_file
from vllm import LLM, SamplingParams

from bench.gpu.formats.generate import patch_stock_for_cpu
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.models import families, multimodal_prompts
from tests.contract.models.families import FAMILIES, SIZES

TEMPLATE = (
    "{%- for message in messages -%}{%- if message.content is string -%}{{ message.content }}{%- else -%}"
    "{%- for part in message.content -%}{%- if part.type == 'text' -%}{{ part.text }}"
    "{%- elif part.type == 'video' -%}VIDEO{%- elif part.type == 'audio' -%}AUDIO{%- else -%}IMAGE{%- endif -%}"
    "{%- endfor -%}{%- endif -%}{%- endfor -%}"
)
AREA = {"shortest_edge": 64 * 64, "longest_edge": 256 * 256}
"""The minimum and maximum pixels of an image."""
FRAMES = {"shortest_edge": 64 * 64, "longest_edge": 4 * 256 * 256}
"""The same for all frames of a video together."""


def _tokenizer(*tokens, **named):
    tokenizer = transformers.AutoTokenizer.from_pretrained(BUNDLED_MODEL, extra_special_tokens=named)
    tokenizer.add_tokens(list(tokens), special_tokens=True)
    return tokenizer


def _text(family, **own):
    return {"vocab_size": 128, "eos_token_id": 1, "pad_token_id": 0, **SIZES, **FAMILIES[family].own, **own}


def _rope(*sections, **own):
    """Return M-RoPE parameters: sections for the frame, the row and the column."""
    return {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": list(sections), **own}}


def _qwen(config, text, **vision):
    names = {"image": "image_pad", "video": "video_pad", "vision_start": "vision_start", "vision_end": "vision_end"}
    tokenizer = _tokenizer(*(f"<|{token}|>" for token in names.values()))
    ids = {f"{name}_token_id": tokenizer.convert_tokens_to_ids(f"<|{token}|>") for name, token in names.items()}
    vision |= {"depth": 3, "hidden_size": 64, "intermediate_size": 64, "num_heads": 2, "out_hidden_size": 128}
    processor = transformers.Qwen3VLProcessor(
        transformers.Qwen2VLImageProcessor(size=AREA, patch_size=16),
        tokenizer,
        transformers.Qwen3VLVideoProcessor(size=FRAMES),
        _template("<|vision_start|><|image_pad|><|vision_end|>", "<|vision_start|><|video_pad|><|vision_end|>"),
    )
    return config(text_config=text, vision_config=vision | {"num_position_embeddings": 64}, **ids), processor


def _template(image, video="", audio_tokens=""):
    return TEMPLATE.replace("IMAGE", image).replace("VIDEO", video).replace("AUDIO", audio_tokens)


def qwen3_vl():
    """Uses DeepStack: image features also enter the first layers."""
    text = _text("qwen3_moe", **_rope(6, 5, 5, mrope_interleaved=True))
    return _qwen(transformers.Qwen3VLMoeConfig, text, deepstack_visual_indexes=[0, 1])


def qwen3_5():
    """Has recurrent layers."""
    text = _text("qwen3_next", **_rope(3, 3, 2, mrope_interleaved=True, partial_rotary_factor=0.25))
    return _qwen(transformers.Qwen3_5MoeConfig, text)


def qwen3_omni():
    """Also accepts audio. The language model is its thinker."""
    names = {"image": "image_pad", "video": "video_pad", "vision_bos": "vision_start", "vision_eos": "vision_end"}
    names |= {"audio": "audio_pad", "audio_bos": "audio_start", "audio_eos": "audio_end"}
    tokenizer = _tokenizer(**{f"{name}_token": f"<|{token}|>" for name, token in names.items()})
    ids = {
        f"{token.removesuffix('_pad')}_token_id": tokenizer.convert_tokens_to_ids(f"<|{token}|>")
        for token in names.values()
    }
    vision = {"depth": 3, "hidden_size": 64, "intermediate_size": 64, "num_heads": 2, "out_hidden_size": 128}
    vision |= {"num_position_embeddings": 64, "image_size": 128, "deepstack_visual_indexes": [0, 1]}
    vision |= {"apply_vit_abs_pos_embed": True}
    audio = {"d_model": 64, "encoder_layers": 2, "encoder_attention_heads": 2, "encoder_ffn_dim": 64}
    audio |= {"downsample_hidden_size": 32, "output_dim": 128}
    text = _text("qwen3_moe", **_rope(6, 5, 5, mrope_interleaved=True), tie_word_embeddings=False)
    thinker = {"text_config": text, "vision_config": vision, "audio_config": audio, "position_id_per_seconds": 13}
    image, video = (f"<|vision_start|><|{kind}_pad|><|vision_end|>" for kind in ("image", "video"))
    processor = transformers.Qwen3OmniMoeProcessor(
        transformers.Qwen2VLImageProcessor(size=AREA, patch_size=16),
        transformers.Qwen2VLVideoProcessor(size=AREA, patch_size=16),
        transformers.WhisperFeatureExtractor(feature_size=128),
        tokenizer,
        _template(image, video, "<|audio_start|><|audio_pad|><|audio_end|>"),
    )
    return transformers.Qwen3OmniMoeConfig(thinker_config=thinker | ids, enable_audio_output=False), processor


def glm4v():
    names = {"image": "image", "video": "video", "image_start": "begin_of_image", "image_end": "end_of_image"}
    names |= {"video_start": "begin_of_video", "video_end": "end_of_video"}
    tokenizer = _tokenizer(*(f"<|{token}|>" for token in names.values()))
    ids = {f"{name}_token_id": tokenizer.convert_tokens_to_ids(f"<|{token}|>") for name, token in names.items()}
    vision = {"depth": 2, "hidden_size": 64, "intermediate_size": 64, "num_heads": 2, "out_hidden_size": 128}
    text = _text("glm4_moe", **_rope(2, 3, 3, partial_rotary_factor=0.5), partial_rotary_factor=0.5, use_qk_norm=False)
    processor = transformers.Glm4vProcessor(
        transformers.Glm4vImageProcessor(size=AREA),
        tokenizer,
        transformers.Glm4vVideoProcessor(size=FRAMES),
        _template("<|begin_of_image|><|image|><|end_of_image|>", "<|begin_of_video|><|video|><|end_of_video|>"),
    )
    return transformers.Glm4vMoeConfig(text_config=text, vision_config=vision, **ids), processor


def llama4():
    """Splits an image into tiles with separator tokens."""
    marks = ("image", "image_start", "image_end", "patch", "tile_x_separator", "tile_y_separator")
    tokenizer = _tokenizer(*(f"<|{mark}|>" for mark in marks))
    start, end, patch = tokenizer.convert_tokens_to_ids(["<|image_start|>", "<|image_end|>", "<|patch|>"])
    vision = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 256}
    vision |= {"image_size": 112, "vision_output_dim": 128, "projector_input_dim": 128, "projector_output_dim": 128}
    ids = {"boi_token_index": start, "eoi_token_index": end, "image_token_index": patch}
    config = transformers.Llama4Config(text_config=_text("llama4"), vision_config=vision, **ids)
    image_processor = transformers.Llama4ImageProcessor(size={"height": 112, "width": 112}, max_patches=4)
    return config, transformers.Llama4Processor(image_processor, tokenizer, chat_template=_template("<|image|>"))


def gemma4():
    """Uses bidirectional attention within an image."""
    names = {"image": "<|image|>", "boi": "<|image>", "eoi": "<image|>", "video": "<|video|>"}
    names |= {"audio": "<|audio|>", "boa": "<|audio>", "eoa": "<audio|>"}
    tokenizer = _tokenizer(**{f"{name}_token": token for name, token in names.items()})
    ids = {f"{name}_token_id": tokenizer.convert_tokens_to_ids(token) for name, token in names.items()}
    ids["eoa_token_index"] = ids.pop("eoa_token_id")
    vision = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "head_dim": 32}
    vision |= {"num_attention_heads": 2, "num_key_value_heads": 2, "position_embedding_size": 256}
    text = _text("gemma4", use_bidirectional_attention="vision", sliding_window=128)
    processor = transformers.Gemma4Processor(
        transformers.Gemma4AudioFeatureExtractor(),
        transformers.Gemma4ImageProcessor(max_soft_tokens=70),
        tokenizer,
        transformers.Gemma4VideoProcessor(),
        _template("<|image|>", "<|video|>"),
        image_seq_length=70,
    )
    config = transformers.Gemma4Config(text_config=text, vision_config=vision | {"default_output_length": 70}, **ids)
    return config, processor


MAKERS = {reader.__name__: reader for reader in (qwen3_vl, qwen3_5, qwen3_omni, glm4v, llama4, gemma4)}


def write(family: str, directory: Path) -> Path:
    config, processor = MAKERS[family]()
    reader = multimodal_prompts.READERS[family]
    build = getattr(transformers, reader.architecture)._from_config
    families.save(lambda: build(config), directory, exact=reader.dtype == "bfloat16")
    processor.save_pretrained(directory)
    if family == "qwen3_vl":
        _transpose_experts(directory / "model.safetensors")
    if family == "qwen3_omni":
        _add_talker(directory / "model.safetensors")
    return directory


def _add_talker(path: Path) -> None:
    """Add the talker, which vLLM skips. It has different experts under the same layer numbers."""
    tensors = load_file(path)
    tensors |= {name.replace("thinker.", "talker."): -tensor for name, tensor in tensors.items() if ".experts." in name}
    save_file(tensors, path, {"format": "pt"})


def _transpose_experts(path: Path) -> None:
    """Use the published layout. transformers reads both, but writes the other one."""
    tensors = load_file(path)
    tensors |= {name: tensor.mT.contiguous() for name, tensor in tensors.items() if ".experts." in name}
    save_file(tensors, path, {"format": "pt"})


def stock(family: str, model: Path) -> list[list[list[float]]]:
    """Return each chat's output tokens with their logprobs."""
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    patch_stock_for_cpu()
    reader = multimodal_prompts.READERS[family]
    llm = LLM(
        str(model),
        dtype=reader.dtype,
        max_model_len=multimodal_prompts.LENGTH,
        limit_mm_per_prompt=reader.limits,
        kv_cache_memory_bytes=64 << 20,
        enforce_eager=True,
        distributed_executor_backend="uni",
    )
    sampling = SamplingParams(**multimodal_prompts.SAMPLING, logprobs=0)
    answers = [answer.outputs[0] for answer in llm.chat(reader.questions(), sampling, use_tqdm=False)]
    return [
        [[token, logprobs_at[token].logprob] for token, logprobs_at in zip(a.token_ids, a.logprobs, strict=True)]
        for a in answers
    ]


if __name__ == "__main__":
    print(json.dumps(stock(sys.argv[1], write(sys.argv[1], Path(sys.argv[2])))))
