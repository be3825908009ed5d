"""What a processor with AMX changes for ranks on CPU. Most tests only say that it has that."""

from types import SimpleNamespace

import pytest
import torch
from vllm.config import AttentionConfig

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat import amx

pytestmark = pytest.mark.contract


def processor(monkeypatch, *, has, granted=True):
    asked = []
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: has)
    monkeypatch.setattr(torch.cpu, "_init_amx", lambda: asked.append(True) or granted)
    return asked


def config(dtype, backend=None, latent=True):
    model = SimpleNamespace(use_mla=latent, dtype=dtype)
    return SimpleNamespace(model_config=model, attention_config=AttentionConfig(backend=backend))


@pytest.mark.parametrize("has", [True, False])
def test_linux_is_asked_where_there_is_something_to_ask_for(monkeypatch, has):
    asked = processor(monkeypatch, has=has)
    amx.enable_amx(torch.bfloat16)
    assert bool(asked) == has


def test_a_refusal_leaves_float32(monkeypatch):
    processor(monkeypatch, has=True, granted=False)
    amx.enable_amx(torch.float32)
    with pytest.raises(ConfigError, match="take --dtype float32"):
        amx.enable_amx(torch.bfloat16)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_latent_attention_in_another_dtype_is_refused_with_the_way_out(monkeypatch, dtype):
    wanted = getattr(torch, dtype)
    processor(monkeypatch, has=True)
    with pytest.raises(ConfigError, match=f"--dtype {dtype}: .* add --attention-backend CPU_MLA"):
        amx.check_amx_config(config(wanted))
    for fine in (config(wanted, "CPU_MLA"), config(wanted, latent=False), config(torch.bfloat16)):
        amx.check_amx_config(fine)
    processor(monkeypatch, has=False)
    amx.check_amx_config(config(wanted))
