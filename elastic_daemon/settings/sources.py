"""Where settings come from: flags over environment (`ELASTIC_*`) over one file.

How many ranks this host's GPUs have room for, without a call to their driver, which might never return.
"""

from __future__ import annotations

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
from elastic_daemon.settings.early_flags import partition_flags, peek_flag
from elastic_daemon.settings.environment import CLIENT_TLS_ENV_VARS, env_conflict_hint, settings_from_vllm_env
from elastic_daemon.settings.resolve import (
    VLLM_TABLE,
    Layer,
    SourcedValue,
    extract_vllm_table,
    from_environment,
    from_flags,
    from_toml,
    merge_layers,
    strip_quotes,
    table_to_flags,
    to_env_var,
    to_flag,
)
from elastic_daemon.settings.schema import FLAG_SETTINGS, SECRET_SETTINGS, SECURITY_SETTINGS, Device, Settings
from elastic_daemon.settings.tls import TlsError
from elastic_daemon.settings.vllm_flags import extract_security_flags

VISIBLE_DEVICES_ENV: Final = "CUDA_VISIBLE_DEVICES"
GPU_DEVICE_FILE: Final = re.compile(r"nvidia\d+")
"""Containers have the nodes of their own GPUs alone."""
GPU_ID_PATTERN: Final = re.compile(r"GPU-|MIG-|\d+$")


def max_local_ranks(
    flags: Sequence[str], ranks_per_gpu: int, environ: Mapping[str, str], dev_dir: Path = Path("/dev")
) -> int | None:
    """At least one. None: there is no telling. `flags`: vLLM's, which say over how many GPUs a rank is split."""
    names = (node.name for node in dev_dir.iterdir()) if dev_dir.is_dir() else ()
    gpus = count_visible_gpus(names, environ.get(VISIBLE_DEVICES_ENV))
    return max(gpus * ranks_per_gpu // _tensor_parallel_size(flags), 1) if gpus else None


def count_visible_gpus(device_files: Iterable[str], visible: str | None) -> int:
    """`nodes`: names of devices. `visible`: as CUDA reads it, up to the first entry that makes no sense."""
    found = sum(GPU_DEVICE_FILE.fullmatch(name) is not None for name in device_files)
    if visible is None:
        return found
    named = takewhile(GPU_ID_PATTERN.match, map(str.strip, visible.split(",")))
    return sum(not name.isdecimal() or int(name) < found for name in named)


def _tensor_parallel_size(flags: Sequence[str]) -> int:
    """1 for what is no number of GPUs: vLLM says so itself."""
    size = peek_flag(flags, "--tensor-parallel-size", "-tp") or "1"
    return max(int(size), 1) if size.isdecimal() else 1


CONFIG_ENV_VAR = "ELASTIC_CONFIG"

NON_SETTING_ENV_VARS = frozenset(
    {
        CONFIG_ENV_VAR,
        *CLIENT_TLS_ENV_VARS.values(),
        "ELASTIC_NVML_SIMULATOR",
        "ELASTIC_FAULT_TRANSFER",
        "ELASTIC_FAULT_LINKS",
        "ELASTIC_FAULT_HANG",
    }
)
"""Variables of ours that are no settings of `serve`."""

SETTING_NAMES = Settings.model_fields.keys() - {VLLM_TABLE}

PATH_SETTINGS = frozenset(
    name for name, it in Settings.model_fields.items() if it.annotation in (Path, Path | None)
) | {"model"}


@dataclass(frozen=True)
class LoadedSettings:
    """Settings, and where each that is no default was given.

    `doubts`: keys that others can read. `quoted`: where a key was given with quotes around it, which are part of it.
    """

    settings: Settings
    explicit: dict[str, SourcedValue] = field(repr=False)
    file: Path | None = None
    exposed_key_warnings: tuple[str, ...] = ()
    quoted_keys: tuple[str, ...] = ()


@dataclass(frozen=True)
class SettingsSources:
    """Flags as the command line had them, and the environment: what a start and each reload read anew from the file.

    `followed`: flags of vLLM that have been turned into `flags`.
    """

    flags: Mapping[str, Any] = field(repr=False)
    environ: Mapping[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)
    consumed_flags: frozenset[str] = frozenset()

    @property
    def file(self) -> Path | None:
        name = self.flags.get("config") or self.environ.get(CONFIG_ENV_VAR)
        return user_path(str(name)) if name else None

    def load_partial(self, *names: str) -> LoadedSettings:
        """With only these settings judged: others may need what is still to be concluded. Raises ConfigError."""
        given = _resolve_layers(self._layers())
        _reject_empty_values(given)
        return LoadedSettings(
            _validate_settings({name: given[name].value for name in names if name in given}, given), given
        )

    def find_vllm_flags(self, names: Collection[str]) -> tuple[str, ...]:
        """These flags of vLLM, wherever they were given. The last wins. Raises ConfigError."""
        return partition_flags(_all_vllm_flags(self._layers()), names)[0]

    def load(self) -> LoadedSettings:
        """Raises ConfigError: its message names the flag, the variable, or the file with the line."""
        given = _resolve_layers(self._layers())
        for name, (variable, value) in settings_from_vllm_env(self.environ).items():
            if name not in given and f"{name}_file" not in given:
                given[name] = SourcedValue((value,) if value else "", variable, variable)  # one key, commas and all
        _reject_empty_values(given)
        given = {name: _expand_home(it) if name in PATH_SETTINGS else it for name, it in given.items()}
        values: dict[str, Any] = {name: it.value for name, it in given.items() if name in SETTING_NAMES}
        if table := extract_vllm_table(given):
            values[VLLM_TABLE] = table
        in_ps = self.flags.keys() & SECRET_SETTINGS
        doubts = [f"{given[name].label}: others on this machine can read it in `ps`" for name in in_ps]
        for file in filter(
            None, (self.file if given.keys() & SECRET_SETTINGS else None, *_read_key_files(values, given))
        ):
            if remedy := _permission_hint(file):
                doubts.append(f"{file}: others on this machine can read the keys in it: {remedy}")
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
        return LoadedSettings(
            settings.with_consumed_flags(self.consumed_flags), given, self.file, tuple(sorted(doubts)), quoted
        )

    def _layers(self) -> list[Layer]:
        flags = {name: value for name, value in self.flags.items() if name != "config"}
        layers: list[Layer] = [
            from_flags(flags, SETTING_NAMES),
            from_environment(self.environ, SETTING_NAMES, NON_SETTING_ENV_VARS, SECURITY_SETTINGS),
        ]
        return layers if self.file is None else [*layers, self._file_layer(self.file)]

    def _gpu_limited_ranks(self, settings: Settings, given: Mapping[str, SourcedValue]) -> int | None:
        """For how many ranks there are GPUs, where that is fewer than the default and nobody gave a number."""
        if "data_parallel_size" in given or settings.device is not Device.CUDA or settings.hosts_listen is not None:
            return None
        ranks = max_local_ranks(settings.vllm_flags, settings.ranks_per_gpu, self.environ)
        return ranks if ranks is not None and ranks < settings.data_parallel_size else None

    def _file_layer(self, path: Path) -> dict[str, SourcedValue]:
        """TOML counts as that under any name."""
        text = self._read_config_file(path)
        try:
            return from_toml(text, str(path), SETTING_NAMES)
        except ConfigError:
            if path.suffix not in (".yaml", ".yml"):
                raise
        from elastic_daemon.settings.yaml_file import from_yaml  # few commands need the time that its import takes

        return from_yaml(text, str(path), SETTING_NAMES)

    def _read_config_file(self, path: Path) -> str:
        named = "--config" if self.flags.get("config") else CONFIG_ENV_VAR
        try:
            return read_text(path)
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror} ({named} names it)") from error
        except ValueError as error:
            raise ConfigError(f"{path}: {error}") from error


def user_path(text: str) -> Path:
    from watchdog.system.text_files import expand_user_path as expand  # as below

    return expand(text)


def read_text(path: Path) -> str:
    """Raises OSError, and ValueError for an unknown encoding."""
    from watchdog.system.text_files import (
        read_text as read,  # not at the top: `serve` says it where another `watchdog` is
    )

    return read(path)


def _resolve_layers(layers: Sequence[Layer]) -> dict[str, SourcedValue]:
    """With keys and TLS of `engine_flags` as the daemon's settings, where these are not given: vLLM has no server here.

    Those of each layer count: else any flag for vLLM on the command line would take away the key of the file.
    Raises ConfigError.
    """
    given = merge_layers(layers)
    for line in (layer["engine_flags"] for layer in layers if "engine_flags" in layer):
        try:
            rest, taken = extract_security_flags(Settings(engine_flags=line.value).engine_flags)
        except ValidationError:
            continue  # told with all other settings, if it is the one that counts
        if line is given["engine_flags"]:
            given["engine_flags"] = replace(line, value=rest)
        for name, values in taken.items():
            label = f"{line.label}: {to_flag(name)}"
            if not values or (len(values) > 1 and name != "api_key"):
                raise ConfigError(f"{label}: expected one value")
            if name not in given and f"{name}_file" not in given:
                given[name] = SourcedValue(tuple(values) if name == "api_key" else values[0], line.origin, label)
    # Else it would be served with the name and the sizes of the bundled model, or that one in its place.
    words, label = _all_vllm_flags(layers), "flags of vLLM: --model"
    named, _ = partition_flags(words, ("--model",))
    if named and peek_flag(named, "--model") is None:  # it is not handed on, so that vLLM cannot refuse it
        raise ConfigError(f"{label}: expected one value")
    if "model" not in given and (model := peek_flag(words, "--model")) is not None:
        given["model"] = SourcedValue(model, "flags of vLLM", label)
    return given


def _all_vllm_flags(layers: Sequence[Layer]) -> list[str]:
    """For vLLM, also in `engine_flags` that others replace: no flag on the command line takes away model or hosts."""
    words = list(table_to_flags(extract_vllm_table(merge_layers(layers))))
    for line in (layer["engine_flags"] for layer in reversed(layers) if "engine_flags" in layer):
        with contextlib.suppress(ValidationError):  # told with all other settings, if it is the one that counts
            words += Settings(engine_flags=line.value).engine_flags
    return words


def _reject_empty_values(given: Mapping[str, SourcedValue]) -> None:
    """An empty text is no value: it would mean every interface, the working directory, or a key that everybody has."""
    for name, it in given.items():
        if it.value == "" and name not in FLAG_SETTINGS and not name.startswith(VLLM_TABLE + "."):
            if name == "host":
                raise ConfigError(f"{it.label}: it is empty: for every interface give 0.0.0.0 or ::")
            kept_out = ", and would keep nobody out" if name in SECURITY_SETTINGS else ""
            raise ConfigError(f"{it.label}: it is empty{kept_out}: give a value, or leave it out")


def _expand_home(given: SourcedValue) -> SourcedValue:
    """With the home that `~` stands for. Raises ConfigError for a variable, which only a shell would expand."""
    text = str(given.value)
    if text.startswith("$"):
        raise ConfigError(f"{given.label}: variables are not expanded here: write {text} out")
    return replace(given, value=str(user_path(text))) if text.startswith("~") else given


def _permission_hint(file: Path) -> str | None:
    """What to do where others can read a file with keys.

    One that belongs to another user, to root say, is read through its group: whoever set that up chose who is in it.
    """
    found = file.stat()
    if found.st_uid == os.geteuid():
        return "chmod 600" if found.st_mode & 0o044 else None
    return "chmod 640, with a group that the daemon is in" if found.st_mode & 0o004 else None


def _read_key_files(values: dict[str, Any], given: dict[str, SourcedValue]) -> list[Path]:
    """Put the keys of key files among `values`. Returns these files. Raises ConfigError."""
    files = []
    for setting in ("api_key", "admin_key"):
        if (named := given.get(f"{setting}_file")) is None:
            continue
        files.append(path := Path(str(named.value)))
        try:
            lines = [line.strip() for line in read_text(path).splitlines()]
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise ConfigError(f"{named.label}: {path} cannot be read: {reason}") from None
        keys = [line for line in lines if line and not line.startswith("#")]
        if not keys:
            raise ConfigError(f"{named.label}: {path} has no key in it")
        if setting == "admin_key" and (len(keys) > 1 or setting in values):
            raise ConfigError(f"{named.label}: there is one admin key, given once")
        before = values.get(setting, ())
        before = [key for key in before.split(",") if key] if isinstance(before, str) else before
        values[setting] = (*before, *keys) if setting == "api_key" else keys[0]
        if setting not in given or setting == "admin_key":
            given[setting] = SourcedValue(None, str(path), str(path))
    return files


def _validate_settings(values: dict[str, Any], given: Mapping[str, SourcedValue]) -> Settings:
    try:
        return Settings(**values)
    except ValidationError as error:
        first = error.errors()[0]
        name = str(first["loc"][0]) if first["loc"] else ""
        label = given[name].label if name in given else to_flag(name)
        reason = first["msg"].removeprefix("Value error, ")
        if name in SECRET_SETTINGS or name in FLAG_SETTINGS:
            raise ConfigError(f"{label}: {reason}") from None  # the cause shows the value
        hint = env_conflict_hint(label, str(first["input"])) if label == to_env_var(name) else ""
        raise ConfigError(f"{label}: {reason} (got {first['input']!r}){hint}") from error


def load_settings(flags: Mapping[str, Any]) -> Settings:
    """Settings from given flags (only those that were set), environment and file. Raises ConfigError."""
    return SettingsSources(flags).load().settings
