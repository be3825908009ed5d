"""The daemon's tables of supported, ignored and refused flags match vLLM's parser."""

import argparse
import dataclasses
import importlib
import re
from pathlib import Path

import pytest
import structlog
import vllm
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon.api import edge, route_policy
from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend import dry_run, http_server, openai_app
from elastic_daemon.settings.reference import MASK, SECRET_ENGINE_FLAGS, mask_flags
from elastic_daemon.settings.schema import BUNDLED_MODEL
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
from elastic_daemon.vllm_compat.config import accept_or_refuse, server_flags
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment, resolve_expert_slots
from elastic_daemon.vllm_compat.config.build import DP_SYNC_INTERVAL, parse_vllm_flags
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
    ("redundant", "slots", "events"),
    [
        (32, 36, []),
        (2, 33, ["flag_replaced"]),
        (40, 37, []),
        (41, 38, ["flag_replaced"]),
    ],
)
def test_redundant_experts_fill_the_slots_of_all_ranks(redundant: int, slots: int, events: list[str]) -> None:
    with structlog.testing.capture_logs() as logs:
        assert resolve_expert_slots(256, 8, survive_losses=2, redundant=redundant) == slots
    assert [line["event"] for line in logs] == events


def test_too_many_survive_losses_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"--survive-losses 4: .*0 to 3"):
        resolve_expert_slots(16, 4, survive_losses=4, redundant=0)


@pytest.mark.parametrize("flag", sorted(DAEMON_FLAGS))
def test_vllm_has_the_daemon_flags(parser: argparse.ArgumentParser, flag: str) -> None:
    assert flag in options(parser)


def test_every_server_flag_is_classified(parser: argparse.ArgumentParser) -> None:
    """The daemon has its own server, so each flag must be supported, ignored or refused."""
    classified = [
        *DAEMON_FLAGS,
        *SUPPORTED_SERVER_FLAGS,
        *IGNORED_FLAGS,
        *(refusal.flag for refusal in UNSUPPORTED_FLAGS),
    ]
    assert len(classified) == len(set(classified)), "a flag is in two tables"
    assert {
        field.name for field in dataclasses.fields(importlib.import_module(VLLM.cli_args_module).FrontendArgs)
    } <= set(classified)
    assert {*SUPPORTED_SERVER_FLAGS, *IGNORED_FLAGS} - LATER_FLAGS <= options(parser).keys()
    assert not LATER_FLAGS & options(parser).keys()


FLAG_READERS = (
    "entrypoints/launchers/api_server/app_state.py",
    f"{VLLM.cli_args_module.removeprefix('vllm.').replace('.', '/')}.py",
    "entrypoints/generate/api_router.py",
    "entrypoints/openai/*/api_router.py",
    "entrypoints/serve/exception_handling/handlers/*.py",
    "entrypoints/serve/instrumentator/offline_docs.py",
    "entrypoints/serve/tokenize/api_router.py",
    "entrypoints/mcp/tool_server.py",
)
"""The parts of vLLM's server that the daemon runs."""


def test_supported_flags_are_read_by_code_that_runs() -> None:
    root = Path(vllm.__file__).parent
    files = [path for pattern in FLAG_READERS for path in root.glob(pattern)]
    ours = [
        Path(str(module.__file__))
        for module in (accept_or_refuse, dry_run, edge, http_server, openai_app, route_policy, server_flags)
    ]
    source = "".join(path.read_text(encoding="utf-8") for path in (*files, *ours))
    source = source.partition("class BaseFrontendArgs")[0] + source.partition("def resolve_default_chat")[2]
    supported = SUPPORTED_SERVER_FLAGS - LATER_FLAGS
    assert not [name for name in supported if not re.search(rf'args[.,] ?"?{name}\b|"{name}"', source)]


def test_ignored_flags_are_found(parser: argparse.ArgumentParser) -> None:
    defaults = vars(parser.parse_args([]))
    assert find_ignored_flags(defaults, defaults) == {}
    given = vars(parser.parse_args(["--all2all-backend", "mori_low_latency"]))
    assert list(find_ignored_flags(given, defaults)) == ["all2all_backend"]
    assert list(find_ignored_flags(vars(parser.parse_args(["--enable-moe-shared-loras"])), defaults)) == [
        "enable_moe_shared_loras"
    ]
    assert find_ignored_flags(vars(parser.parse_args(["--enable-moe-shared-loras", "--enable-lora"])), defaults) == {}


@pytest.mark.parametrize("flag", ["--distributed-timeout-seconds", "--cpu-distributed-timeout-seconds"])
def test_distributed_timeouts_point_to_start_timeout(parser: argparse.ArgumentParser, flag: str) -> None:
    (reason,) = find_ignored_flags(vars(parser.parse_args([flag, "1800"])), vars(parser.parse_args([]))).values()
    assert "--start-timeout" in reason


def test_abbreviated_security_flag_is_detected(parser: argparse.ArgumentParser) -> None:
    defaults = vars(parser.parse_args([]))
    assert find_misplaced_security_flags(defaults, defaults) == []
    assert find_misplaced_security_flags(vars(parser.parse_args(["--api-ke", "x"])), defaults) == ["--api-key"]


@pytest.mark.parametrize(
    ("arguments", "warned"),
    [
        ("--enable-elastic-ep --enable-fault-tolerance --elastic-ep-max-dp-size 4 --port 1 --device-ids 0,1", []),
        ("--distributed-executor-backend ray", ["--distributed-executor-backend ray"]),
        ("--async-scheduling", ["--async-scheduling"]),
        ("--no-enable-eplb", ["--no-enable-eplb"]),
        ("--fault-tolerance-config.engine_recovery_timeout_sec 5", ["--fault-tolerance-config"]),
    ],
)
def test_flags_that_the_daemon_implements_leave_vllms_own_version_off(arguments: str, warned: list[str]) -> None:
    with structlog.testing.capture_logs() as logs:
        parallel = build_deployment(
            ["--model", str(BUNDLED_MODEL), *arguments.split()], 2, 1, "cpu"
        ).config.parallel_config
    assert [line["flag"] for line in logs if "flag" in line] == warned
    assert not parallel.enable_elastic_ep and not parallel.enable_fault_tolerance and parallel.enable_eplb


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
        ["--distributed-executor-backend", "external_launcher"],
        ["--worker-cls", "my.Worker"],
        ["--scheduler-cls", "my.Scheduler"],
        ["--additional-config", '{"a": 1}'],
        ["--enable-moe-shared-loras"],
        ["--enable-tower-connector-lora"],
        ["--middleware", "my.Middleware"],
        ["--uds", "/tmp/x"],
        ["--grpc"],
        ["--quantization", "fp8"],
        ["--load-format", "dummy"],
    ],
    ids=lambda arguments: arguments[0],
)
def test_unsupported_flags_are_refused_by_name(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    (text,) = find_unsupported_flags(vars(parser.parse_args(arguments)), "cpu")
    assert text.startswith(f"{arguments[0].partition('=')[0]} ")


@pytest.mark.parametrize(
    "arguments",
    [
        ["--kv-offloading-size", "1"],
        ["--kv-transfer-config", '{"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}'],
    ],
)
def test_kv_transfer_flags_pass(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    values = vars(parser.parse_args(arguments))
    assert find_unsupported_flags(values, "cpu") == find_unsupported_flags(values, "cuda") == []


@pytest.mark.parametrize("flag", ["--tensor-parallel-size", "-tp"])
def test_tensor_parallel_size_passes(parser: argparse.ArgumentParser, flag: str) -> None:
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


def test_quantization_flag_passes_only_on_gpus(parser: argparse.ArgumentParser) -> None:
    values = vars(parser.parse_args(["--quantization", "awq"]))
    assert find_unsupported_flags(values, "cuda") == []
    assert find_unsupported_flags(values, "cpu")


def test_unsupported_load_formats_exist_in_vllm(parser: argparse.ArgumentParser) -> None:
    for name in UNSUPPORTED_LOAD_FORMATS:
        assert parser.parse_args(["--load-format", name]).load_format == name


@pytest.mark.parametrize(("arguments", "steps"), [([], DP_SYNC_INTERVAL), (["--dp-sync-interval", "16"], 16)])
def test_dp_sync_interval_default_can_be_overridden(arguments: list[str], steps: int) -> None:
    assert parse_vllm_flags(arguments).dp_sync_interval == steps


@pytest.mark.parametrize("flag", sorted(SECRET_ENGINE_FLAGS))
def test_abbreviations_of_secret_flags_are_masked(parser: argparse.ArgumentParser, flag: str) -> None:
    """The parser accepts unambiguous abbreviations, so `mask_flags` must hide their values too."""
    known = {option for spellings in options(parser).values() for option in spellings}
    full = "--" + flag.replace("_", "-")
    accepted = 0
    for end in range(3, len(full)):
        short = full[:end]
        assert short not in known
        assert mask_flags([short, "x"]) == [short, MASK]
        if [option for option in known if option.startswith(short)] == [full]:
            assert getattr(parser.parse_args([short, "x"]), flag) in ("x", ["x"])
            accepted += 1
    assert accepted


@pytest.mark.parametrize(
    ("typo", "suggestion"),
    [("--survive-loses", "--survive-losses"), ("--max-model-length", "--max-model-len"), ("--zz", "")],
)
def test_typo_gets_a_suggestion(typo: str, suggestion: str) -> None:
    with pytest.raises(ConfigError) as error:
        parse_vllm_flags([f"{typo}=1"])
    assert str(error.value).endswith(f"{typo}=1" + (f"; did you mean {suggestion}?" if suggestion else ""))
