"""A flag and its value in one argument are refused everywhere, and the value is never printed."""

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import expand_config_flag
from elastic_daemon.settings.sources import SettingsSources
from tests.unit.cli.command_line import run
from watchdog import cli as watchdog_cli
from watchdog.system.joined_flags import describe_joined_flag

JOINED = {
    "--api-key hunter2": "--api-key",
    "--api_key\thunter2": "--api_key",
    "--api-key\u00a0hunter2": "--api-key",
    "--max-model-len hunter2=1": "--max-model-len",
    " --max-model-len=hunter2": "--max-model-len",
    "-dp hunter2": "-dp",
    "--hf-overrides.a hunter2": "--hf-overrides.a",
    "moe --api-key hunter2": "--api-key",
    "--served-model-name=moe --admin-key=hunter2": "--admin-key",
}
VALID = (
    ("--hf-overrides", '{"a": "b c"}'),
    ('--hf-overrides={"a": "b --c d"}',),
    ("--served-model-name", "my model", "- a", "-1 b"),
    ("--watchdog-flags", "--probation 2 --mode observe"),
    ("--watchdog-flags=--probation 2",),
)


@pytest.mark.parametrize(("argument", "flag"), JOINED.items())
def test_the_message_names_only_the_flag(argument, flag):
    message = describe_joined_flag(["--served-model-name", "moe", argument])
    assert message.startswith(f"{flag} ") and f"{flag}=VALUE" in message and "hunter2" not in message


@pytest.mark.parametrize("arguments", VALID)
def test_values_with_spaces_are_valid(arguments):
    assert describe_joined_flag(arguments) is None


@pytest.mark.parametrize(
    "command", ["", "serve model", "config --served-model-name moe", "config --", "agent", "plan", "drill", "scale 2"]
)
def test_commands(command, capsys):
    assert run(*command.split(), "--api-key hunter2") == 2
    output = "".join(capsys.readouterr())
    assert "--api-key=VALUE" in output and "hunter2" not in output


def test_watchdog(capsys):
    with pytest.raises(SystemExit) as exit_info:
        watchdog_cli.main(["status", "--token hunter2"])
    output = "".join(capsys.readouterr())
    assert exit_info.value.code == 2 and "--token=VALUE" in output and "hunter2" not in output


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("a.toml", 'engine_flags = ["--served-model-name", "moe", "--api-key hunter2"]'),
        ("a.toml", 'watchdog_flags = ["--api-key hunter2"]'),
        ("a.toml", '[vllm]\nserved_model_name = ["moe", "--api-key hunter2"]'),
        ("a.yaml", "served-model-name: moe --api-key hunter2"),
        ("a.yaml", "engine_flags:\n  - --api-key hunter2"),
        ("ELASTIC_ENGINE_FLAGS", "--served-model-name moe '--api-key hunter2'"),
        ("ELASTIC_MODEL", "--api-key hunter2"),
    ],
)
def test_settings_sources(tmp_path, source, text):
    (tmp_path / source).write_text(text)
    environ = {source: text} if source.isupper() else {"ELASTIC_CONFIG": str(tmp_path / source)}
    with pytest.raises(ConfigError, match=f"{source}.*--api-key=VALUE") as error:
        SettingsSources({}, environ).load()
    assert "hunter2" not in str(error.value)


def test_vllms_own_config_file(tmp_path):
    (path := tmp_path / "vllm.yaml").write_text("served-model-name: [moe, --api-key hunter2]")
    with pytest.raises(ConfigError, match="--api-key=VALUE"):
        expand_config_flag(["--config", str(path)])
