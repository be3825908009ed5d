"""`elastic-daemon config` and `serve --print-config`: show the effective settings."""

from collections.abc import Iterator

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import read_vllm_config_file
from elastic_daemon.settings.reference import config_entries, to_json, to_toml
from elastic_daemon.settings.resolve import VLLM_TABLE, Layer, closest_name, extract_vllm_table, normalize_key
from elastic_daemon.settings.sources import SETTING_NAMES, LoadedSettings
from elastic_daemon.settings.vllm_flag_names import is_vllm_flag
from elastic_daemon.settings.vllm_flags import REASON_DAEMON_FLAG
from watchdog.system.terminal import print_error


def show_config(loaded: LoadedSettings, *, as_json: bool) -> int:
    """Print the settings. Raises ConfigError for a flag that vLLM does not have, as `serve` would."""
    for name, label in _vllm_flag_names(loaded):
        if not is_vllm_flag(name):
            if name in SETTING_NAMES:
                raise ConfigError(f"{label}: {REASON_DAEMON_FLAG}")
            hint = f"; did you mean {closest}?" if (closest := closest_name(name, SETTING_NAMES)) else ""
            raise ConfigError(f"{label}: no such setting or vLLM flag{hint}")
    for warning in loaded.ambiguities:
        print_error(f"elastic-daemon: warning: {warning}")
    entries = config_entries(loaded)
    print(to_json(entries) + "\n" if as_json else to_toml(entries), end="", flush=True)
    return 0


def _vllm_flag_names(loaded: LoadedSettings) -> Iterator[tuple[str, str]]:
    """Yield the name and the label of each flag that goes to vLLM."""
    layers: tuple[Layer, ...] = (loaded.explicit, read_vllm_config_file(loaded.settings.vllm_flags))
    for layer in layers:
        yield from ((name, layer[f"{VLLM_TABLE}.{name}"].label) for name in extract_vllm_table(layer))
    for word in loaded.settings.engine_flags:
        flag = word.partition("=")[0]
        if flag.startswith("--") and " " not in flag:
            yield normalize_key(flag.removeprefix("--")), f"{loaded.explicit['engine_flags'].label}: {flag}"
