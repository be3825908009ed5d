"""Tests that `serve` finds MODEL at any position, with flags in every spelling that vLLM accepts."""

import json
from pathlib import Path

import pytest

from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.cli.commands.serve_argv import daemon_flags, parse_serve_argv
from tests.unit.cli.command_line import run

COMMAND_LINES = {
    "M": [],
    "M --max-model-len 4096": ["--max-model-len", "4096"],
    "--max-model-len 4096 M": ["--max-model-len", "4096"],
    "--max-model-len=4096 M": ["--max-model-len=4096"],
    "--trust-remote-code M --max-model-len 4096": ["--trust-remote-code", "--max-model-len", "4096"],
    "--enable-expert-parallel M -dp 8": ["--enable-expert-parallel"],
    "-ep -dp 8 M": ["-ep"],
    "-dp=8 --no-enable-prefix-caching M": ["--no-enable-prefix-caching"],
    "--data_parallel_size 8 --trust_remote_code M": ["--trust_remote_code"],
    "--reset-target M --port 81": [],
    "--trust-remote M": ["--trust-remote"],
    "-O3 M": ["-O3"],
    "-O 3 M": ["-O", "3"],
    "-O=3 M": ["-O=3"],
    "-n1 M": ["-n1"],
    "-tp 1 M": ["-tp", "1"],
    "--compilation-config.mode 0 M": ["--compilation-config.mode", "0"],
    "-cc.mode=0 M": ["-cc.mode=0"],
    '--compilation-config {"mode":0} M': ["--compilation-config", '{"mode":0}'],
    "--seed -1 M": ["--seed", "-1"],
    "--served-model-name a b --seed 1 M": ["--served-model-name", "a", "b", "--seed", "1"],
    "--served-model-name a b -- M": ["--served-model-name", "a", "b"],
    "--served-model-name a M --seed 1": ["--served-model-name", "a", "--seed", "1"],
    "--served-model-name a b M": ["--served-model-name", "a", "b"],
    "--served-model-name=a M": ["--served-model-name=a"],
    "--hf-token M": ["--hf-token"],
    "--hf-token hf_x M": ["--hf-token", "********"],
    "--model M --seed 1": ["--seed", "1"],
    "--seed 1 --model=M": ["--seed", "1"],
}
"""Maps a command line, with M for MODEL, to the flags that remain for vLLM."""


def effective_config(capsys: pytest.CaptureFixture[str], *args: str) -> dict[str, object]:
    assert run("config", "--json", *args) == 0
    return {name: entry["value"] for name, entry in json.loads(capsys.readouterr().out).items()}


@pytest.mark.usefixtures("clean_environment")
@pytest.mark.parametrize("model", ["org/model", "./model", "model"])
@pytest.mark.parametrize("line", COMMAND_LINES)
def test_model_at_any_position(
    line: str, model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").touch()
    monkeypatch.chdir(tmp_path)
    config = effective_config(capsys, *line.replace("M", model).split())
    assert (config["model"], config["engine_flags"]) == (model, COMMAND_LINES[line])
    assert config["data_parallel_size"] == (8 if "-dp" in line or "--data" in line else 4)


@pytest.mark.parametrize("names", [["a"], ["a", "b"], ["org/a"], ["org/a", "b"]])
def test_served_model_names_are_not_the_model(
    names: list[str], clean_environment: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config = effective_config(capsys, "--served-model-name", *names)
    assert (config["model"], config["engine_flags"]) == (None, ["--served-model-name", *names])


def test_last_served_name_is_the_model_only_if_none_is_given(
    clean_environment: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ["--served-model-name", "a", "org/a"]
    assert effective_config(capsys, "org/b", *flags)["engine_flags"] == flags
    assert effective_config(capsys, *flags)["model"] == "org/a"
    clean_environment.setenv("ELASTIC_MODEL", "org/b")
    config = effective_config(capsys, *flags)
    assert (config["model"], config["engine_flags"]) == ("org/b", flags)


@pytest.mark.parametrize("line", ["a b", "a --seed 1 b", "a --model b", "--model=a --trust-remote-code b", "-- a b"])
def test_two_models_are_refused(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("serve", *line.split()) == 2
    assert capsys.readouterr().err == "elastic-daemon: MODEL is given twice: 'a' and 'b'\n"


@pytest.mark.parametrize("line", ["M --api-key a b", "--api_key a b -- M", "--api-key=a M --api-key b"])
def test_api_keys_after_one_flag_or_repeated_flags(line: str) -> None:
    parser = make_parser()
    parsed = parse_serve_argv(line.split(), daemon_flags(parser, "serve"))
    assert parsed.model == "M"
    assert parser.parse_args(["serve", *parsed.flags]).api_key == ["a", "b"]


def test_missing_flag_value_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("config", "--port", "--seed", "1", "model") == 2
    assert "argument --port: expected one argument" in capsys.readouterr().err
