"""The table of refused flags. That vLLM knows them, and that its defaults pass, is checked in tests/contract."""

from __future__ import annotations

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


def ids(refusal: UnsupportedFlag) -> str:
    return refusal.flag


def test_each_flag_is_listed_once_and_with_a_reason() -> None:
    flags = [refusal.flag for refusal in TABLE]
    assert len(flags) == len(set(flags))
    assert not DAEMON_FLAGS & set(flags), "a flag is either read by the daemon or refused"
    for refusal in TABLE:
        assert refusal.reason and not refusal.reason.endswith("."), refusal.flag
        assert refusal.option == "--" + refusal.flag.replace("_", "-")


@pytest.mark.parametrize("refusal", TABLE, ids=ids)
def test_a_refusal_names_option_value_and_reason(refusal: UnsupportedFlag) -> None:
    assert find_unsupported_flags({refusal.flag: Anything()}, "cpu") == [
        f"{refusal.option} <anything> is not supported: {refusal.reason}"
    ]


@pytest.mark.parametrize("refusal", TABLE, ids=ids)
def test_allowed_values_pass(refusal: UnsupportedFlag) -> None:
    assert refusal.allowed
    for value in refusal.allowed:
        assert find_unsupported_flags({refusal.flag: value}, "cpu") == []


@pytest.mark.parametrize("device", UNSUPPORTED_BY_DEVICE)
def test_each_device_has_limits_and_reasons_of_its_own(device: str) -> None:
    for refusal in UNSUPPORTED_BY_DEVICE[device]:
        (text,) = find_unsupported_flags({refusal.flag: Anything()}, device)
        assert text.endswith(refusal.reason)


@pytest.mark.parametrize("name", UNSUPPORTED_LOAD_FORMATS)
def test_load_formats(name: str) -> None:
    (text,) = find_unsupported_flags({"load_format": name}, "cuda")
    assert text.startswith(f"--load-format {name} is not supported: ")
    assert find_unsupported_flags({"load_format": "auto"}, "cuda") == []


def test_all_problems_are_told_at_once_and_others_pass() -> None:
    values: dict[str, Any] = {
        "pipeline_parallel_size": 2,
        "tensor_parallel_size": 2,
        "headless": True,
        "max_model_len": 1024,
        "dtype": "float32",
    }
    found = find_unsupported_flags(values, "cuda")
    assert [text.split()[0] for text in found] == ["--pipeline-parallel-size", "--headless"]


def test_a_flag_that_was_not_parsed_is_not_refused() -> None:
    assert find_unsupported_flags({}, "cpu") == []


@pytest.mark.parametrize(
    ("flag", "value"),
    [("tensor_parallel_size", True), ("data_parallel_rank", 1), ("enable_sleep_mode", True), ("middleware", ["x.y"])],
)
def test_values_a_person_would_give(flag: str, value: Any) -> None:
    if value is True and flag == "tensor_parallel_size":
        assert find_unsupported_flags({flag: value}, "cuda") == []  # True == 1, and both mean one
    else:
        assert len(find_unsupported_flags({flag: value}, "cpu")) == 1


def test_gpus_are_not_chosen_by_device_ids():
    assert (
        find_unsupported_flags({"device_ids": [0]}, "cuda")
        == find_unsupported_flags({"device_ids": None}, "cuda")
        == []
    )
    (refusal,) = find_unsupported_flags({"device_ids": [2, 3]}, "cuda")
    assert refusal.startswith("--device-ids [2, 3] is not supported")
    assert "CUDA_VISIBLE_DEVICES" in refusal
