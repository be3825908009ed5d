"""Tests the settings' defaults, precedence and validation errors."""

import logging
from pathlib import Path

import pytest

from elastic_daemon.api.auth import make_auth_rules
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.environment import admin_key_header
from elastic_daemon.settings.schema import BUNDLED_MODEL, BUNDLED_NAME, Device
from elastic_daemon.settings.sources import CONFIG_ENV_VAR, load_settings
from watchdog.system.runtime_dir import default_runtime_dir

pytestmark = pytest.mark.usefixtures("clean_environment")


def config_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> Path:
    path = tmp_path / "elastic.toml"
    path.write_text(text)
    monkeypatch.setenv(CONFIG_ENV_VAR, str(path))
    return path


def test_defaults_serve_the_bundled_model() -> None:
    settings = load_settings({})
    assert settings.uses_bundled_model
    assert (settings.data_parallel_size, settings.device, settings.losses_to_survive) == (4, Device.CPU, 2)
    assert (settings.host, settings.port, settings.hold_timeout) == ("127.0.0.1", 8000, 60.0)
    flags = settings.vllm_flags
    assert flags[flags.index("--model") + 1] == str(BUNDLED_MODEL)
    assert flags[flags.index("--served-model-name") + 1] == BUNDLED_NAME
    assert flags[flags.index("--dtype") + 1] == "float32"


def test_custom_model_gets_no_bundled_flags() -> None:
    settings = load_settings({"model": "org/model", "engine_flags": ("--max-model-len", "64")})
    assert not settings.uses_bundled_model
    assert settings.vllm_flags == ("--model", "org/model", "--max-model-len", "64")
    assert settings.losses_to_survive == 1


def test_user_flags_come_last() -> None:
    flags = load_settings({"engine_flags": ("--dtype", "bfloat16")}).vllm_flags
    assert flags[-2:] == ("--dtype", "bfloat16")
    assert flags.count("--dtype") == 2


@pytest.mark.parametrize(("build", "device"), [("0.32.0", "cuda"), ("0.32.0+cu130", "cuda"), ("0.32.0+cpu", "cpu")])
def test_default_device_follows_the_vllm_build(monkeypatch: pytest.MonkeyPatch, build: str, device: str) -> None:
    monkeypatch.setattr("elastic_daemon.settings.schema.version", {"vllm": build}.__getitem__)
    assert load_settings({}).device == device
    assert load_settings({"device": "CPU"}).device is Device.CPU


@pytest.mark.parametrize(("ranks", "survive"), [(1, 0), (2, 1), (3, 2), (8, 2)])
def test_default_survive_losses_is_limited_by_rank_count(ranks: int, survive: int) -> None:
    assert load_settings({"data_parallel_size": ranks}).losses_to_survive == survive


def test_explicit_survive_losses_is_kept() -> None:
    assert load_settings({"data_parallel_size": 2, "survive_losses": 0}).losses_to_survive == 0


def test_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config_file(tmp_path, monkeypatch, "port = 1001\nhost = '0.0.0.0'\ndata_parallel_size = 3\n")
    monkeypatch.setenv("ELASTIC_PORT", "1002")
    monkeypatch.setenv("ELASTIC_HOST", "::1")
    settings = load_settings({"port": 1003})
    assert (settings.port, settings.host, settings.data_parallel_size) == (1003, "::1", 3)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("data_parallel_size", 0),
        ("data_parallel_size", "four"),
        ("port", 65536),
        ("hold_timeout", -1),
        ("start_timeout", 0),
        ("device", "tpu"),
        ("survive_losses", -1),
    ],
)
def test_invalid_flag_is_reported_with_its_value(setting: str, value: object) -> None:
    with pytest.raises(ConfigError) as error:
        load_settings({setting: value})
    text = str(error.value)
    assert text.startswith(f"--{setting.replace('_', '-')}: ")
    assert repr(value) in text
    assert "\n" not in text


def test_invalid_variable_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELASTIC_PORT", "http")
    with pytest.raises(ConfigError, match=r"^ELASTIC_PORT: .*'http'"):
        load_settings({})


def test_invalid_file_value_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config_file(tmp_path, monkeypatch, "hold_timeout = 'long'\n")
    with pytest.raises(ConfigError, match=r"elastic\.toml:1: hold_timeout: .*'long'"):
        load_settings({})


def test_unknown_file_setting_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config_file(tmp_path, monkeypatch, "holdtimeout = 3\n")
    with pytest.raises(ConfigError, match="holdtimeout"):
        load_settings({})


def test_invalid_toml_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = config_file(tmp_path, monkeypatch, "port = = 3\n")
    with pytest.raises(ConfigError) as error:
        load_settings({})
    assert str(error.value).startswith(f"{path}: ")
    assert "line 1" in str(error.value)


def test_missing_file_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CONFIG_ENV_VAR, str(tmp_path / "nowhere.toml"))
    with pytest.raises(ConfigError, match=r"nowhere\.toml"):
        load_settings({})


def test_directory_as_config_file_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CONFIG_ENV_VAR, str(tmp_path))
    with pytest.raises(ConfigError, match=rf"^{tmp_path}: Is a directory"):
        load_settings({})


def test_empty_config_variable_reads_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CONFIG_ENV_VAR, "")
    assert load_settings({}).port == 8000


def test_settings_are_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = load_settings({})
    with pytest.raises(ValueError, match="frozen"):
        settings.port = 1


def test_runtime_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert default_runtime_dir().name.startswith("elastic-daemon-"), "a per-user temporary directory"
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/dev/null/of/another/host")
    assert default_runtime_dir().name.startswith("elastic-daemon-")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert default_runtime_dir() == tmp_path / "elastic-daemon"
    monkeypatch.setenv("RUNTIME_DIRECTORY", "/run/elastic-daemon:/run/other")
    assert default_runtime_dir() == Path("/run/elastic-daemon")


def test_keys_and_engine_flags_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELASTIC_API_KEY", "one,two")
    monkeypatch.setenv("ELASTIC_ENGINE_FLAGS", "--max-model-len 512 --served-model-name 'my model'")
    settings = load_settings({})
    assert settings.api_key == ("one", "two")
    assert settings.engine_flags == ("--max-model-len", "512", "--served-model-name", "my model")
    assert load_settings({"api_key": ["three"]}).api_key == ("three",)


def test_watchdog_flags_with_external_watchdog_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = config_file(tmp_path, monkeypatch, 'port = 1\nwatchdog_flags = "--mode observe"\n')
    with pytest.raises(ConfigError) as error:
        load_settings({"watchdog": "external"})
    assert str(error.value).startswith(f"{path}:2: watchdog_flags: ")
    assert "--watchdog external" in str(error.value) and "WATCHDOG_FLAGS in watchdog.env" in str(error.value)
    for mode in ("spawn", "off"):
        assert load_settings({"watchdog": mode}).watchdog_flags == ("--mode", "observe")
    path.write_text("watchdog = 'external'\n")
    assert load_settings({}).watchdog_flags == ()


def test_log_levels_added_by_libraries_are_rejected() -> None:
    """The daemon's other processes inherit the level, but may not have loaded that library."""
    logging.addLevelName(5, "TRACE")  # as uvicorn does
    with pytest.raises(ConfigError, match="--log-level: expected debug, info, warning"):
        load_settings({"log_level": "trace"})
    assert load_settings({"log_level": "WARN"}).log_level == "warn"


def test_max_ranks_below_data_parallel_size_is_rejected() -> None:
    assert load_settings({"max_ranks": 4}).max_ranks == 4
    with pytest.raises(ConfigError, match=r"^--max-ranks: .*--data-parallel-size \(5\)"):
        load_settings({"data_parallel_size": 5, "max_ranks": 4})


def test_admin_key_is_enforced_but_never_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELASTIC_ADMIN_KEY", "top-secret")
    monkeypatch.setenv("ELASTIC_API_KEY", "less-secret")
    settings = load_settings({})
    assert (make_auth_rules(settings).admin_key, make_auth_rules(settings).keys) == ("top-secret", ("less-secret",))
    for text in (repr(settings), str(settings), settings.model_dump_json()):
        assert "top-secret" not in text
    assert "less-secret" not in repr(settings)


@pytest.mark.parametrize("key", ["", "two words", "ключ", "tab\t", 17])
def test_invalid_admin_key_is_not_shown(key: object) -> None:
    with pytest.raises(ConfigError, match="--admin-key: ") as error:
        load_settings({"admin_key": key})
    assert not str(key) or str(key) not in str(error.value)


def test_empty_admin_key_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELASTIC_ADMIN_KEY", "")
    with pytest.raises(ConfigError, match="ELASTIC_ADMIN_KEY: "):
        load_settings({})


def test_admin_key_must_differ_from_api_keys() -> None:
    with pytest.raises(ConfigError, match=r"^--admin-key: .*API key") as error:
        load_settings({"admin_key": "the-same", "api_key": ["the-same"]})
    assert "the-same" not in str(error.value)


def test_admin_key_header(monkeypatch: pytest.MonkeyPatch) -> None:
    assert admin_key_header() == {}
    monkeypatch.setenv("ELASTIC_API_KEY", "one,two")
    assert admin_key_header() == {"Authorization": "Bearer one"}
    monkeypatch.setenv("ELASTIC_ADMIN_KEY", "admin")
    assert admin_key_header() == {"Authorization": "Bearer admin"}
