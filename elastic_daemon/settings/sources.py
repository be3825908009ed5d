"""Where settings come from: flags over environment (`ELASTIC_*`) over one file."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import early_value, take_early
from elastic_daemon.settings.gpu_room import ranks_with_room
from elastic_daemon.settings.resolve import (
    ENGINE_TABLE,
    Given,
    Layer,
    as_flags,
    engine_table,
    flag_of,
    from_environment,
    from_flags,
    from_toml,
    resolve,
    unquoted,
    variable_of,
)
from elastic_daemon.settings.settings import FLAG_SETTINGS, GUARDS, SECRETS, Device, Settings
from elastic_daemon.settings.tls import TlsError
from elastic_daemon.settings.variables import CLIENT_TLS, foreign_value, vllm_settings
from elastic_daemon.settings.vllm_flags import take_guarding

CONFIG_VARIABLE = "ELASTIC_CONFIG"

OTHER_VARIABLES = frozenset(
    {
        CONFIG_VARIABLE,
        *CLIENT_TLS.values(),
        "ELASTIC_NVML_SIMULATOR",
        "ELASTIC_FAULT_TRANSFER",
        "ELASTIC_FAULT_LINKS",
        "ELASTIC_FAULT_HANG",
    }
)
"""Variables of ours that are no settings of `serve`."""

KNOWN = Settings.model_fields.keys() - {ENGINE_TABLE}

PATHS = frozenset(name for name, it in Settings.model_fields.items() if it.annotation in (Path, Path | None)) | {
    "model"
}


@dataclass(frozen=True)
class Loaded:
    """Settings, and where each that is no default was given.

    `doubts`: keys that others can read. `quoted`: where a key was given with quotes around it, which are part of it.
    """

    settings: Settings
    given: dict[str, Given] = field(repr=False)
    file: Path | None = None
    doubts: tuple[str, ...] = ()
    quoted: tuple[str, ...] = ()


@dataclass(frozen=True)
class Sources:
    """Flags as the command line had them, and the environment: what a start and each reload read anew from the file.

    `followed`: flags of vLLM that have been turned into `flags`.
    """

    flags: Mapping[str, Any] = field(repr=False)
    environ: Mapping[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)
    followed: frozenset[str] = frozenset()

    @property
    def file(self) -> Path | None:
        name = self.flags.get("config") or self.environ.get(CONFIG_VARIABLE)
        return user_path(str(name)) if name else None

    def part(self, *names: str) -> Loaded:
        """With only these settings judged: others may need what is still to be concluded. Raises ConfigError."""
        given = _resolved(self._layers())
        _refuse_empty(given)
        return Loaded(_validated({name: given[name].value for name in names if name in given}, given), given)

    def among_flags(self, names: Collection[str]) -> tuple[str, ...]:
        """These flags of vLLM, wherever they were given. The last wins. Raises ConfigError."""
        return take_early(_all_flags(self._layers()), names)[0]

    def load(self) -> Loaded:
        """Raises ConfigError: its message names the flag, the variable, or the file with the line."""
        given = _resolved(self._layers())
        for name, (variable, value) in vllm_settings(self.environ).items():
            if name not in given and f"{name}_file" not in given:
                given[name] = Given((value,) if value else "", variable, variable)  # one key, commas and all
        _refuse_empty(given)
        given = {name: _expanded(it) if name in PATHS else it for name, it in given.items()}
        values: dict[str, Any] = {name: it.value for name, it in given.items() if name in KNOWN}
        if table := engine_table(given):
            values[ENGINE_TABLE] = table
        in_ps = self.flags.keys() & SECRETS
        doubts = [f"{given[name].label}: others on this machine can read it in `ps`" for name in in_ps]
        for file in filter(None, (self.file if given.keys() & SECRETS else None, *_read_keys(values, given))):
            if remedy := _remedy(file):
                doubts.append(f"{file}: others on this machine can read the keys in it: {remedy}")
        settings = _validated(values, given)
        if (ranks := self._room(settings, given)) is not None:
            settings = _validated({**values, "data_parallel_size": ranks}, given)
        try:
            if settings.tls is not None:
                settings.tls.check()
        except TlsError as error:
            raise ConfigError(f"{given[error.setting].label}: {error.detail}") from error
        admin_key = (settings.admin_key.get_secret_value(),) if settings.admin_key is not None else ()
        keys = {"api_key": settings.api_key, "admin_key": admin_key}
        quoted = tuple(given[name].label for name in keys if any(unquoted(key) != key for key in keys[name]))
        return Loaded(settings.having_followed(self.followed), given, self.file, tuple(sorted(doubts)), quoted)

    def _layers(self) -> list[Layer]:
        flags = {name: value for name, value in self.flags.items() if name != "config"}
        layers: list[Layer] = [from_flags(flags, KNOWN), from_environment(self.environ, KNOWN, OTHER_VARIABLES, GUARDS)]
        return layers if self.file is None else [*layers, self._layer_of(self.file)]

    def _room(self, settings: Settings, given: Mapping[str, Given]) -> int | None:
        """For how many ranks there are GPUs, where that is fewer than the default and nobody gave a number."""
        if "data_parallel_size" in given or settings.device is not Device.CUDA or settings.hosts_listen is not None:
            return None
        ranks = ranks_with_room(settings.vllm_flags, settings.ranks_per_gpu, self.environ)
        return ranks if ranks is not None and ranks < settings.data_parallel_size else None

    def _layer_of(self, path: Path) -> dict[str, Given]:
        """TOML counts as that under any name."""
        text = self._read(path)
        try:
            return from_toml(text, str(path), KNOWN)
        except ConfigError:
            if path.suffix not in (".yaml", ".yml"):
                raise
        from elastic_daemon.settings.yaml_file import from_yaml  # few commands need the time that its import takes

        return from_yaml(text, str(path), KNOWN)

    def _read(self, path: Path) -> str:
        named = "--config" if self.flags.get("config") else CONFIG_VARIABLE
        try:
            return read_text(path)
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror} ({named} names it)") from error
        except ValueError as error:
            raise ConfigError(f"{path}: {error}") from error


def user_path(text: str) -> Path:
    from watchdog.text_files import user_path as expand  # as below

    return expand(text)


def read_text(path: Path) -> str:
    """Raises OSError, and ValueError for an unknown encoding."""
    from watchdog.text_files import read_text as read  # not at the top: `serve` says it where another `watchdog` is

    return read(path)


def _resolved(layers: Sequence[Layer]) -> dict[str, Given]:
    """With keys and TLS of `engine_flags` as the daemon's settings, where these are not given: vLLM has no server here.

    Those of each layer count: else any flag for vLLM on the command line would take away the key of the file.
    Raises ConfigError.
    """
    given = resolve(layers)
    for line in (layer["engine_flags"] for layer in layers if "engine_flags" in layer):
        try:
            rest, taken = take_guarding(Settings(engine_flags=line.value).engine_flags)
        except ValidationError:
            continue  # told with all other settings, if it is the one that counts
        if line is given["engine_flags"]:
            given["engine_flags"] = replace(line, value=rest)
        for name, values in taken.items():
            label = f"{line.label}: {flag_of(name)}"
            if not values or (len(values) > 1 and name != "api_key"):
                raise ConfigError(f"{label}: expected one value")
            if name not in given and f"{name}_file" not in given:
                given[name] = Given(tuple(values) if name == "api_key" else values[0], line.origin, label)
    # Else it would be served with the name and the sizes of the bundled model, or that one in its place.
    words, label = _all_flags(layers), "flags of vLLM: --model"
    named, _ = take_early(words, ("--model",))
    if named and early_value(named, "--model") is None:  # it is not handed on, so that vLLM cannot refuse it
        raise ConfigError(f"{label}: expected one value")
    if "model" not in given and (model := early_value(words, "--model")) is not None:
        given["model"] = Given(model, "flags of vLLM", label)
    return given


def _all_flags(layers: Sequence[Layer]) -> list[str]:
    """For vLLM, also in `engine_flags` that others replace: no flag on the command line takes away model or hosts."""
    words = list(as_flags(engine_table(resolve(layers))))
    for line in (layer["engine_flags"] for layer in reversed(layers) if "engine_flags" in layer):
        with contextlib.suppress(ValidationError):  # told with all other settings, if it is the one that counts
            words += Settings(engine_flags=line.value).engine_flags
    return words


def _refuse_empty(given: Mapping[str, Given]) -> None:
    """An empty text is no value: it would mean every interface, the working directory, or a key that everybody has."""
    for name, it in given.items():
        if it.value == "" and name not in FLAG_SETTINGS and not name.startswith(ENGINE_TABLE + "."):
            if name == "host":
                raise ConfigError(f"{it.label}: it is empty: for every interface give 0.0.0.0 or ::")
            kept_out = ", and would keep nobody out" if name in GUARDS else ""
            raise ConfigError(f"{it.label}: it is empty{kept_out}: give a value, or leave it out")


def _expanded(given: Given) -> Given:
    """With the home that `~` stands for. Raises ConfigError for a variable, which only a shell would expand."""
    text = str(given.value)
    if text.startswith("$"):
        raise ConfigError(f"{given.label}: variables are not expanded here: write {text} out")
    return replace(given, value=str(user_path(text))) if text.startswith("~") else given


def _remedy(file: Path) -> str | None:
    """What to do where others can read a file with keys.

    One that belongs to another user, to root say, is read through its group: whoever set that up chose who is in it.
    """
    found = file.stat()
    if found.st_uid == os.geteuid():
        return "chmod 600" if found.st_mode & 0o044 else None
    return "chmod 640, with a group that the daemon is in" if found.st_mode & 0o004 else None


def _read_keys(values: dict[str, Any], given: dict[str, Given]) -> list[Path]:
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
            given[setting] = Given(None, str(path), str(path))
    return files


def _validated(values: dict[str, Any], given: Mapping[str, Given]) -> Settings:
    try:
        return Settings(**values)
    except ValidationError as error:
        first = error.errors()[0]
        name = str(first["loc"][0]) if first["loc"] else ""
        label = given[name].label if name in given else flag_of(name)
        reason = first["msg"].removeprefix("Value error, ")
        if name in SECRETS or name in FLAG_SETTINGS:
            raise ConfigError(f"{label}: {reason}") from None  # the cause shows the value
        hint = foreign_value(label, str(first["input"])) if label == variable_of(name) else ""
        raise ConfigError(f"{label}: {reason} (got {first['input']!r}){hint}") from error


def load_settings(flags: Mapping[str, Any]) -> Settings:
    """Settings from given flags (only those that were set), environment and file. Raises ConfigError."""
    return Sources(flags).load().settings
