"""Loads the settings from flags, environment variables (`ELASTIC_*`) and one file, in that order of precedence."""

import contextlib
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import partition_flags, peek_flag, peek_setting_flags, peek_tp_size
from elastic_daemon.settings.environment import CLIENT_TLS_ENV_VARS, env_conflict_hint, settings_from_vllm_env
from elastic_daemon.settings.key_file import read_gateway_key, read_key_file
from elastic_daemon.settings.resolve import (
    VLLM_TABLE,
    Layer,
    SourcedValue,
    extract_vllm_table,
    from_environment,
    from_flags,
    merge_layers,
    reject_joined_flags,
    strip_quotes,
    table_to_flags,
    to_env_var,
    to_flag,
)
from elastic_daemon.settings.schema import (
    FLAG_SETTINGS,
    SECRET_SETTINGS,
    SECURITY_SETTINGS,
    Device,
    SettingConflictError,
    Settings,
)
from elastic_daemon.settings.tls import TlsError
from elastic_daemon.settings.vllm_flags import SETTING_FLAGS, extract_security_flags
from watchdog.system.text_files import expand_user_path, read_text

GPU_DEVICE_FILE: Final = re.compile(r"nvidia\d+")
GPU_ID_PATTERN: Final = re.compile(r"GPU-|MIG-|\d+$")

CONFIG_ENV_VAR = "ELASTIC_CONFIG"


NON_SETTING_ENV_VARS = frozenset({
    CONFIG_ENV_VAR, *CLIENT_TLS_ENV_VARS.values(), "ELASTIC_NVML_SIMULATOR", "ELASTIC_FAULT_TRANSFER",
    "ELASTIC_FAULT_LINKS", "ELASTIC_FAULT_HANG", "ELASTIC_FAULT_CORRUPT",
})  # fmt: skip
"""The project's `ELASTIC_*` variables that are not settings of `serve`."""

SETTING_NAMES = Settings.model_fields.keys() - {VLLM_TABLE}

PATH_SETTINGS = {
    "model",
    *(name for name, info in Settings.model_fields.items() if info.annotation in (Path, Path | None)),
}


@dataclass(frozen=True)
class LoadedSettings:
    """The settings, and in `explicit` the source of each one that was given.

    `exposed_key_warnings` describes keys that other users can read. `quoted_keys` has the sources of keys that are
    enclosed in quotes, which count as part of the key. `ambiguities` describes values that may be misread.
    """

    settings: Settings
    explicit: dict[str, SourcedValue] = field(repr=False)
    file: Path | None = None
    exposed_key_warnings: tuple[str, ...] = ()
    quoted_keys: tuple[str, ...] = ()
    ambiguities: tuple[str, ...] = ()


@dataclass(frozen=True)
class SettingsSources:
    """The command line and environment of the start. Every load, and so every reload, reads the file again.

    `consumed_flags` are the vLLM flags that have already been translated into `flags`.
    """

    flags: Mapping[str, Any] = field(repr=False)
    environ: Mapping[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)
    consumed_flags: frozenset[str] = frozenset()

    @property
    def file(self) -> Path | None:
        name = self.flags.get("config") or strip_quotes(self.environ.get(CONFIG_ENV_VAR, ""))
        return expand_user_path(str(name)) if name else None

    @property
    def names_model(self) -> bool:
        return "model" in _resolve_layers(self._layers())

    def load_partial(self, *names: str) -> LoadedSettings:
        """Validate only `names`, for use while other settings are still being derived. Raises ConfigError."""
        given = _resolve_layers(self._layers())
        _reject_empty_values(given)
        return LoadedSettings(
            _validate_settings({name: given[name].value for name in names if name in given}, given), given
        )

    def find_vllm_flags(self, names: Collection[str]) -> tuple[str, ...]:
        """Return all uses of the vLLM flags in `names`, with the highest precedence last. Raises ConfigError."""
        return partition_flags(_all_vllm_flags(self._layers()), names)[0]

    def load(self) -> LoadedSettings:
        """Load and validate all settings. A ConfigError names the flag, the variable, or the file and line."""
        given = _resolve_layers(self._layers())
        for name, (variable, value) in settings_from_vllm_env(self.environ).items():
            if name not in given and f"{name}_file" not in given:
                # As in vLLM, a key is not split at commas, and a switch is off if it is empty.
                parsed = {"api_key": (value,) if value else "", "runtime_lora": value.strip() or "0"}.get(name, value)
                given[name] = SourcedValue(parsed, variable, variable)
        _reject_empty_values(given)
        given = {name: _expand_home(entry) if name in PATH_SETTINGS else entry for name, entry in given.items()}
        values: dict[str, Any] = {name: entry.value for name, entry in given.items() if name in SETTING_NAMES}
        if table := extract_vllm_table(given):
            values[VLLM_TABLE] = table
        secret_flags = self.flags.keys() & SECRET_SETTINGS
        warnings = [f"{given[name].label}: other users can see the key in `ps`" for name in secret_flags]
        origins = (given[name].origin for name in given.keys() & SECRET_SETTINGS)
        config_with_keys = [self.file] if self.file and any(str(self.file) in one for one in origins) else []
        ambiguities = [f"{entry.label}: {warning}" for entry in given.values() for warning in entry.warnings]
        for file in config_with_keys + _read_key_files(values, given, ambiguities):
            if hint := _permission_hint(file):
                warnings.append(f"{file}: other users can read the keys in this file; use {hint}")
        settings = _validate_settings(values, given)
        if (ranks := self._gpu_limited_ranks(settings, given)) is not None:
            settings = _validate_settings({**values, "data_parallel_size": ranks}, given)
        try:
            if settings.tls is not None:
                settings.tls.check()
        except TlsError as error:
            raise ConfigError(f"{given[error.setting].label}: {error.detail}") from error
        admin_key = (settings.admin_key.get_secret_value(),) if settings.admin_key is not None else ()
        keys = {"api_key": settings.api_key, "admin_key": admin_key}
        quoted = tuple(given[name].label for name in keys if any(strip_quotes(key) != key for key in keys[name]))
        settings = settings.with_consumed_flags(self.consumed_flags)
        if (path := settings.gateway_key) is not None:
            settings = settings.with_gateway_secret(read_gateway_key(path, given["gateway_key"].label))
            if hint := _permission_hint(path):
                warnings.append(f"{path}: other users can read the key in this file; use {hint}")
        return LoadedSettings(settings, given, self.file, tuple(sorted(warnings)), quoted, tuple(ambiguities))

    def _layers(self) -> list[Layer]:
        flags = {name: value for name, value in self.flags.items() if name != "config"}
        layers: list[Layer] = [
            from_flags(flags, SETTING_NAMES),
            from_environment(self.environ, SETTING_NAMES, NON_SETTING_ENV_VARS, SECURITY_SETTINGS),
        ]
        if self.file is not None:
            layers.append(self._file_layer(self.file))
        for layer in layers:
            reject_joined_flags(layer)
        return [_add_setting_flags(layer) for layer in layers]

    def _gpu_limited_ranks(self, settings: Settings, given: Mapping[str, SourcedValue]) -> int | None:
        """Return the number of ranks that fit the GPUs, if the size is not given and the default does not fit."""
        if "data_parallel_size" in given or settings.device is not Device.CUDA or settings.hosts_listen is not None:
            return None
        ranks = max_local_ranks(settings.vllm_flags, settings.ranks_per_gpu, self.environ)
        return ranks if ranks is not None and ranks < settings.data_parallel_size else None

    def _file_layer(self, path: Path) -> dict[str, SourcedValue]:
        """Parse the file as TOML whatever its name, and fall back to YAML if it has that suffix."""
        from elastic_daemon.settings.toml_file import from_toml  # tomlkit is slow to import

        try:
            text = read_text(path)
        except OSError as error:
            source = "--config" if self.flags.get("config") else CONFIG_ENV_VAR
            raise ConfigError(f"{path}: {error.strerror} (set by {source})") from error
        except ValueError as error:
            raise ConfigError(f"{path}: {error}") from error
        try:
            return from_toml(text, str(path), SETTING_NAMES)
        except ConfigError:
            if path.suffix.lower() not in (".yaml", ".yml"):
                raise
        from elastic_daemon.settings.yaml_file import from_yaml  # PyYAML is slow to import

        return from_yaml(text, str(path), SETTING_NAMES)


def max_local_ranks(
    flags: Sequence[str], ranks_per_gpu: int, environ: Mapping[str, str], dev_dir: Path = Path("/dev")
) -> int | None:
    """Return how many ranks (at least 1) fit this node's GPUs with vLLM's `flags`, or None if no GPU is visible.

    This counts device files, because a driver call might never return. A container has only those of its own GPUs.
    """
    device_files = (path.name for path in dev_dir.iterdir()) if dev_dir.is_dir() else ()
    gpus = count_visible_gpus(device_files, environ.get("CUDA_VISIBLE_DEVICES"))
    return max(gpus * ranks_per_gpu // peek_tp_size(flags), 1) if gpus else None


def count_visible_gpus(device_files: Iterable[str], visible: str | None) -> int:
    """Count the GPUs. Like CUDA, read the CUDA_VISIBLE_DEVICES value `visible` up to its first malformed entry."""
    present = sum(GPU_DEVICE_FILE.fullmatch(name) is not None for name in device_files)
    if visible is None:
        return present
    gpu_ids = takewhile(GPU_ID_PATTERN.match, map(str.strip, visible.split(",")))
    return sum(not gpu_id.isdecimal() or int(gpu_id) < present for gpu_id in gpu_ids)


def _add_setting_flags(layer: Layer) -> Layer:
    """Return `layer` with the settings that its vLLM flags stand for. The setting itself takes precedence."""
    entries = dict(layer)
    for flag, value in peek_setting_flags(_all_vllm_flags([layer])).items():
        name, source = SETTING_FLAGS[flag], layer.get("engine_flags") or layer.get(f"{VLLM_TABLE}.{flag}")
        origin = source.origin if source else "flags of vLLM"
        entry = entries.setdefault(name, SourcedValue(value, origin, f"{origin}: {to_flag(flag)}"))
        if str(entry.value) != str(value):
            entries[name] = replace(entry, warnings=(*entry.warnings, f"it overrides {to_flag(flag)} {value}"))
    return entries


def _resolve_layers(layers: Sequence[Layer]) -> dict[str, SourcedValue]:
    """Merge the layers, and turn the key, TLS and model flags in `engine_flags` into settings. Raises ConfigError.

    vLLM runs no server here, so it would ignore them. They count in every layer: otherwise any vLLM flag on the command
    line, which replaces the file's `engine_flags`, would drop the file's key.
    """
    given = merge_layers(layers)
    for entry in (layer["engine_flags"] for layer in layers if "engine_flags" in layer):
        try:
            rest, security_flags = extract_security_flags(Settings(engine_flags=entry.value).engine_flags)
        except ValidationError:
            continue  # reported by the final validation, if this layer is the effective one
        if entry is given["engine_flags"]:
            given["engine_flags"] = replace(entry, value=rest)
        for name, values in security_flags.items():
            label = f"{entry.label}: {to_flag(name)}"
            if not values or (len(values) > 1 and name != "api_key"):
                raise ConfigError(f"{label}: expected one value")
            if name not in given and f"{name}_file" not in given:
                given[name] = SourcedValue(tuple(values) if name == "api_key" else values[0], entry.origin, label)
    # If `--model` did not become a setting, the bundled model or its name and flags would be used.
    vllm_flags, label = _all_vllm_flags(layers), "flags of vLLM: --model"
    model_flags, _ = partition_flags(vllm_flags, ("--model",))
    if model_flags and peek_flag(model_flags, "--model") is None:  # not forwarded, so vLLM cannot report it
        raise ConfigError(f"{label}: expected one value")
    if "model" not in given and (model := peek_flag(vllm_flags, "--model")) is not None:
        given["model"] = SourcedValue(model, "flags of vLLM", label)
    return given


def _all_vllm_flags(layers: Sequence[Layer]) -> list[str]:
    """Return vLLM's flags from all layers, even overridden ones, so that no unrelated flag drops the model or nodes."""
    flags = list(table_to_flags(extract_vllm_table(merge_layers(layers))))
    for entry in (layer["engine_flags"] for layer in reversed(layers) if "engine_flags" in layer):
        with contextlib.suppress(ValidationError):  # as in `_resolve_layers`
            flags += Settings(engine_flags=entry.value).engine_flags
    return flags


def _reject_empty_values(given: Mapping[str, SourcedValue]) -> None:
    """Reject empty strings, which would silently mean all interfaces, the working directory, or no authentication."""
    for name, entry in given.items():
        if entry.value == "" and name not in FLAG_SETTINGS and not name.startswith(VLLM_TABLE + "."):
            if name == "host":
                raise ConfigError(f"{entry.label}: the value is empty; for all interfaces use 0.0.0.0 or ::")
            risk = " and would leave the server unprotected" if name in SECURITY_SETTINGS else ""
            raise ConfigError(f"{entry.label}: the value is empty{risk}; set a value or remove the setting")


def _expand_home(entry: SourcedValue) -> SourcedValue:
    """Expand a leading `~`. Raises ConfigError for a leading variable, which only a shell would expand."""
    text = str(entry.value)
    if text.startswith("$"):
        raise ConfigError(f"{entry.label}: variables are not expanded; replace {text} with the full path")
    return replace(entry, value=str(expand_user_path(text))) if text.startswith("~") else entry


def _permission_hint(file: Path) -> str | None:
    """Return the fix if other users can read a key file, else None.

    Group access is fine if another user, such as root, owns the file: that is how the daemon reads it.
    """
    stat = file.stat()
    if stat.st_uid == os.geteuid():
        return "chmod 600" if stat.st_mode & 0o044 else None
    return "chmod 640, with a group that the daemon is in" if stat.st_mode & 0o004 else None


def _read_key_files(values: dict[str, Any], given: dict[str, SourcedValue], warnings: list[str]) -> list[Path]:
    """Add the contents of key files to `values` and `warnings`, and return the files. Raises ConfigError."""
    files = []
    for setting in SECRET_SETTINGS:
        if (entry := given.get(f"{setting}_file")) is None:
            continue
        files.append(path := Path(str(entry.value)))
        key_file = read_key_file(path, entry.label)
        warnings += (f"{path}:{line}: {warning}" for line, warning in key_file.warnings.items())
        keys = list(key_file.keys.values())
        if setting == "admin_key" and (len(keys) > 1 or setting in values):
            raise ConfigError(f"{entry.label}: {path}:{max(key_file.keys)}: only one admin key may be given")
        existing = values.get(setting, ())
        existing = [key for key in existing.split(",") if key] if isinstance(existing, str) else existing
        values[setting] = (*existing, *keys) if setting == "api_key" else keys[0]
        if setting not in given or setting == "admin_key":
            given[setting] = SourcedValue(None, str(path), str(path))
    return files


def _validate_settings(values: dict[str, Any], given: Mapping[str, SourcedValue]) -> Settings:
    try:
        return Settings(**values)
    except ValidationError as error:
        first = error.errors()[0]
        if isinstance(conflict := first.get("ctx", {}).get("error"), SettingConflictError):
            raise ConfigError(f"{given[conflict.setting].label}: {conflict}") from None  # the cause shows all values
        name = str(first["loc"][0]) if first["loc"] else ""
        label = given[name].label if name in given else to_flag(name)
        reason = first["msg"].removeprefix("Value error, ")
        if name in SECRET_SETTINGS or name in FLAG_SETTINGS:
            raise ConfigError(f"{label}: {reason}") from None  # the cause would show the value
        hint = env_conflict_hint(label, str(first["input"])) if label == to_env_var(name) else ""
        raise ConfigError(f"{label}: {reason} (got {first['input']!r}){hint}") from error


def load_settings(flags: Mapping[str, Any]) -> Settings:
    """Load the settings from the explicitly set `flags`, the environment and the file. Raises ConfigError."""
    return SettingsSources(flags).load().settings
