"""What settings there are, and what they are at present, for documents and for `elastic-daemon config`. Pure."""

from __future__ import annotations

import json
import tomllib
import types
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Union, get_args, get_origin

from pydantic import SecretStr
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from elastic_daemon.settings.resolve import VLLM_TABLE, to_env_var, to_flag, to_flag_value
from elastic_daemon.settings.schema import FLAG_SETTINGS, SECRET_SETTINGS, Settings
from elastic_daemon.settings.sources import LoadedSettings

MASK = "********"

SECRET_ENGINE_FLAGS = frozenset({"hf_token", "api_key"})
"""Flags of vLLM whose values are not shown."""

WATERMARK_CONFIG_FLAG = "watermark_config"
"""Another one, which may be given in parts, as `--watermark-config.key`. `--watermark` is no abbreviation of it."""

SETTINGS_WITHOUT_FLAG = frozenset({"model", "engine_flags", VLLM_TABLE})
"""MODEL has a place of its own on the command line, and vLLM's flags stand there by themselves."""


COMPUTED_DEFAULTS = {
    "device": "what the installed vLLM is built for",
    "runtime_dir": "$RUNTIME_DIRECTORY, else $XDG_RUNTIME_DIR/elastic-daemon, else one under the temporary one",
}
"""Defaults that depend on where the daemon runs."""


@dataclass(frozen=True)
class SettingInfo:
    """`flag` and `variable` are None where there is none. `default`: as text, None where there is no value."""

    name: str
    flag: str | None
    env_var: str | None
    type: str
    default: str | None
    reloadable: bool
    secret: bool
    help: str


def all_settings() -> tuple[SettingInfo, ...]:
    """In the order of the command line's help."""
    return tuple(_setting_info(name, field) for name, field in Settings.model_fields.items())


def reloadable_settings() -> frozenset[str]:
    """Names of the settings that a reload applies."""
    return frozenset(info.name for info in all_settings() if info.reloadable)


def _setting_info(name: str, field: FieldInfo) -> SettingInfo:
    extra = field.json_schema_extra if isinstance(field.json_schema_extra, dict) else {}
    default = field.default
    unset = default is None or default is PydanticUndefined or default == ()
    shown = COMPUTED_DEFAULTS.get(name) or (None if unset else _format_default(default))
    return SettingInfo(
        name=name,
        flag=None if name in SETTINGS_WITHOUT_FLAG else to_flag(name),
        env_var=None if name == VLLM_TABLE else to_env_var(name),
        type=_format_type(field),
        default=shown,
        reloadable=bool(extra.get("reloadable")),
        secret=name in SECRET_SETTINGS,
        help=field.description or "",
    )


def _format_type(field: FieldInfo) -> str:
    kinds = [kind for kind in _union_members(field.annotation) if kind is not types.NoneType]
    return " or ".join(map(_type_name, kinds)) + _format_bounds(field)


def _union_members(annotation: Any) -> tuple[Any, ...]:
    return get_args(annotation) if get_origin(annotation) in (Union, types.UnionType) else (annotation,)


def _type_name(kind: Any) -> str:
    if isinstance(kind, type) and issubclass(kind, Enum):
        return " | ".join(str(member.value) for member in kind)
    if get_origin(kind) is tuple:
        return "list of texts" if str in get_args(kind) else "list of whole numbers"
    if get_origin(kind) is dict:
        return "table"
    names = {int: "whole number", float: "number", bool: "true | false", str: "text", Path: "path", SecretStr: "text"}
    return names[kind]


def _format_bounds(field: FieldInfo) -> str:
    signs = {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}
    found = [f"{sign} {bound:g}" for rule in field.metadata for name, sign in signs.items()
             if (bound := getattr(rule, name, None)) is not None]  # fmt: skip
    return f" ({', '.join(found)})" if found else ""


def _format_default(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return f"{value:g}" if isinstance(value, float) else str(value.value if isinstance(value, Enum) else value)


@dataclass(frozen=True)
class ConfigEntry:
    """A value as it may be shown, and where it was given."""

    name: str
    value: Any
    origin: str


def config_entries(loaded: LoadedSettings) -> tuple[ConfigEntry, ...]:
    """All settings in their order, with vLLM's of the file as `vllm.NAME`. Secrets are masked."""
    rows = []
    for name in Settings.model_fields:
        value = getattr(loaded.settings, name)
        if name == VLLM_TABLE:
            rows += [_vllm_entry(loaded, key, value[key]) for key in value]
        else:
            origin = loaded.explicit[name].origin if name in loaded.explicit else "default"
            rows.append(ConfigEntry(name, _masked_value(name, value), origin))
    return tuple(rows)


def _vllm_entry(loaded: LoadedSettings, key: str, value: Any) -> ConfigEntry:
    name = f"{VLLM_TABLE}.{key}"
    return ConfigEntry(name, MASK if _is_secret(key) else value, loaded.explicit[name].origin)


def _masked_value(name: str, value: Any) -> Any:
    if name in SECRET_SETTINGS:
        return ([MASK] * len(value) if isinstance(value, tuple) else MASK) if value else None
    if isinstance(value, tuple):
        return mask_flags(value) if name in FLAG_SETTINGS else list(value)
    return value.value if isinstance(value, Enum) else str(value) if isinstance(value, Path) else value


def _is_secret(flag: str) -> bool:
    """Whether vLLM may take it for a secret flag: its parser takes abbreviations.

    Ambiguous ones count too: the parser refuses them, so that nothing is lost by masking what they were given.
    """
    name = flag.replace("-", "_").partition(".")[0]
    if name.startswith("watermark_"):
        return WATERMARK_CONFIG_FLAG.startswith(name)
    return bool(name) and any(secret.startswith(name) for secret in SECRET_ENGINE_FLAGS)


def mask_flags(flags: Sequence[str]) -> list[str]:
    """A command line without the values of secret flags."""
    masked, hide, keys = [], False, False
    for flag in flags:
        name, equals, _ = flag.partition("=")
        secret = name.startswith("--") and _is_secret(name.removeprefix("--"))
        if flag.startswith("-"):  # of API keys there may be several, up to the next flag
            keys = secret and name.startswith("--a")
        elif keys:
            hide = True
        masked.append(MASK if hide else name + equals + MASK if secret and equals else flag)
        hide = secret and not equals
    return masked


def to_toml(rows: Sequence[ConfigEntry]) -> str:
    """A file that says the same, but for what is masked; each line says where its value was given."""
    plain = [row for row in rows if not row.name.startswith(VLLM_TABLE + ".")]
    engine = [_vllm_table_entry(row) for row in rows if row not in plain]
    lines = list(_toml_lines(plain))
    if engine:
        lines += ["", f"[{VLLM_TABLE}]", *_toml_lines(engine)]
    return "\n".join(lines) + "\n"


def _vllm_table_entry(row: ConfigEntry) -> ConfigEntry:
    name = row.name.partition(".")[2]
    return ConfigEntry(json.dumps(name) if "." in name else name, _to_toml_compatible(row.value), row.origin)


def _to_toml_compatible(value: Any) -> Any:
    """What only YAML can hold, such as a table with `null` in it, as the text that vLLM is given."""
    if isinstance(value, list):
        return [_to_toml_compatible(one) for one in value]
    try:
        tomllib.loads(f"value = {toml_value(value)}")
    except tomllib.TOMLDecodeError:
        return to_flag_value(value)
    return value


def _toml_lines(rows: Sequence[ConfigEntry]) -> Iterator[str]:
    for row in rows:
        text = f"# {row.name} =" if row.value is None else f"{row.name} = {toml_value(row.value)}"
        yield f"{text:<40}  # {row.origin}".replace("\n", " ")


def toml_value(value: Any) -> str:
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{json.dumps(key)} = {toml_value(it)}" for key, it in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(toml_value, value)) + "]"
    return str(value)


def to_json(rows: Sequence[ConfigEntry]) -> str:
    return json.dumps({row.name: {"value": row.value, "from": row.origin} for row in rows}, indent=2, default=str)
