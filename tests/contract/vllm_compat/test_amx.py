"""CPU ranks on a simulated processor with AMX."""

from types import SimpleNamespace

import pytest
import torch
from vllm.config import AttentionConfig

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat import amx

pytestmark = pytest.mark.contract


def fake_processor(monkeypatch, *, has_amx, granted=True):
    requests = []
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: has_amx)
    monkeypatch.setattr(torch.cpu, "_init_amx", lambda: requests.append(True) or granted)
    return requests


def config(dtype, backend=None, mla=True):
    model = SimpleNamespace(use_mla=mla, dtype=dtype)
    return SimpleNamespace(model_config=model, attention_config=AttentionConfig(backend=backend))


@pytest.mark.parametrize("has_amx", [True, False])
def test_permission_is_requested_only_with_amx(monkeypatch, has_amx):
    requests = fake_processor(monkeypatch, has_amx=has_amx)
    amx.enable_amx(torch.bfloat16)
    assert bool(requests) == has_amx


def test_denied_permission_allows_only_float32(monkeypatch):
    fake_processor(monkeypatch, has_amx=True, granted=False)
    amx.enable_amx(torch.float32)
    with pytest.raises(ConfigError, match="--dtype float32"):
        amx.enable_amx(torch.bfloat16)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_mla_in_another_dtype_is_refused_with_a_hint(monkeypatch, dtype):
    torch_dtype = getattr(torch, dtype)
    fake_processor(monkeypatch, has_amx=True)
    with pytest.raises(ConfigError, match=f"--dtype {dtype}: .* add --attention-backend CPU_MLA"):
        amx.check_amx_config(config(torch_dtype))
    for valid in (config(torch_dtype, "CPU_MLA"), config(torch_dtype, mla=False), config(torch.bfloat16)):
        amx.check_amx_config(valid)
    fake_processor(monkeypatch, has_amx=False)
    amx.check_amx_config(config(torch_dtype))
