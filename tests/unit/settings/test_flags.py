"""Tests the table of unsupported flags. tests/contract checks that vLLM has them and that its defaults pass."""

from typing import Any

import pytest

from elastic_daemon.settings.vllm_flags import (
    DAEMON_FLAGS,
    UNSUPPORTED_BY_DEVICE,
    UNSUPPORTED_FLAGS,
    UNSUPPORTED_LOAD_FORMATS,
    UnsupportedFlag,
    find_unsupported_flags,
)

TABLE = (*UNSUPPORTED_FLAGS, *UNSUPPORTED_BY_DEVICE["cpu"])


class Anything:
    """A value that no flag allows."""

    def __repr__(self) -> str:
        return "<anything>"


def ids(rule: UnsupportedFlag) -> str:
    return rule.flag


def test_each_flag_is_listed_once_and_with_a_reason() -> None:
    flags = [rule.flag for rule in TABLE]
    assert len(flags) == len(set(flags))
    assert not DAEMON_FLAGS & set(flags), "a flag is either read by the daemon or refused"
    for rule in TABLE:
        assert rule.reason and not rule.reason.endswith("."), rule.flag
        assert rule.option == "--" + rule.flag.replace("_", "-")


@pytest.mark.parametrize("rule", TABLE, ids=ids)
def test_error_has_option_value_and_reason(rule: UnsupportedFlag) -> None:
    assert find_unsupported_flags({rule.flag: Anything()}, "cpu") == [
        f"{rule.option} <anything> is not supported: {rule.reason}"
    ]


@pytest.mark.parametrize("rule", TABLE, ids=ids)
def test_allowed_values_pass(rule: UnsupportedFlag) -> None:
    assert rule.allowed
    for value in rule.allowed:
        assert find_unsupported_flags({rule.flag: value}, "cpu") == []


@pytest.mark.parametrize("device", UNSUPPORTED_BY_DEVICE)
def test_device_specific_flags(device: str) -> None:
    for rule in UNSUPPORTED_BY_DEVICE[device]:
        (text,) = find_unsupported_flags({rule.flag: Anything()}, device)
        assert text.endswith(rule.reason)


@pytest.mark.parametrize("name", UNSUPPORTED_LOAD_FORMATS)
def test_load_formats(name: str) -> None:
    (text,) = find_unsupported_flags({"load_format": name}, "cuda")
    assert text.startswith(f"--load-format {name} is not supported: ")
    assert find_unsupported_flags({"load_format": "auto"}, "cuda") == []


def test_all_unsupported_flags_are_reported_together() -> None:
    values: dict[str, Any] = {
        "pipeline_parallel_size": 2,
        "tensor_parallel_size": 2,
        "headless": True,
        "max_model_len": 1024,
        "dtype": "float32",
    }
    errors = find_unsupported_flags(values, "cuda")
    assert [text.split()[0] for text in errors] == ["--pipeline-parallel-size", "--headless"]


def test_absent_flags_pass() -> None:
    assert find_unsupported_flags({}, "cpu") == []


@pytest.mark.parametrize(
    ("flag", "value"),
    [("tensor_parallel_size", True), ("data_parallel_rank", 1), ("enable_sleep_mode", True), ("middleware", ["x.y"])],
)
def test_typical_values(flag: str, value: Any) -> None:
    if value is True and flag == "tensor_parallel_size":
        assert find_unsupported_flags({flag: value}, "cuda") == []  # this flag is not in the table
    else:
        assert len(find_unsupported_flags({flag: value}, "cpu")) == 1
