"""Reads the few vLLM flags that are needed without vLLM's parser, which takes many seconds to import.

Everything else is decided from vLLM's parsed configuration. tests/contract/vllm_compat/config/test_vllm_arity.py checks
that both parsers agree.
"""

import argparse
import contextlib
from collections.abc import Collection, Sequence

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import (
    CONFIG_FLAG,
    Layer,
    extract_vllm_table,
    reject_joined_flags,
    table_to_flags,
    to_flag,
)
from elastic_daemon.settings.vllm_flags import SETTING_FLAGS, SHORT_FLAGS, flag_arity
from watchdog.system.text_files import expand_user_path, read_text

NOT_ABBREVIATIONS = ("--", "--data-parallel-size")
"""Prefixes of flags that are read here, but not abbreviations of them."""


def preparse_flags(parser: argparse.ArgumentParser, argv: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Parse like `parse_known_args`, but accept vLLM's abbreviations, underscores and `--config` file."""
    words = tuple(argv)
    with contextlib.suppress(ConfigError):  # reported when vLLM parses the flags
        words = (*_flags_from_config_file(argv), *argv)
    return parser.parse_known_args([_expand_abbreviation(word, parser._option_string_actions) for word in words])


def peek_flag(argv: Sequence[str], *names: str) -> str | None:
    """Return the value of one flag, or None if it is absent or malformed."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument(*names, dest="value")
    try:
        value: str | None = preparse_flags(parser, argv)[0].value
    except argparse.ArgumentError:
        return None
    return value


def peek_tp_size(argv: Sequence[str]) -> int:
    value = peek_flag(argv, "--tensor-parallel-size", "-tp") or ""
    return max(int(value), 1) if value.isdecimal() else 1  # vLLM reports an invalid value


def peek_setting_flags(argv: Sequence[str]) -> dict[str, str | bool]:
    """Return the values of the `SETTING_FLAGS` in `argv`, by flag name. vLLM reports a malformed one."""
    parser = argparse.ArgumentParser(
        add_help=False, allow_abbrev=False, exit_on_error=False, argument_default=argparse.SUPPRESS
    )
    for flag in map(to_flag, SETTING_FLAGS):
        short = [name for name, full in SHORT_FLAGS.items() if full == flag]
        parser.add_argument(flag, *short, action="store" if flag_arity(flag)[0] else argparse.BooleanOptionalAction)
    try:
        return vars(preparse_flags(parser, argv)[0])
    except argparse.ArgumentError:
        return {}


def select_devices(device_ids: str, visible: str | None) -> str:
    """Return the CUDA_VISIBLE_DEVICES that vLLM's `--device-ids` means. Its numbers index into `visible`, if set."""
    ids = [entry.strip() for entry in device_ids.split(",")]
    if "" in ids or len(set(ids)) < len(ids):
        raise ConfigError(f"--device-ids {device_ids}: expected different GPU numbers or UUIDs, separated by commas")
    try:
        return ",".join(visible.split(",")[int(entry)] if visible and entry.isdecimal() else entry for entry in ids)
    except IndexError:
        raise ConfigError(f"--device-ids {device_ids}: CUDA_VISIBLE_DEVICES={visible} has too few GPUs") from None


def partition_flags(argv: Sequence[str], names: Collection[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split `argv` into the flags in `names`, with their values, and the rest. A `--config` file is not read."""
    selected: list[str] = []
    rest: list[str] = []
    expects_value = False
    for word in argv:
        flag, equals, _ = _expand_abbreviation(word, names).partition("=")
        (selected if flag in names or (expects_value and not word.startswith("--")) else rest).append(word)
        expects_value = flag in names and not equals and flag_arity(flag)[0] > 0
    return tuple(selected), tuple(rest)


def _expand_abbreviation(word: str, names: Collection[str]) -> str:
    flag, equals, value = word.partition("=")
    prefix = flag.replace("_", "-")
    matches = [name for name in names if name.startswith(prefix)]
    if len(matches) == 1 and flag.startswith("--") and prefix not in NOT_ABBREVIATIONS:
        return matches[0] + equals + value
    return word


def expand_config_flag(argv: Sequence[str]) -> tuple[str, ...]:
    """Replace `--config FILE` with the file's flags, which vLLM's own reader would misread. Raises ConfigError."""
    if CONFIG_FLAG not in argv[:-1]:
        return tuple(argv)
    index = argv.index(CONFIG_FLAG)
    return (*_flags_from_config_file(argv), *argv[:index], *argv[index + 2 :])


def read_vllm_config_file(argv: Sequence[str]) -> Layer:
    """Return the entries of the YAML file that `--config` names in vLLM's flags, if any. Raises ConfigError."""
    if CONFIG_FLAG not in argv[:-1]:
        return {}
    from elastic_daemon.settings.yaml_file import from_yaml  # PyYAML is slow to import

    path = expand_user_path(argv[argv.index(CONFIG_FLAG) + 1])
    try:
        text = read_text(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{CONFIG_FLAG} {path}: {getattr(error, 'strerror', error)}") from error
    layer = from_yaml(text, str(path), ())
    reject_joined_flags(layer)
    return layer


def _flags_from_config_file(argv: Sequence[str]) -> tuple[str, ...]:
    return table_to_flags(extract_vllm_table(read_vllm_config_file(argv)))
