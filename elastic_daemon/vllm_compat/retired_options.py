"""Options that vLLM has given up because it now always does what they asked for.

Commands that are published for older versions have them still, and so do units that were written for these.
"""

from __future__ import annotations

import functools
import json
import os
from argparse import SUPPRESS, Action, ArgumentParser
from typing import Any, Final

import structlog

from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.speculation import RUNNER_VARIABLE

log = structlog.get_logger(__name__)

RETIRED_PASSES: Final = {"fuse_minimax_qk_norm": "the model does that by itself in this version of vLLM"}
"""Of `--compilation-config pass_config`, and why each is needed no more."""

NO_CASCADES: Final = "this version of vLLM has no cascade attention"
RETIRED_FLAGS: Final = {
    "--disable-cascade-attn": (0, NO_CASCADES),
    "--no-disable-cascade-attn": (0, NO_CASCADES),
    "--mamba-cache-mode": (1, "in this version of vLLM that follows from --enable-prefix-caching"),
}
"""How many values each takes, and why it does nothing where vLLM lacks it."""


class _Retired(Action):
    def __call__(self, *_: Any, **__: Any) -> None:
        log.warning("flag_without_effect", flag=self.option_strings[0], reason=self.const)


def drop_variables() -> None:
    """Those for which vLLM would refuse to start."""
    if not VLLM.has_runner_v1 and os.environ.pop(RUNNER_VARIABLE, None) is not None:
        log.warning("flag_without_effect", flag=RUNNER_VARIABLE, reason="this version of vLLM has one model runner")


def accept(parser: ArgumentParser) -> None:
    """Have the parser of vLLM's flags take them, however they are spelled."""
    for flag, (values, why) in RETIRED_FLAGS.items():
        if flag not in parser._option_string_actions:
            parser.add_argument(flag, action=_Retired, nargs=values, const=why, default=SUPPRESS, help=SUPPRESS)
    action = parser._option_string_actions["--compilation-config"]
    convert: Any = action.type

    @functools.wraps(convert)
    def without_retired(text: str) -> Any:
        return convert(_without(text))

    action.type = without_retired


def _without(text: str) -> str:
    try:
        config = json.loads(text)
        passes = config["pass_config"]
        retired = [name for name in RETIRED_PASSES if name in passes]
    except (ValueError, KeyError, TypeError):
        return text  # whatever it is, vLLM says what it thinks of it
    for name in retired:
        del passes[name]
        flag = f"--compilation-config pass_config.{name}"
        log.warning("flag_without_effect", flag=flag, reason=RETIRED_PASSES[name])
    return json.dumps(config) if retired else text
