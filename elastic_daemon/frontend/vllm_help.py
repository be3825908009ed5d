"""Prints vLLM's help for its server flags, on behalf of the CLI, which does not import vLLM itself."""

import contextlib

from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon.vllm_compat.by_version import VLLM


def print_vllm_help(flag: str) -> None:
    """Print the output of `vllm serve FLAG`, where `flag` is `--help=WORD`."""
    parser = VLLM.make_arg_parser(FlexibleArgumentParser(prog="vllm serve"))
    with contextlib.suppress(SystemExit):
        parser.parse_args([flag])
