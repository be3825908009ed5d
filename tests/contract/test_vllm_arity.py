"""How many words the flags of vLLM take, and what its parser makes of those that `serve` hands on."""

from __future__ import annotations

import argparse
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon.cli import make_parser, vllm_hosts
from elastic_daemon.cli.serve_line import SHORT_FLAGS, own_flags, read_line
from elastic_daemon.settings.early_flags import early_value, read_early, take_early
from elastic_daemon.settings.resolve import as_flags, engine_name, flag_of
from elastic_daemon.settings.sources import Sources
from elastic_daemon.settings.vllm_arity import LETTERS, PERHAPS_ONE, SEVERAL, SWITCHES, WITHOUT_OPPOSITE, words_taken
from elastic_daemon.settings.vllm_flags import OURS
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.configure import parse_flags
from tests.contract.installed import LATER_FLAGS

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

TAKEN = {None: (1, 1), 0: (0, 0), "?": (0, 1), "+": (1, sys.maxsize)}


@pytest.fixture(scope="module")
def flags() -> dict[str, argparse.Action]:
    return VLLM.make_arg_parser(FlexibleArgumentParser())._option_string_actions


def test_each_flag_and_each_abbreviation_takes_what_vllms_parser_gives_it(flags: dict[str, argparse.Action]) -> None:
    """But for those that the daemon reads itself."""
    wrong = {}
    for flag in (flag for flag, action in flags.items() if action.dest not in OURS):
        for end in range(2, len(flag) + 1):
            meant = {id(flags[it]) for it in flags if it.startswith(flag[:end])}
            if (end == len(flag) or len(meant) == 1) and words_taken(flag[:end]) != TAKEN[flags[flag].nargs]:
                wrong[flag[:end]] = flags[flag].nargs
    assert not wrong


def test_the_tables_name_flags_of_vllm(flags: dict[str, argparse.Action]) -> None:
    missing = {*map(flag_of, LATER_FLAGS), *([] if VLLM.has_runner_v1 else ["--disable-cascade-attn"])}
    assert {*SWITCHES, *SEVERAL, *PERHAPS_ONE} - missing <= flags.keys()
    assert {flag for flag in flags if len(flag) == 2} == {*LETTERS, "-h"} - {"-O"}, "its parser replaces -O"


def test_short_names_of_flags_that_the_daemon_reads(flags: dict[str, argparse.Action]) -> None:
    short = {flag: max(action.option_strings, key=len) for flag, action in flags.items() if flag[1] != "-"}
    assert SHORT_FLAGS == {flag: full for flag, full in short.items() if full[2:].replace("-", "_") in OURS}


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
    read = read_line(shlex.split(line), own_flags(make_parser(), "serve"))
    args = parse_flags(read.flags)
    assert (read.model, args.model_tag) == ("M", None)
    for name, value in expected.items():
        found: Any = args
        for part in name.split("."):
            found = getattr(found, part)
        assert found == value


@pytest.mark.parametrize(
    "words",
    [
        ("-tp=2",),
        ("--tensor-parallel_size=2",),
        ("-tp", "4", "--tensor", "2"),
        ("--config", "v.yaml"),
        ("-tp", "2", "--config", "v.yaml"),
        as_flags({"config": "v.yaml"}),
    ],
    ids=" ".join,
)
def test_what_is_read_early_is_what_vllm_reads(
    words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("v.yaml").write_text("tensor_parallel_size: 8\nserved-model-name: [a, b]\n")
    size = parse_flags(["--model", "M", *words]).tensor_parallel_size
    assert size > 1 and early_value(words, "--tensor-parallel-size", "-tp") == str(size)


def test_which_switches_have_no_opposite(flags):
    named = {flag for flag in SWITCHES & flags.keys() if flag.startswith("--")}
    assert WITHOUT_OPPOSITE == {flag for flag in named if f"--no-{flag[2:]}" not in flags}


def test_the_file_of_vllm_means_what_it_means_to_vllm(tmp_path):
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
    ours = vars(parse_flags(Sources({"config": file, "model": "M"}, {}).load().settings.vllm_flags))
    theirs = vars(parse_flags(["--model", "M", "--config", str(file)]))
    assert ours == theirs
    assert (ours["max_model_len"], ours["eplb_config"].window_size) == (4000, 7)


def test_no_flag_of_vllm_passes_for_a_slip_in_a_file(flags: dict[str, argparse.Action]) -> None:
    for name in (flag[2:].replace("-", "_") for flag in flags if flag.startswith("--")):
        assert engine_name(name, "v.yaml:1") == f"vllm.{name}"


def test_no_other_flag_passes_for_one_that_is_read_early(flags: dict[str, argparse.Action]) -> None:
    parser = vllm_hosts._parser()
    for flag in ("--model", "--tensor-parallel-size", "--load-format", "--root-path", "--hf-token"):
        parser.add_argument(flag)
    others = [flag for flag in flags if flag not in parser._option_string_actions and flag != "--config"]
    assert not take_early(others, parser._option_string_actions)[0]
    others.remove("-dp")  # `serve` has taken it from the command line
    assert read_early(parser, others)[1] == others
