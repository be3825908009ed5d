"""MODEL stands anywhere on the command line of `serve`, and flags are written in all ways that vLLM's parser takes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from elastic_daemon.cli import make_parser
from elastic_daemon.cli.commands.serve_argv import daemon_flags, parse_serve_argv
from tests.unit.cli.command_line import run

LINES = {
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
"""Command line -> what is left for vLLM. M: MODEL."""


def taken(capsys: pytest.CaptureFixture[str], *words: str) -> dict[str, object]:
    assert run("config", "--json", *words) == 0
    return {name: shown["value"] for name, shown in json.loads(capsys.readouterr().out).items()}


@pytest.mark.usefixtures("clean_environment")
@pytest.mark.parametrize("model", ["org/model", "./model", "model"])
@pytest.mark.parametrize("line", LINES)
def test_model_stands_anywhere(
    line: str, model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").touch()
    monkeypatch.chdir(tmp_path)
    found = taken(capsys, *line.replace("M", model).split())
    assert (found["model"], found["engine_flags"]) == (model, LINES[line])
    assert found["data_parallel_size"] == (8 if "-dp" in line or "--data" in line else 4)


@pytest.mark.parametrize("names", [["a"], ["a", "b"], ["org/a"], ["org/a", "b"]])
def test_names_are_no_models(
    names: list[str], clean_environment: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    found = taken(capsys, "--served-model-name", *names)
    assert (found["model"], found["engine_flags"]) == (None, ["--served-model-name", *names])


def test_a_last_name_like_a_model_is_a_name_where_the_model_is_given_elsewhere(
    clean_environment: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ["--served-model-name", "a", "org/a"]
    assert taken(capsys, "org/b", *flags)["engine_flags"] == flags
    assert taken(capsys, *flags)["model"] == "org/a"
    clean_environment.setenv("ELASTIC_MODEL", "org/b")
    found = taken(capsys, *flags)
    assert (found["model"], found["engine_flags"]) == ("org/b", flags)


@pytest.mark.parametrize("line", ["a b", "a --seed 1 b", "a --model b", "--model=a --trust-remote-code b", "-- a b"])
def test_two_models_are_refused(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("serve", *line.split()) == 2
    assert capsys.readouterr().err == "elastic-daemon: MODEL is given twice: 'a' and 'b'\n"


@pytest.mark.parametrize("line", ["M --api-key a b", "--api_key a b -- M", "--api-key=a M --api-key b"])
def test_keys_follow_one_flag_or_one_each(line: str) -> None:
    parser = make_parser()
    read = parse_serve_argv(line.split(), daemon_flags(parser, "serve"))
    assert read.model == "M"
    assert parser.parse_args(["serve", *read.flags]).api_key == ["a", "b"]


def test_a_flag_without_its_value_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("config", "--port", "--seed", "1", "model") == 2
    assert "argument --port: expected one argument" in capsys.readouterr().err
