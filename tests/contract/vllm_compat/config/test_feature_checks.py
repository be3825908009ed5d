"""Models and nested options that the daemon refuses or overrides."""

import contextlib
import json
import shutil
from types import SimpleNamespace

import pytest
import structlog
from transformers import ZayaConfig
from vllm.config import EngramConfig, EPLBConfig
from vllm.config.attention import HiSparseConfig
from vllm.config.watermarking import WatermarkConfig

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config import feature_overrides
from elastic_daemon.vllm_compat.config.accept_or_refuse import (
    build_deployment,
    check_eplb_config,
    check_library_versions,
    check_supported_features,
)
from elastic_daemon.vllm_compat.config.rank import get_required_config
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.models.families import with_tokenizer
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]
on_runner_v2 = pytest.mark.skipif(VLLM.has_runner_v1, reason="on CPU this vLLM refuses it itself")


def configured(*flags, model=BUNDLED_MODEL, ranks=2):
    return build_deployment(["--model", str(model), *flags], ranks, ranks - 1, "cpu").config


@on_runner_v2
def test_diffusion_model_is_refused(tmp_path):
    model = shutil.copytree(BUNDLED_MODEL, tmp_path / "model")
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"canvas_length": 8}))
    with pytest.raises(ConfigError, match=r"scheduler \(Diffusion"):
        configured("--diffusion-config", '{"canvas_length": 8}', model=model)


@on_runner_v2
def test_refused_feature_is_also_refused_as_a_nested_option():
    with pytest.raises(ConfigError, match="--aux-output-config is not supported"):
        configured("--aux-output-config", '{"enable_return_routed_experts": true}')


def test_weight_prefetching_is_allowed_only_for_a_single_rank():
    flags = ("--offload-group-size", "2")
    assert configured(*flags, ranks=1).offload_config.prefetch.offload_group_size == 2
    with pytest.raises(ConfigError, match="--offload-group-size is not supported"):
        configured(*flags)


@needs(V0_36)
def test_eplb_placement_options_are_refused():
    with pytest.raises(ConfigError, match="initial_placement is not supported"):
        configured("--enable-eplb", "--eplb-config", '{"initial_placement": "plan.npz"}')
    frozen = ("--eplb-config", '{"rebalance": false}')
    with pytest.raises(ConfigError, match="rebalance false is not supported"):
        configured(*frozen)
    assert not configured(*frozen, ranks=1).parallel_config.enable_eplb


def test_hisparse_is_refused():
    """vLLM 0.36 adds its connectors implicitly."""
    config = configured()
    config.scheduler_config.scheduler_cls = None
    config.attention_config.hisparse_config = HiSparseConfig()
    with pytest.raises(ConfigError, match="hisparse_config is not supported"):
        check_supported_features(config, single_process=True)


def test_engram_shared_memory_is_refused_by_the_daemon():
    """vLLM's own error would ask for more than one rank, although the daemon has two."""
    with pytest.raises(ConfigError, match="dp_shared_memory is not supported"):
        configured("--engram-config", '{"dp_shared_memory": true}')


def test_engram_table_across_ranks_is_refused():
    config = configured()
    config.scheduler_config.scheduler_cls = None
    config.engram_config = EngramConfig()
    check_supported_features(config, single_process=False)
    config.engram_config = EngramConfig(embedding_across_dp=True)
    with pytest.raises(ConfigError, match="--engram-config embedding_across_dp"):
        check_supported_features(config, single_process=False)


def test_transformers_backend_refuses_stateful_layers(tmp_path):
    ZayaConfig(num_hidden_layers=2, architectures=["ZayaForCausalLM"]).save_pretrained(tmp_path)
    shutil.copy(BUNDLED_MODEL / "model.safetensors", with_tokenizer(tmp_path))
    with pytest.raises(ConfigError, match=r"\(hybrid\).*--model-impl transformers"):
        configured("--model-impl", "transformers", "--max-model-len", "64", model=tmp_path, ranks=1)
    assert configured("--model-impl", "transformers").model_config.using_transformers_backend()


@pytest.mark.parametrize(
    ("options", "ignored"),
    [({"window_size": 10, "policy": "default"}, []), ({"communicator": "nixl"}, ["--eplb-config communicator"])],
)
def test_ignored_eplb_options_are_logged(options, ignored):
    with structlog.testing.capture_logs() as logs:
        configured("--eplb-config", json.dumps(options))
    assert [line["flag"] for line in logs if line["event"] == "flag_without_effect"] == ignored


@pytest.mark.parametrize(("capability", "ranks", "stays_off"), [(100, 2, False), (90, 2, True), (100, 1, True)])
def test_fp8_quant_kernel_is_forced_on_blackwell_with_peers(monkeypatch, capability, ranks, stays_off):
    monkeypatch.setattr(feature_overrides, "current_platform", SimpleNamespace(has_device_capability=capability.__ge__))
    with structlog.testing.capture_logs() as logs:
        config = configured("--compilation-config", '{"custom_ops": ["-quant_fp8", "-rms_norm"]}', ranks=ranks)
    assert "-rms_norm" in config.compilation_config.custom_ops
    assert ("-quant_fp8" in config.compilation_config.custom_ops) == stays_off
    assert any("quant_fp8" in line.get("flag", "") for line in logs) != stays_off


@pytest.mark.parametrize(
    ("options", "hits", "at_risk"),
    [({"sconv_kernel_size": 4}, True, True), ({"sconv_kernel_size": 4}, False, False), ({}, True, False)],
)
def test_hybrid_kv_cache_is_kept_for_convolutions(options, hits, at_risk):
    flags = ("--hf-overrides", json.dumps(options), f"--{'' if hits else 'no-'}enable-prefix-caching")
    with structlog.testing.capture_logs() as logs:
        config = configured("--disable-hybrid-kv-cache-manager", *flags)
    replaced = at_risk and patches.is_needed("scheduler.unwritten_blocks")
    assert config.scheduler_config.disable_hybrid_kv_cache_manager is not replaced
    assert sum(line.get("flag") == "--disable-hybrid-kv-cache-manager" for line in logs) == replaced


def test_draft_redundant_experts_option_is_cleared(monkeypatch):
    """vLLM 0.36 would demand --enable-eplb for it, even if that flag is given."""
    monkeypatch.setattr(type(VLLM), "missing_options", {"initial_placement": None, "rebalance": True})
    eplb_config = SimpleNamespace(**vars(EPLBConfig()) | {"draft_num_redundant_experts": 0})
    with structlog.testing.capture_logs() as logs:
        check_eplb_config(eplb_config, single_process=False)
    assert eplb_config.draft_num_redundant_experts is None
    assert [line["flag"] for line in logs] == ["--eplb-config draft_num_redundant_experts"]


def test_watermark_keys_are_compared_without_being_revealed():
    config = configured()

    def required(key):
        config.watermark_config = WatermarkConfig(key=key)  # The flag would need a runner that CPUs may lack.
        return set(get_required_config(config))

    first = required(1 << 63)
    [(name, value)] = first - required((1 << 63) + 1)
    assert "--watermark-config" in name
    assert len(value) <= 4, "a longer digest could reveal the key"


@needs(V0_36)
def test_watermark_key_file_is_compared_by_content(tmp_path):
    def required(**watermark):
        return get_required_config(configured("--watermark-config", json.dumps(watermark)))

    file = tmp_path / "key"
    file.write_text("7\n")
    first = required(key_file=str(file))
    file.write_text("8\n")
    assert first != required(key_file=str(file)) == required(key=8)


@pytest.mark.parametrize("kv_sources", [[], [0]])
def test_model_with_shared_kv_layers_replays_its_whole_context(tmp_path, kv_sources):
    model = shutil.copytree(BUNDLED_MODEL, tmp_path / "model")
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"kv_source_layer_ids": kv_sources}))
    assert configured(model=model, ranks=1).cache_config.swa_bounded_replay is (not kv_sources)


@pytest.mark.parametrize(
    ("torch_version", "nccl", "ranks_per_gpu", "encoder_graphs", "refusal"),
    [
        ("2.11.0+cu130", "2.28.9", 1, False, None),
        ("2.11.0+cu130", "2.28.9", 2, False, "--ranks-per-gpu needs NCCL"),
        ("2.11.0+cu130", "2.30.7", 2, False, None),
        ("2.11.0+cu130", "2.30.7", 1, True, "cudagraph_mm_encoder needs torch"),
        ("2.14.0", "2.30.7", 2, True, None),
    ],
)
def test_features_that_need_newer_libraries(monkeypatch, torch_version, nccl, ranks_per_gpu, encoder_graphs, refusal):
    monkeypatch.setattr("torch.__version__", torch_version)
    monkeypatch.setattr("elastic_daemon.vllm_compat.versions.get_nccl_version", lambda: nccl)
    config = SimpleNamespace(compilation_config=SimpleNamespace(cudagraph_mm_encoder=encoder_graphs))
    with pytest.raises(ConfigError, match=refusal) if refusal else contextlib.nullcontext():
        check_library_versions(config, ranks_per_gpu)
