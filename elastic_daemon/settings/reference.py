"""Describes the settings and formats their current values, for `--help`, the manual and `elastic-daemon config`."""

import json
import tomllib
import types
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Union, get_args, get_origin

from pydantic import SecretStr
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from elastic_daemon.settings.model_location import mask_url_credentials
from elastic_daemon.settings.resolve import VLLM_TABLE, to_env_var, to_flag, to_flag_value
from elastic_daemon.settings.schema import FLAG_SETTINGS, SECRET_SETTINGS, Settings
from elastic_daemon.settings.sources import LoadedSettings
from watchdog.system.terminal import escape_controls

MASK = "********"

SECRET_ENGINE_FLAGS = frozenset({"hf_token", "api_key"})
"""vLLM flags whose values are masked."""

WATERMARK_CONFIG_FLAG = "watermark_config"
"""Also secret, and may be given in parts (`--watermark-config.key`). `--watermark` is not an abbreviation of it."""

SETTINGS_WITHOUT_FLAG = frozenset({"model", "engine_flags", VLLM_TABLE})
"""MODEL is positional, and vLLM's flags appear directly on the command line."""

COMPUTED_DEFAULTS = {
    "device": "that of the installed vLLM",
    "runtime_dir": "$RUNTIME_DIRECTORY, else $XDG_RUNTIME_DIR/elastic-daemon, else a temporary directory",
}
"""Descriptions of the defaults that depend on the machine."""


@dataclass(frozen=True)
class SettingInfo:
    """The documentation of one setting. `flag`, `env_var` and `default` are None if the setting has none."""

    name: str
    flag: str | None
    env_var: str | None
    type: str
    default: str | None
    reloadable: bool
    secret: bool
    help: str


def all_settings() -> tuple[SettingInfo, ...]:
    return tuple(_setting_info(name, field) for name, field in Settings.model_fields.items())


def reloadable_settings() -> frozenset[str]:
    """Return the names of the settings that a reload applies."""
    return frozenset(info.name for info in all_settings() if info.reloadable)


def _setting_info(name: str, field: FieldInfo) -> SettingInfo:
    default = field.default
    has_default = default not in (None, PydanticUndefined, ())
    return SettingInfo(
        name=name,
        flag=None if name in SETTINGS_WITHOUT_FLAG else to_flag(name),
        env_var=None if name == VLLM_TABLE else to_env_var(name),
        type=_format_type(field),
        default=COMPUTED_DEFAULTS.get(name) or (_format_default(default) if has_default else None),
        reloadable=field.json_schema_extra == {"reloadable": True},
        secret=name in SECRET_SETTINGS,
        help=field.description or "",
    )


def _format_type(field: FieldInfo) -> str:
    is_union = get_origin(field.annotation) in (Union, types.UnionType)
    kinds = get_args(field.annotation) if is_union else (field.annotation,)
    return " or ".join(_type_name(kind) for kind in kinds if kind is not types.NoneType) + _format_bounds(field)


def _type_name(kind: Any) -> str:
    if isinstance(kind, type) and issubclass(kind, Enum):
        return " | ".join(str(member.value) for member in kind)
    if get_origin(kind) is tuple:
        return "list of strings" if str in get_args(kind) else "list of integers"
    if get_origin(kind) is dict:
        return "table"
    return {int: "integer", float: "number", bool: "true | false", str: "string", Path: "path", SecretStr: "string"}[
        kind
    ]


def _format_bounds(field: FieldInfo) -> str:
    signs = {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}
    bounds = [f"{sign} {bound:g}" for rule in field.metadata for name, sign in signs.items()
              if (bound := getattr(rule, name, None)) is not None]  # fmt: skip
    return f" ({', '.join(bounds)})" if bounds else ""


def _format_default(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return f"{value:g}" if isinstance(value, float) else str(value)


@dataclass(frozen=True)
class ConfigEntry:
    """A setting's value, with secrets masked, and its source."""

    name: str
    value: Any
    origin: str


def config_entries(loaded: LoadedSettings) -> tuple[ConfigEntry, ...]:
    return tuple(
        ConfigEntry(name, value, loaded.explicit[name].origin if name in loaded.explicit else "default")
        for name, value in mask_settings(loaded.settings).items()
    )


def mask_settings(settings: Settings) -> dict[str, Any]:
    """Return all settings in order and without secrets, with the file's vLLM flags as `vllm.NAME`."""
    own = {name: _masked_value(name, value) for name, value in settings if name != VLLM_TABLE}
    vllm = {f"{VLLM_TABLE}.{flag}": MASK if _is_secret(flag) else value for flag, value in settings.vllm.items()}
    return {name: mask_url_credentials(one) if isinstance(one, str) else one for name, one in (own | vllm).items()}


def _masked_value(name: str, value: Any) -> Any:
    if name in SECRET_SETTINGS:
        return ([MASK] * len(value) if isinstance(value, tuple) else MASK) if value else None
    if isinstance(value, tuple):
        return mask_flags(value) if name in FLAG_SETTINGS else list(value)
    return str(value) if isinstance(value, Enum | Path) else value


def _is_secret(flag: str) -> bool:
    """Return whether `flag` is a secret flag or abbreviates one. An ambiguous prefix counts: vLLM rejects it anyway."""
    name = flag.replace("-", "_").partition(".")[0]
    if name.startswith("watermark_"):
        return WATERMARK_CONFIG_FLAG.startswith(name)
    return bool(name) and any(secret.startswith(name) for secret in SECRET_ENGINE_FLAGS)


def mask_flags(flags: Sequence[str]) -> list[str]:
    """Return a command line with the values of secret flags masked."""
    masked, is_secret_value, in_api_keys = [], False, False
    for flag in flags:
        name, equals, _ = flag.partition("=")
        secret = name.startswith("--") and _is_secret(name.removeprefix("--"))
        if flag.startswith("-"):  # --api-key takes all values up to the next flag
            in_api_keys = secret and name.startswith("--a")
        elif in_api_keys:
            is_secret_value = True
        masked.append(MASK if is_secret_value else name + equals + MASK if secret and equals else flag)
        is_secret_value = secret and not equals
    return list(map(mask_url_credentials, masked))


def to_toml(entries: Sequence[ConfigEntry]) -> str:
    """Return an equivalent config file (apart from masked values), with each value's source as a comment."""
    lines, vllm_lines = [], []
    for entry in entries:
        _, dot, flag = entry.name.partition(".")
        if dot:
            key = json.dumps(flag) if "." in flag else flag
            vllm_lines.append(_toml_line(key, _to_toml_compatible(entry.value), entry.origin))
        else:
            lines.append(_toml_line(entry.name, entry.value, entry.origin))
    if vllm_lines:
        lines += ["", f"[{VLLM_TABLE}]", *vllm_lines]
    return "\n".join(lines) + "\n"


def _to_toml_compatible(value: Any) -> Any:
    """Replace a value that only YAML can express, such as a table containing `null`, by the string passed to vLLM."""
    if isinstance(value, list):
        return [_to_toml_compatible(item) for item in value]
    try:
        tomllib.loads(f"value = {toml_value(value)}")
    except tomllib.TOMLDecodeError:
        return to_flag_value(value)
    return value


def _toml_line(key: str, value: Any, origin: str) -> str:
    text = f"# {key} =" if value is None else f"{key} = {toml_value(value)}"
    return escape_controls(f"{text:<40}  # {origin}")


def toml_value(value: Any) -> str:
    if isinstance(value, str):
        return escape_controls(json.dumps(value, ensure_ascii=False))
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{json.dumps(key)} = {toml_value(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(toml_value, value)) + "]"
    return str(value)


def to_json(entries: Sequence[ConfigEntry]) -> str:
    body = {entry.name: {"value": entry.value, "from": entry.origin} for entry in entries}
    return json.dumps(body, indent=2, default=str)
