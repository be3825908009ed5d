"""The table of refused flags against vLLM's own parser."""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import re
from pathlib import Path

import pytest
import structlog
import vllm
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend import dry_run, openai_app
from elastic_daemon.settings.reference import MASK, SECRET_ENGINE_FLAGS, mask_flags
from elastic_daemon.settings.vllm_flags import (
    DAEMON_FLAGS,
    IGNORED_FLAGS,
    SUPPORTED_SERVER_FLAGS,
    UNSUPPORTED_BY_DEVICE,
    UNSUPPORTED_FLAGS,
    UNSUPPORTED_LOAD_FORMATS,
    UnsupportedFlag,
    find_ignored_flags,
    find_misplaced_security_flags,
    find_unsupported_flags,
)
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config import server_flags
from elastic_daemon.vllm_compat.config.build import DP_SYNC_INTERVAL, parse_vllm_flags, resolve_expert_slots
from tests.contract.rank.installed import LATER_FLAGS

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

TABLE = tuple(
    refusal for refusal in (*UNSUPPORTED_FLAGS, *UNSUPPORTED_BY_DEVICE["cpu"]) if refusal.flag not in LATER_FLAGS
)


@pytest.fixture(scope="module")
def parser() -> argparse.ArgumentParser:
    return VLLM.make_arg_parser(FlexibleArgumentParser())


def options(parser: argparse.ArgumentParser) -> dict[str, list[str]]:
    return {action.dest: list(action.option_strings) for action in parser._actions}


@pytest.mark.parametrize("refusal", TABLE, ids=lambda r: r.flag)
def test_vllm_has_the_flag(parser: argparse.ArgumentParser, refusal: UnsupportedFlag) -> None:
    assert refusal.option in options(parser)[refusal.flag]


@pytest.mark.parametrize(
    ("redundant", "slots", "said"),
    [
        (32, 36, ["no_loss_survivable"]),
        (2, 33, ["flag_replaced", "no_loss_survivable"]),
        (40, 37, []),
        (41, 38, ["flag_replaced"]),
    ],
)
def test_redundant_experts_fill_the_slots_of_all_ranks(redundant: int, slots: int, said: list[str]) -> None:
    with structlog.testing.capture_logs() as logs:
        assert resolve_expert_slots(256, 8, survive_losses=2, redundant=redundant) == slots
    assert [line["event"] for line in logs] == said


def test_more_losses_than_can_be_survived_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"--survive-losses 4: .*can survive 0 to 3 losses"):
        resolve_expert_slots(16, 4, survive_losses=4, redundant=0)


@pytest.mark.parametrize("flag", sorted(DAEMON_FLAGS))
def test_vllm_has_the_flags_that_we_read(parser: argparse.ArgumentParser, flag: str) -> None:
    assert flag in options(parser)


def test_each_flag_of_vllms_server_is_judged(parser: argparse.ArgumentParser) -> None:
    """The daemon has a server of its own: what it does not honour must be refused, or concern nothing here."""
    judged = [*DAEMON_FLAGS, *SUPPORTED_SERVER_FLAGS, *IGNORED_FLAGS, *(refusal.flag for refusal in UNSUPPORTED_FLAGS)]
    assert len(judged) == len(set(judged)), "each in one table"
    assert {
        field.name for field in dataclasses.fields(importlib.import_module(VLLM.cli_args_module).FrontendArgs)
    } <= set(judged)
    assert {*SUPPORTED_SERVER_FLAGS, *IGNORED_FLAGS} - LATER_FLAGS <= options(parser).keys()
    assert not LATER_FLAGS & options(parser).keys()


GOES_BY_FLAGS = (
    "entrypoints/launchers/api_server/app_state.py",
    f"{VLLM.cli_args_module.removeprefix('vllm.').replace('.', '/')}.py",
    "entrypoints/generate/api_router.py",
    "entrypoints/openai/*/api_router.py",
    "entrypoints/serve/exception_handling/handlers/*.py",
    "entrypoints/serve/instrumentator/offline_docs.py",
    "entrypoints/serve/tokenize/api_router.py",
    "entrypoints/mcp/tool_server.py",
)
"""What runs here of vLLM's server."""


def test_flags_are_honoured_by_code_that_runs_here() -> None:
    root = Path(vllm.__file__).parent
    files = [path for pattern in GOES_BY_FLAGS for path in root.glob(pattern)]
    ours = [Path(str(module.__file__)) for module in (dry_run, openai_app, server_flags)]
    source = "".join(path.read_text(encoding="utf-8") for path in (*files, *ours))
    source = source.partition("class BaseFrontendArgs")[0] + source.partition("def resolve_default_chat")[2]
    honoured = SUPPORTED_SERVER_FLAGS - LATER_FLAGS
    assert not [name for name in honoured if not re.search(rf'args[.,] ?"?{name}\b|"{name}"', source)]


def test_what_changes_nothing_is_known_with_its_reason(parser: argparse.ArgumentParser) -> None:
    defaults = vars(parser.parse_args([]))
    assert find_ignored_flags(defaults, defaults) == {}
    given = vars(parser.parse_args(["--disable-uvicorn-access-log", "--all2all-backend", "mori_low_latency"]))
    assert list(find_ignored_flags(given, defaults)) == ["disable_uvicorn_access_log", "all2all_backend"]
    given = vars(parser.parse_args(["--enable-dbo", "--uvicorn-log-level", "debug"]))
    assert list(find_ignored_flags(given, defaults)) == ["uvicorn_log_level", "enable_dbo"]
    assert list(find_ignored_flags(vars(parser.parse_args(["--enable-moe-shared-loras"])), defaults)) == [
        "enable_moe_shared_loras"
    ]
    assert find_ignored_flags(vars(parser.parse_args(["--enable-moe-shared-loras", "--enable-lora"])), defaults) == {}


@pytest.mark.parametrize("flag", ["--distributed-timeout-seconds", "--cpu-distributed-timeout-seconds"])
def test_who_gives_vllms_groups_more_time_is_told_what_counts_here(parser: argparse.ArgumentParser, flag: str) -> None:
    (why,) = find_ignored_flags(vars(parser.parse_args([flag, "1800"])), vars(parser.parse_args([]))).values()
    assert "--start-timeout" in why


@pytest.mark.parametrize("arguments", [["--api-ke", "x"], ["-dp", "8"], ["--host=0.0.0.0"], ["--port", "1"]])
def test_flags_of_the_daemon_do_not_get_lost_among_vllms(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    defaults = vars(parser.parse_args([]))
    assert find_misplaced_security_flags(defaults, defaults) == []
    given = vars(parser.parse_args(arguments))
    if arguments[0] == "--api-ke":
        assert (find_misplaced_security_flags(given, defaults), find_ignored_flags(given, defaults)) == (
            ["--api-key"],
            {},
        )
    else:
        (why,) = find_ignored_flags(given, defaults).values()
        assert why.startswith("the daemon reads this itself") and not find_misplaced_security_flags(given, defaults)


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_defaults_are_never_refused(parser: argparse.ArgumentParser, device: str) -> None:
    assert find_unsupported_flags(vars(parser.parse_args([])), device) == []


@pytest.mark.parametrize(
    "arguments",
    [
        ["--pipeline-parallel-size=2"],
        ["--decode-context-parallel-size", "2"],
        ["--enable-sleep-mode"],
        ["--data-parallel-external-lb"],
        ["--data-parallel-hybrid-lb"],
        ["--data-parallel-rank", "1"],
        ["--data-parallel-size-local", "2"],
        ["--data-parallel-backend", "ray"],
        ["--nnodes", "2"],
        ["--headless"],
        ["--enable-elastic-ep"],
        ["--enable-fault-tolerance"],
        ["--distributed-executor-backend", "ray"],
        ["--worker-cls", "my.Worker"],
        ["--scheduler-cls", "my.Scheduler"],
        ["--additional-config", '{"a": 1}'],
        ["--enable-moe-shared-loras"],
        ["--enable-tower-connector-lora"],
        ["--middleware", "my.Middleware"],
        ["--uds", "/tmp/x"],
        ["--grpc"],
        ["--async-scheduling"],
        ["--quantization", "fp8"],
        ["--load-format", "dummy"],
    ],
    ids=lambda arguments: arguments[0],
)
def test_refused_as_a_person_would_write_it(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    (text,) = find_unsupported_flags(vars(parser.parse_args(arguments)), "cpu")
    assert text.startswith(f"{arguments[0].partition('=')[0]} ")


@pytest.mark.parametrize(
    "arguments",
    [
        ["--kv-offloading-size", "1"],
        ["--kv-transfer-config", '{"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}'],
    ],
)
def test_blocks_may_leave_a_rank(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    values = vars(parser.parse_args(arguments))
    assert find_unsupported_flags(values, "cpu") == find_unsupported_flags(values, "cuda") == []


@pytest.mark.parametrize("flag", ["--tensor-parallel-size", "-tp"])
def test_a_rank_may_have_several_devices(parser: argparse.ArgumentParser, flag: str) -> None:
    values = vars(parser.parse_args([flag, "2"]))
    assert find_unsupported_flags(values, "cpu") == find_unsupported_flags(values, "cuda") == []


@pytest.mark.parametrize(
    "arguments",
    [
        ["--max-model-len", "512", "--dtype", "float32"],
        ["--api-server-count", "1"],
        ["--tensor-parallel-size", "1"],
        ["--no-enable-prefix-caching"],
        ["--no-async-scheduling"],
        ["--load-format", "safetensors"],
        ["--reasoning-parser", "qwen3", "--enable-auto-tool-choice", "--tool-call-parser", "hermes"],
    ],
    ids=lambda arguments: arguments[0],
)
def test_other_flags_pass(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    assert find_unsupported_flags(vars(parser.parse_args(arguments)), "cpu") == []


def test_the_format_of_weights_may_be_said_on_gpus(parser: argparse.ArgumentParser) -> None:
    values = vars(parser.parse_args(["--quantization", "awq"]))
    assert find_unsupported_flags(values, "cuda") == []
    assert find_unsupported_flags(values, "cpu")


def test_load_formats_are_vllms(parser: argparse.ArgumentParser) -> None:
    for name in UNSUPPORTED_LOAD_FORMATS:
        assert parser.parse_args(["--load-format", name]).load_format == name


@pytest.mark.parametrize(("arguments", "steps"), [([], DP_SYNC_INTERVAL), (["--dp-sync-interval", "16"], 16)])
def test_engines_agree_more_often_than_vllm_has_them_unless_told(arguments: list[str], steps: int) -> None:
    assert parse_vllm_flags(arguments).dp_sync_interval == steps


@pytest.mark.parametrize("flag", sorted(SECRET_ENGINE_FLAGS))
def test_no_abbreviation_of_a_secret_flag_is_a_flag_of_its_own(parser: argparse.ArgumentParser, flag: str) -> None:
    """`mask_flags` hides what any of them is given. The parser does take those that are not ambiguous."""
    known = {option for spellings in options(parser).values() for option in spellings}
    full = "--" + flag.replace("_", "-")
    taken = 0
    for end in range(3, len(full)):
        short = full[:end]
        assert short not in known
        assert mask_flags([short, "x"]) == [short, MASK]
        if [option for option in known if option.startswith(short)] == [full]:
            assert getattr(parser.parse_args([short, "x"]), flag) in ("x", ["x"])
            taken += 1
    assert taken


@pytest.mark.parametrize(
    ("slip", "meant"),
    [("--survive-loses", "--survive-losses"), ("--max-model-length", "--max-model-len"), ("--zz", "")],
)
def test_a_slip_is_told_with_what_was_meant(slip: str, meant: str) -> None:
    with pytest.raises(ConfigError) as error:
        parse_vllm_flags([f"{slip}=1"])
    assert str(error.value).endswith(f"{slip}=1" + (f"; did you mean {meant}?" if meant else ""))
