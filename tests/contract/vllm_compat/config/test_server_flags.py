"""Flags of vLLM's server that cannot work are refused before anything is loaded; those that can, plugins too, pass."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from vllm.plugins import ENDPOINT_PLUGINS_GROUP
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon.cli.commands.serve_argv import VLLM_HELP_INTRO
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.config.server_flags import validate_server_flags
from tests.contract.vllm_compat.test_imports import ROOT
from tests.support import fork_server
from tests.unit.cli.command_line import run

pytestmark = pytest.mark.contract

TOOL_PLUGIN = """\
from vllm.tool_parsers import ToolParserManager
from vllm.tool_parsers.hermes_tool_parser import Hermes2ProToolParser


@ToolParserManager.register_module("mine")
class Mine(Hermes2ProToolParser):
    pass
"""

AUTO = ("--enable-auto-tool-choice", "--tool-call-parser")


def refusal(*flags: str) -> str:
    with pytest.raises(ConfigError) as error:
        validate_server_flags(parse_vllm_flags(flags))
    assert "\n" not in str(error.value)
    return str(error.value)


def test_names_of_parsers() -> None:
    assert refusal(*AUTO, "hermess") == "--tool-call-parser hermess: no such parser; did you mean hermes?"
    assert refusal("--reasoning-parser", "qwen33").startswith("--reasoning-parser qwen33: no such parser; did you mean")
    assert "; there are " in refusal("--reasoning-parser", "Zzz")


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (["--enable-auto-tool-choice"], "--enable-auto-tool-choice requires --tool-call-parser"),
        (["--enable-log-outputs"], "--enable-log-outputs requires --enable-log-requests"),
        (["--sse-keep-alive-interval", "-1"], "--sse-keep-alive-interval must be a non-negative integer"),
    ],
)
def test_what_vllm_refuses_at_its_start(flags: list[str], said: str) -> None:
    assert refusal(*flags).startswith(said)


def test_plugins(tmp_path: Path) -> None:
    none, broken, needy = (tmp_path / name for name in ("none.py", "broken.py", "needy.py"))
    broken.write_text("def\n")
    needy.write_text("import not_installed\n")
    for flag in ("--tool-parser-plugin", "--reasoning-parser-plugin"):
        assert refusal(flag, str(none)) == f"{flag} {none}: neither a file nor a module that can be imported"
        assert refusal(flag, str(broken)).startswith(f"{flag} {broken}: SyntaxError: ")
        assert refusal(flag, str(needy)) == f"{flag} {needy}: it needs the module not_installed, which is not installed"


def test_chat_templates(tmp_path: Path) -> None:
    said = refusal("--chat-template", "/no/such.jinja")
    assert said.startswith("--chat-template /no/such.jinja: there is no such file")
    (file := tmp_path / "t.jinja").write_text("{% for message in messages %}\n{{ message.content }\n{% endfor %}")
    assert refusal("--chat-template", str(file)).startswith(f"--chat-template {file}: line 2: ")
    assert refusal("--chat-template", "{% if %}").startswith("--chat-template: line 1: ")
    assert refusal("--chat-template", str(tmp_path)) == f"--chat-template {tmp_path}: Is a directory"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_template_is_read_once_and_without_what_its_editor_adds(tmp_path: Path, encoding: str) -> None:
    """A byte order mark would be part of each prompt; and a front end that starts again may find another file."""
    text = "{% generation %}größe\n{% endgeneration %}"
    (file := tmp_path / "t.jinja").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    validate_server_flags(args := parse_vllm_flags(["--chat-template", str(file)]))
    assert args.chat_template == text
    file.write_text("hello")
    validate_server_flags(args := parse_vllm_flags(["--chat-template", str(file)]))
    assert args.chat_template == "hello{##}", "vLLM must not take it for a path"


def test_with_the_model(tmp_path: Path) -> None:
    """What takes the model's tokenizer to judge, or another server."""
    (plugin := tmp_path / "plug.py").write_text(TOOL_PLUGIN)
    (template := tmp_path / "t.jinja").write_text("{% for m in messages %}{{ m.content }}{% endfor %}")
    cases = {
        ("--tool-parser-plugin", str(plugin), *AUTO, "mine", "--chat-template", str(template)): "ok",
        ("--tool-server", "127.0.0.1:1"): "for now, the front end cannot start: ",
        (*AUTO, "mistral"): "the front end cannot start: --tool-call-parser mistral cannot be used with the tokenizer",
        ("--pipeline-parallel-size", "2"): "--pipeline-parallel-size 2 is not supported: ",
        ("--runner", "pooling"): f"{ROOT}/elastic_daemon/models/tiny_moe is a pooling model",
        ("--max-model-len", "auto"): "ok",
        ("--data-parallel-size-local", "2"): "ok",
        ("--port", "9", "--shutdown-timeout", "10", "-dp", "8", "--elastic-ep-max-dp-size", "8"): "ok",
        ("--log-level", "ERROR"): "ok",
        ("--h11-max-header-count", "512", "--h11-max-incomplete-event-size", "9", "--enable-scale-out"): "ok",
        ("--tokens-only", "--enable-log-outputs", "--enable-moe-shared-loras", "--mm-encoder-only"): "ok",
        ("--enable-lora", "--enable-moe-shared-loras"): "--enable-moe-shared-loras True is not supported: ",
        ("--api-ke", "x"): "--api-key: the daemon reads this itself",
    }
    answers = fork_server.run_for_json(
        "tests.contract.vllm_compat.config.checked_flags", json.dumps(list(cases)), timeout_s=280
    )
    for answer, (flags, expected) in zip(answers, cases.items(), strict=True):
        assert answer.startswith(expected), flags


@pytest.mark.parametrize(
    ("word", "own", "of_vllm"),
    [
        ("all", {"--max-ranks", "--port"}, {"--max-num-seqs", "--dtype"}),
        ("MAX_", {"--max-ranks"}, {"--max-num-seqs"}),
        ("ModelConfig", set(), {"--dtype"}),
    ],
)
def test_help_is_searched_as_that_of_vllm(
    word: str, own: set[str], of_vllm: set[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(FlexibleArgumentParser, "_search_keyword", None)  # vLLM keeps it in the class
    assert run("serve", "org/model", f"--help={word}") == 0
    first, second = (set(part.split()) for part in capsys.readouterr().out.split(VLLM_HELP_INTRO))
    assert first & {"--max-ranks", "--port"} == own
    assert second & {"--max-num-seqs", "--dtype"} == of_vllm


def test_an_endpoint_plugin_that_vllm_would_load_is_named(tmp_path, monkeypatch):
    (package := tmp_path / "routes-1.dist-info").mkdir()
    (package / "METADATA").write_text("Name: routes\n")
    (package / "entry_points.txt").write_text(f"[{ENDPOINT_PLUGINS_GROUP}]\nwanted = a:b\nother = a:c\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("VLLM_PLUGINS", "wanted")
    with capture_logs() as logs:
        validate_server_flags(parse_vllm_flags([]))
    assert [line["plugin"] for line in logs if line["event"] == "plugin_not_loaded"] == ["wanted"]
