"""The daemon's tables of flag arities match vLLM's parser, and forwarded flags keep their meaning."""

import argparse
import contextlib
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.cli.commands import serve_multinode
from elastic_daemon.cli.commands.serve_argv import SHORT_FLAGS, daemon_flags, parse_serve_argv
from elastic_daemon.settings.early_flags import partition_flags, peek_flag, preparse_flags
from elastic_daemon.settings.resolve import table_to_flags, to_flag, to_vllm_key
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.settings.values import JSON_LIST_FLAGS
from elastic_daemon.settings.vllm_flag_names import ALL_FLAGS, NUMBER_FLAGS, TEXT_FLAGS
from elastic_daemon.settings.vllm_flags import (
    ATTACHED_VALUE_FLAGS,
    BOOLEAN_FLAGS,
    DAEMON_FLAGS,
    MULTI_VALUE_FLAGS,
    NON_NEGATABLE_FLAGS,
    OPTIONAL_VALUE_FLAGS,
    flag_arity,
)
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from tests.contract.rank.installed import LATER_FLAGS

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

ARITY_BY_NARGS = {None: (1, 1), 0: (0, 0), "?": (0, 1), "+": (1, sys.maxsize)}


@pytest.fixture(scope="module")
def flags() -> dict[str, argparse.Action]:
    return VLLM.make_arg_parser(FlexibleArgumentParser())._option_string_actions


def test_arity_of_every_flag_and_abbreviation_matches_vllm(flags: dict[str, argparse.Action]) -> None:
    """Flags that the daemon reads itself are excluded."""
    wrong = {}
    for flag in (flag for flag, action in flags.items() if action.dest not in DAEMON_FLAGS):
        for end in range(2, len(flag) + 1):
            candidates = {id(flags[option]) for option in flags if option.startswith(flag[:end])}
            if (end == len(flag) or len(candidates) == 1) and flag_arity(flag[:end]) != ARITY_BY_NARGS[
                flags[flag].nargs
            ]:
                wrong[flag[:end]] = flags[flag].nargs
    assert not wrong


def test_the_tables_name_flags_of_vllm(flags: dict[str, argparse.Action]) -> None:
    missing = {*map(to_flag, LATER_FLAGS), *([] if VLLM.has_runner_v1 else ["--disable-cascade-attn"])}
    assert {*BOOLEAN_FLAGS, *MULTI_VALUE_FLAGS, *OPTIONAL_VALUE_FLAGS} - missing <= flags.keys()
    assert {flag for flag in flags if len(flag) == 2} == {*ATTACHED_VALUE_FLAGS, "-h"} - {"-O"}, (
        "its parser replaces -O"
    )


def test_short_forms_of_daemon_flags_match_vllm(flags: dict[str, argparse.Action]) -> None:
    short = {flag: max(action.option_strings, key=len) for flag, action in flags.items() if flag[1] != "-"}
    assert SHORT_FLAGS == {flag: full for flag, full in short.items() if full[2:].replace("-", "_") in DAEMON_FLAGS}


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--max_model_len 4096 M", {"max_model_len": 4096}),
        ("--max-model-len=4k M", {"max_model_len": 4000}),
        ("-ep M -tp 2", {"enable_expert_parallel": True, "tensor_parallel_size": 2}),
        ("-O3 M", {"optimization_level": "3"}),
        ("-O 3 M", {"optimization_level": "3"}),
        ("-n2 M", {"nnodes": 2}),
        ("--compilation-config.mode 0 M", {"compilation_config.mode": 0}),
        ("-cc.mode=0 M", {"compilation_config.mode": 0}),
        ("""-cc '{"mode": 0}' M""", {"compilation_config.mode": 0}),
        ("--eplb_config.num_redundant_experts 2 M", {"eplb_config.num_redundant_experts": 2}),
        ("--served_model_name a b --no-enable-prefix-caching M", {"served_model_name": ["a", "b"]}),
    ],
)
def test_flags_mean_what_they_mean_to_vllm(line: str, expected: dict[str, Any]) -> None:
    parsed = parse_serve_argv(shlex.split(line), daemon_flags(make_parser(), "serve"))
    args = parse_vllm_flags(parsed.flags)
    assert (parsed.model, args.model_tag) == ("M", None)
    for name, value in expected.items():
        actual: Any = args
        for part in name.split("."):
            actual = getattr(actual, part)
        assert actual == value


@pytest.mark.parametrize(
    "words",
    [
        ("-tp=2",),
        ("--tensor-parallel_size=2",),
        ("-tp", "4", "--tensor", "2"),
        ("--config", "v.yaml"),
        ("-tp", "2", "--config", "v.yaml"),
        table_to_flags({"config": "v.yaml"}),
    ],
    ids=" ".join,
)
def test_early_parsing_agrees_with_vllm(
    words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("v.yaml").write_text("tensor_parallel_size: 8\nserved-model-name: [a, b]\n")
    size = parse_vllm_flags(["--model", "M", *words]).tensor_parallel_size
    assert size > 1 and peek_flag(words, "--tensor-parallel-size", "-tp") == str(size)


def test_non_negatable_flags_match_vllm(flags):
    named = {flag for flag in BOOLEAN_FLAGS & flags.keys() if flag.startswith("--")}
    assert NON_NEGATABLE_FLAGS == {flag for flag in named if f"--no-{flag[2:]}" not in flags}


def test_vllm_config_file_is_read_as_vllm_reads_it(tmp_path):
    (file := tmp_path / "v.yaml").write_text(
        """
        max-model-len: 4k
        gpu_memory_utilization: 0.5
        served-model-name: [a, 1]
        enforce-eager: true
        enable-prefix-caching: false
        disable-log-stats: false
        hf-token: false
        ignore-patterns: []
        eplb-config.window_size: 7
        compilation-config:
          cudagraph_mode: NONE
          pass_config: {fuse_norm_quant: false}
        """
    )
    ours = vars(parse_vllm_flags(SettingsSources({"config": file, "model": "M"}, {}).load().settings.vllm_flags))
    nested = vars(parse_vllm_flags(["--model", "M", "--config", str(file)]))
    loaded_by_vllm = VLLM.make_arg_parser(FlexibleArgumentParser()).load_config_file(str(file))
    assert ours == nested == vars(parse_vllm_flags(["--model", "M", *loaded_by_vllm]))
    assert (ours["max_model_len"], ours["eplb_config"].window_size) == (4000, 7)


def test_nested_config_file_is_read_as_written(tmp_path):
    (file := tmp_path / "v.yaml").write_text(
        "served-model-name: [1.10, no]\nrevision: 0123456\nseed: 010\nmax-num-seqs: 4\nallowed-origins: ['*']\n"
        "hf-overrides: {eps: 1e-5, name: '1.10'}\ncompilation-config.cudagraph_capture_sizes: [1, 2]\n"
    )
    args = parse_vllm_flags(["--max-num-seqs", "8", "--config", str(file)])
    assert (args.served_model_name, args.revision, args.seed, args.max_num_seqs) == (["1.10", "no"], "0123456", 10, 8)
    assert (args.allowed_origins, args.hf_overrides) == (["*"], {"eps": 1e-5, "name": "1.10"})
    assert args.compilation_config.cudagraph_capture_sizes == [1, 2]


def test_flag_types_match_vllm(flags: dict[str, argparse.Action]) -> None:
    def convert(action: argparse.Action, text: str) -> Any:
        with contextlib.suppress(Exception):
            return (action.type or str)(text)

    named = {flag: action for flag, action in flags.items() if flag.startswith("--")}
    assert not named.keys() - ALL_FLAGS
    for flag, action in named.items():
        is_number = type(convert(action, "7")) in (int, float) and convert(action, "{}") is None
        assert is_number == (flag in NUMBER_FLAGS), flag
        assert flag not in TEXT_FLAGS or convert(action, "null") == "null", flag
        assert flag not in JSON_LIST_FLAGS or convert(action, '["a"]') == ["a"], flag


def test_no_vllm_flag_is_mistaken_for_a_typo(flags: dict[str, argparse.Action]) -> None:
    for name in (flag[2:].replace("-", "_") for flag in flags if flag.startswith("--")):
        assert to_vllm_key(name, "v.yaml:1") == f"vllm.{name}"


def test_no_other_flag_is_mistaken_for_an_early_flag(flags: dict[str, argparse.Action]) -> None:
    parser = serve_multinode._make_multinode_parser()
    for flag in ("--model", "--tensor-parallel-size", "--load-format", "--root-path", "--hf-token"):
        parser.add_argument(flag)
    others = [flag for flag in flags if flag not in parser._option_string_actions and flag != "--config"]
    assert not partition_flags(others, parser._option_string_actions)[0]
    others.remove("-dp")  # `serve` has already removed it.
    assert preparse_flags(parser, others)[1] == others
