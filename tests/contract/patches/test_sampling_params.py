"""The faster check of `extra_args` accepts and rejects what vLLM's does."""

import pytest
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams

from elastic_daemon.patches import sampling_params

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.fixture(autouse=True)
def patched():
    sampling_params.install()


@pytest.mark.parametrize("value", [2**64 - 1, [-(2**63)], "\ud800", object()], ids=["max", "min", "text", "object"])
def test_other_values_are_accepted_even_if_they_cannot_be_encoded(value):
    assert SamplingParams(extra_args={"a": value}).extra_args == {"a": value}


@pytest.mark.parametrize("value", [2**64, [{"b": -(2**63) - 1}], {2**64: 1}, [object(), 2**64]])
def test_integer_beyond_64_bits_is_rejected(value):
    with pytest.raises(VLLMValidationError) as raised:
        SamplingParams(extra_args={"a": value})
    assert raised.value.parameter == "extra_args"


def test_encodable_values_are_not_walked_in_python():
    class Unwalkable(list):
        def __iter__(self):
            raise AssertionError

    assert len(SamplingParams(extra_args={"a": Unwalkable([1, 2])}).extra_args["a"]) == 2
