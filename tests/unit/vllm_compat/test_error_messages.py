"""vLLM's errors are reduced to one line with the location and the reason."""

import pytest

from elastic_daemon.vllm_compat.error_messages import hub_cache_hint, summarize_message

USAGE = "usage: serve [-h] [--a A]\n             [--b B]\n"
LINK = "    For further information visit https://errors.pydantic.dev/2.14/v/enum\n"


@pytest.mark.parametrize(
    ("message", "summary"),
    [
        ("", ""),
        (f"{USAGE}serve: error: unrecognized arguments: --c\n", "unrecognized arguments: --c"),
        (f"{USAGE}serve: error: argument --a: invalid int value: 'x'\n", "argument --a: invalid int value: 'x'"),
        (
            f"{USAGE}serve: error: argument --cc: 2 validation errors for Config\nmode\n  Input should be 0 "
            f"[type=enum, input_value=77, input_type=int]\n{LINK}pass.x\n  Unexpected keyword argument [type=u, "
            f"input_value=True, input_type=bool]\n{LINK}",
            "argument --cc: mode: Input should be 0; pass.x: Unexpected keyword argument",
        ),
        (
            "1 validation error for ModelConfig\n  Value error, no such repository [type=value_error, input_value=a]\n"
            + LINK,
            "no such repository",
        ),
        ("1 validation error for ModelConfig", ""),
        ("the first line\nand more", "the first line"),
    ],
)
def test_summary_has_location_and_reason(message: str, summary: str) -> None:
    assert summarize_message(message) == summary


def test_unwritable_cache_gets_a_hint() -> None:
    assert "HF_HOME" in hub_cache_hint("PermissionError at /.cache when downloading acme/model.")
    assert "HF_HOME" in hub_cache_hint("[Errno 30] Read-only file system: '/.cache'")
    assert not hub_cache_hint("acme/model is not a valid model identifier")
