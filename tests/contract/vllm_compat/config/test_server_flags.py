"""Invalid API server flags are refused before anything loads. Valid ones, including plugins, pass."""

import json
import re
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from vllm.plugins import ENDPOINT_PLUGINS_GROUP
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon.cli.commands.serve_argv import VLLM_HELP_INTRO
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.config.server_flags import validate_server_flags
from tests.support import fork_server
from tests.support.documents import ROOT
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


def test_unknown_parser_gets_a_suggestion() -> None:
    assert re.fullmatch(r"--tool-call-parser hermess: .* hermes\?", refusal(*AUTO, "hermess"))
    assert re.fullmatch(r"--reasoning-parser qwen33: .* qwen3\?", refusal("--reasoning-parser", "qwen33"))
    assert "deepseek_r1, " in refusal("--reasoning-parser", "Zzz")


@pytest.mark.parametrize(
    ("flags", "prefix"),
    [
        (["--enable-auto-tool-choice"], "--enable-auto-tool-choice requires --tool-call-parser"),
        (["--enable-log-outputs"], "--enable-log-outputs requires --enable-log-requests"),
        (["--sse-keep-alive-interval", "-1"], "--sse-keep-alive-interval must be a non-negative integer"),
    ],
)
def test_vllms_own_validation_runs_early(flags: list[str], prefix: str) -> None:
    assert refusal(*flags).startswith(prefix)


def test_plugins(tmp_path: Path) -> None:
    missing, broken, missing_import = (tmp_path / name for name in ("none.py", "broken.py", "needy.py"))
    broken.write_text("def\n")
    missing_import.write_text("import not_installed\n")
    for flag in ("--tool-parser-plugin", "--reasoning-parser-plugin"):
        assert re.fullmatch(rf"{flag} {missing}: .*file.*module.*", refusal(flag, str(missing)))
        assert refusal(flag, str(broken)).startswith(f"{flag} {broken}: SyntaxError: ")
        assert re.match(rf"{flag} {missing_import}: .*not_installed", refusal(flag, str(missing_import)))


def test_chat_templates(tmp_path: Path) -> None:
    assert re.match("--chat-template /no/such.jinja: no such file", refusal("--chat-template", "/no/such.jinja"))
    (file := tmp_path / "t.jinja").write_text("{% for message in messages %}\n{{ message.content }\n{% endfor %}")
    assert refusal("--chat-template", str(file)).startswith(f"--chat-template {file}: line 2: ")
    assert refusal("--chat-template", "{% if %}").startswith("--chat-template: line 1: ")
    assert refusal("--chat-template", str(tmp_path)) == f"--chat-template {tmp_path}: Is a directory"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_template_is_read_once_without_bom_or_crlf(tmp_path: Path, encoding: str) -> None:
    """A byte order mark would end up in every prompt, and a restarted front end might find a changed file."""
    text = "{% generation %}größe\n{% endgeneration %}"
    (file := tmp_path / "t.jinja").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    validate_server_flags(args := parse_vllm_flags(["--chat-template", str(file)]))
    assert args.chat_template == text
    file.write_text("hello")
    validate_server_flags(args := parse_vllm_flags(["--chat-template", str(file)]))
    assert args.chat_template == "hello{##}", "vLLM must not mistake it for a path"


def test_flags_that_need_the_model(tmp_path: Path) -> None:
    """Validating these needs the tokenizer or another server."""
    (plugin := tmp_path / "plug.py").write_text(TOOL_PLUGIN)
    (template := tmp_path / "t.jinja").write_text("{% for m in messages %}{{ m.content }}{% endfor %}")
    cases = {
        ("--tool-parser-plugin", str(plugin), *AUTO, "mine", "--chat-template", str(template)): "ok",
        ("--tool-server", "127.0.0.1:1"): "transient: ",
        (*AUTO, "mistral"): ".*--tool-call-parser mistral .*tokenizer",
        ("--pipeline-parallel-size", "2"): "--pipeline-parallel-size 2 ",
        ("--runner", "pooling"): f"{ROOT}/elastic_daemon/models/tiny_moe is a pooling model",
        ("--max-model-len", "auto"): "ok",
        ("--data-parallel-size-local", "2"): "ok",
        ("--port", "9", "--shutdown-timeout", "10", "-dp", "8", "--elastic-ep-max-dp-size", "8"): "ok",
        ("--log-level", "ERROR"): "ok",
        ("--h11-max-header-count", "512", "--h11-max-incomplete-event-size", "9", "--enable-scale-out"): "ok",
        ("--tokens-only", "--enable-log-outputs", "--enable-moe-shared-loras", "--mm-encoder-only"): "ok",
        ("--enable-lora", "--enable-moe-shared-loras"): "--enable-moe-shared-loras True ",
        ("--api-ke", "x"): "--api-key: ",
    }
    answers = fork_server.run_for_json(
        "tests.contract.vllm_compat.config.checked_flags", json.dumps(list(cases)), timeout_s=280
    )
    for answer, (flags, expected) in zip(answers, cases.items(), strict=True):
        assert re.match(expected, answer), flags


@pytest.mark.parametrize(
    ("word", "daemon_flags", "vllm_flags"),
    [
        ("all", {"--max-ranks", "--port"}, {"--max-num-seqs", "--dtype"}),
        ("MAX_", {"--max-ranks"}, {"--max-num-seqs"}),
        ("ModelConfig", set(), {"--dtype"}),
    ],
)
def test_help_search_covers_daemon_and_vllm_flags(
    word: str,
    daemon_flags: set[str],
    vllm_flags: set[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(FlexibleArgumentParser, "_search_keyword", None)  # vLLM stores it on the class.
    assert run("serve", "org/model", f"--help={word}") == 0
    first, second = (set(part.split()) for part in capsys.readouterr().out.split(VLLM_HELP_INTRO))
    assert first & {"--max-ranks", "--port"} == daemon_flags
    assert second & {"--max-num-seqs", "--dtype"} == vllm_flags


def test_endpoint_plugin_is_reported_as_not_loaded(tmp_path, monkeypatch):
    (package := tmp_path / "routes-1.dist-info").mkdir()
    (package / "METADATA").write_text("Name: routes\n")
    (package / "entry_points.txt").write_text(f"[{ENDPOINT_PLUGINS_GROUP}]\nwanted = a:b\nother = a:c\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("VLLM_PLUGINS", "wanted")
    with capture_logs() as logs:
        validate_server_flags(parse_vllm_flags([]))
    assert [line["plugin"] for line in logs if line["event"] == "plugin_not_loaded"] == ["wanted"]
