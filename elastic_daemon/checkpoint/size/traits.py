"""Reads what decides, besides its sizes, whether and with which flags vLLM serves a model."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from elastic_daemon.checkpoint.size.estimate import read_json_object

PROCESSOR_FILES: Final = ("tokenizer_config.json", "preprocessor_config.json")

BUILT_IN_MODEL_TYPES: Final = frozenset({
    "afmoe", "deepseek_v2", "deepseek_v3", "deepseek_v32", "deepseek_v4", "minimax_m2", "minimax_m3_vl", "nemotron_h",
    "phimoe", "step3p5",
})  # fmt: skip
"""Their checkpoints come with a configuration class, but vLLM or transformers has its own."""

CUSTOM_TOKENIZER_PREFIX: Final = "kimi_"
"""vLLM has these models, but only their checkpoints have the code of the tokenizer and the image processor."""

VLLM_METHODS: Final = {"awq": "auto_awq", "gptq": "auto_gptq", "compressed_tensors": "compressed-tensors"}
MODELOPT_METHODS: Final = {"FP4": "modelopt_fp4", "MXFP8": "modelopt_mxfp8", "MIXED": "modelopt_mixed"}
"""By a part of `quant_algo`."""

WHOLE_MEDIA_TOKENS: Final = 4096
"""A step that holds Gemma 4's largest item, which is a video of about 2,500 tokens."""

STRETCHED_ROPE_TYPES: Final = ("linear", "dynamic")
"""With these, vLLM multiplies `max_position_embeddings` by the factor. With YaRN it is already the product."""


@dataclass(frozen=True)
class ModelTraits:
    """`quantization` is the method as vLLM names it. Empty or None means none, or unknown."""

    architecture: str = ""
    quantization: str = ""
    has_custom_code: bool = False
    max_model_len: int | None = None


def read_traits(directory: Path, config: Mapping[str, Any]) -> ModelTraits:
    """`config` is the normalized one, in which the text model's names hide the whole model's. Raises ConfigError."""
    whole = read_json_object(directory / "config.json") or {}
    architecture = next(iter(whole.get("architectures") or ()), "")
    return ModelTraits(architecture, _quantization(config), _has_custom_code(directory, whole), _max_model_len(config))


def attends_to_whole_media(config: Mapping[str, Any]) -> bool:
    """Return whether vLLM starts only if an image or a video fits in one step, as for Gemma 4."""
    return config.get("use_bidirectional_attention") == "vision" and bool(config.get("vision_config"))


def _quantization(config: Mapping[str, Any]) -> str:
    if not (settings := config.get("quantization_config")):
        return ""
    method = str(settings.get("quant_method") or "modelopt").lower()
    if method != "modelopt":
        return VLLM_METHODS.get(method, method)
    algorithm = str(settings.get("quant_algo") or (settings.get("quantization") or {}).get("quant_algo"))
    return next((name for part, name in MODELOPT_METHODS.items() if part in algorithm.upper()), method)


def _has_custom_code(directory: Path, whole: Mapping[str, Any]) -> bool:
    model_type = str(whole.get("model_type"))
    return (
        model_type.startswith(CUSTOM_TOKENIZER_PREFIX)
        or ("AutoConfig" in (whole.get("auto_map") or ()) and model_type not in BUILT_IN_MODEL_TYPES)
        or any((read_json_object(directory / name) or {}).get("auto_map") for name in PROCESSOR_FILES)
    )


def _max_model_len(config: Mapping[str, Any]) -> int | None:
    if not (length := config.get("model_max_length") or config.get("max_position_embeddings")):
        return None
    rope = config.get("rope_parameters") or config.get("rope_scaling")
    if isinstance(rope, dict) and (rope.get("rope_type") or rope.get("type")) in STRETCHED_ROPE_TYPES:
        length *= rope.get("factor") or 1
    return int(length)
