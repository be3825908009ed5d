"""Derives the stored bytes per weight of a linear module from a checkpoint's quantization settings."""

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

DTYPE_BYTES: Final = {"float32": 4.0, "bfloat16": 2.0, "float16": 2.0}

DEFAULT_DTYPE: Final = "bfloat16"
"""vLLM's dtype for a configuration without one."""

SCHEME_BYTES: Final = {"fp8": 1.0, "mxfp4": 4.25 / 8, "mxfp8": 8.25 / 8, "nvfp4": 4.5 / 8}
"""By `quant_method`, or by a word of ModelOpt's `quant_algo`. FP8 block scales (under 0.1 %) are omitted."""

EXCLUSION_KEYS: Final = ("modules_to_not_convert", "ignore", "exclude_modules", "ignored_layers")
PER_MODULE_KEYS: Final = ("dynamic", "modules_in_block_to_quantize")
"""GPTQ's ways to treat modules differently, which are not evaluated."""

MODULE_PREFIXES: Final = ("model.", "model.language_model.", "language_model.model.", "backbone.", "")
ANY_PREFIX: Final = re.compile(r"^((model|language_model|backbone|thinker)\.)+")


class UnknownWeightFormat(Exception):
    """The dtype or quantization, which the message names, is not known."""


class ModulePatterns:
    """Matches modules, named as in `layers.3.mlp.gate`, by name, glob, `re:` pattern or parent."""

    def __init__(self, patterns: Iterable[object]) -> None:
        names = list(map(str, patterns))
        globs = (re.escape(ANY_PREFIX.sub("", name)).replace(r"\*", ".*") for name in names)
        self._glob = re.compile(rf"(.*\.)?({'|'.join(globs)})(\..*)?")
        try:
            self._regexes = [re.compile(name[3:]) for name in names if name.startswith("re:")]
        except re.error as error:
            raise UnknownWeightFormat(f"invalid pattern {error.pattern!r} in the quantization settings") from error

    def __contains__(self, module: str) -> bool:
        spellings = (regex.match(prefix + module) for regex in self._regexes for prefix in MODULE_PREFIXES)
        return bool(self._glob.fullmatch(module) or any(spellings))


class WeightFormats:
    """The formats of a model's modules, from its normalized configuration. Methods raise UnknownWeightFormat."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        self._config, self._settings = config, config.get("quantization_config") or {}
        settings = self._settings
        self._excluded = ModulePatterns(name for key in EXCLUSION_KEYS for name in settings.get(key) or ())
        listed = (settings.get("quantized_layers") or {}).items()
        self._listed = {ANY_PREFIX.sub("", name): entry.get("quant_algo") for name, entry in listed}
        groups = (settings.get("config_groups") or {}).values()
        targets = ((group.get("targets") or ["Linear"], group.get("weights") or {}) for group in groups)
        self._groups = [
            (ModulePatterns(["*"] if "Linear" in names else names), weights)
            for names, weights in sorted(targets, key=lambda group: "Linear" in group[0])
        ]

    @property
    def named_expert_blocks(self) -> set[str]:
        """The modules that the settings themselves show to contain the experts."""
        return set(re.findall(r"([a-z_]+)\\*\.experts", json.dumps(self._settings)))

    @property
    def dtype_bytes(self) -> float:
        dtype = str(self._config.get("dtype") or self._config.get("torch_dtype") or DEFAULT_DTYPE)
        if (size := DTYPE_BYTES.get(dtype.removeprefix("torch."))) is None:
            raise UnknownWeightFormat(f"unknown dtype {dtype} in config.json")
        return size

    def bytes_per_weight(self, module: str) -> float:
        settings, is_expert = self._settings, ".experts." in module
        method = settings.get("quant_method")
        parents = (module.rsplit(".", cut)[0] for cut in range(3))
        if algorithm := next(filter(None, map(self._listed.get, parents)), None):
            return _scheme_bytes(algorithm)
        # DeepSeek-V4's settings describe the other weights, and those that ModelOpt adds only the experts.
        if algorithm := settings.get("moe_quant_algo"):
            is_plain = not is_expert and method != "fp8"
        elif is_expert and (self._config.get("expert_dtype") or settings.get("expert_dtype")) == "fp4":
            return SCHEME_BYTES["mxfp4"]
        else:
            is_plain = not settings or bool(self._listed) or module in self._excluded
        if is_plain or module.endswith(("embed_tokens", "lm_head", ".gate")):
            return self.dtype_bytes
        if algorithm:
            return _scheme_bytes(algorithm if is_expert else method)
        if method == "compressed-tensors":
            weights = next((weights for targets, weights in self._groups if module in targets), None)
            return self.dtype_bytes if weights is None else _compressed_bytes(weights)
        if method in ("awq", "gptq") and isinstance(bits := settings.get("bits"), int):
            if any(map(settings.get, PER_MODULE_KEYS)):
                raise UnknownWeightFormat(f"{method} has settings for single modules")
            return _grouped_bytes(bits, settings.get("group_size"), 2 + bits / 8)  # a scale and a zero point
        return _scheme_bytes(settings.get("quant_algo") or method)


def _scheme_bytes(scheme: object) -> float:
    words = str(scheme).lower().split("_")  # such as W4A16_NVFP4 or FP8_PB_WO
    if (known := next((word for word in words if word in SCHEME_BYTES), None)) is None:
        raise UnknownWeightFormat(f"unknown quantization {scheme}")
    return SCHEME_BYTES[known]


def _compressed_bytes(weights: Mapping[str, Any]) -> float:
    if not isinstance(bits := weights.get("num_bits"), int):
        raise UnknownWeightFormat("a group of the compressed-tensors settings has no num_bits")
    scale = 1 if weights.get("type") == "float" else 2  # floats in groups are MX or NVFP4
    return _grouped_bytes(bits, weights.get("group_size"), scale + (0 if weights.get("symmetric", True) else bits / 8))


def _grouped_bytes(bits: int, group_size: object, group_bytes: float) -> float:
    return bits / 8 + (group_bytes / group_size if isinstance(group_size, int) and group_size > 0 else 0)
