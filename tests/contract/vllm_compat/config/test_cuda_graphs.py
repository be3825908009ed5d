"""CUDA graph modes of ranks whose group may change."""

from types import SimpleNamespace
from typing import Any

import pytest
import structlog
from vllm.compilation.breakable_cudagraph import is_breakable_cudagraph_enabled
from vllm.config import CompilationMode, CUDAGraphMode

from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.config.cuda_graphs import (
    MOE_OPS,
    configure_cuda_graphs,
    configure_tp_graphs,
    ensure_piecewise_graphs,
    piecewise_graphs_have_collectives,
    split_graphs_at_moe,
)
from elastic_daemon.vllm_compat.imports.breakable_graphs import BREAKABLE_CUDAGRAPH_ENV
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm, needs(V0_36)]


def fake_config(tp_size: int, compilation: Any, adapters: Any = None) -> Any:
    return SimpleNamespace(
        compilation_config=compilation,
        lora_config=adapters,
        speculative_config=None,
        parallel_config=SimpleNamespace(tensor_parallel_size=tp_size),
        model_config=SimpleNamespace(enforce_eager=False),
        kernel_config=SimpleNamespace(enable_jit_warmup=True),
    )


@pytest.mark.parametrize(
    ("given", "expected", "warns"),
    [
        (None, None, False),
        ("NONE", "NONE", False),
        ("PIECEWISE", "PIECEWISE", False),
        ("FULL", "FULL_AND_PIECEWISE", True),
        ("FULL_DECODE_ONLY", "FULL_AND_PIECEWISE", True),
        ("FULL_AND_PIECEWISE", "FULL_AND_PIECEWISE", False),
    ],
)
def test_piecewise_graphs_are_always_enabled(given: str | None, expected: str | None, warns: bool) -> None:
    arguments = [] if given is None else [f"--compilation-config.cudagraph_mode={given}"]
    compilation = parse_vllm_flags(arguments).compilation_config
    with structlog.testing.capture_logs() as logs:
        ensure_piecewise_graphs(compilation)
    assert getattr(compilation.cudagraph_mode, "name", None) == expected
    assert [line["event"] for line in logs] == ["flag_replaced"] * warns


@pytest.mark.parametrize(
    ("split_at", "requested", "expected", "warns"),
    [
        (["vllm::unified_attention_with_output"], "PIECEWISE", "PIECEWISE", False),
        ([], "PIECEWISE", "NONE", True),
        (None, "PIECEWISE", "NONE", True),
        ([], "NONE", "NONE", False),
    ],
)
def test_graphs_are_split_at_moe_layers_or_disabled(
    split_at: list[str] | None, requested: str, expected: str, warns: bool
) -> None:
    compilation = parse_vllm_flags([f"--compilation-config.cudagraph_mode={requested}"]).compilation_config
    compilation.splitting_ops = split_at
    with structlog.testing.capture_logs() as logs:
        split_graphs_at_moe(compilation)
    assert compilation.cudagraph_mode.name == expected
    assert expected == "NONE" or set(MOE_OPS) <= set(compilation.splitting_ops or [])
    assert [line["event"] for line in logs] == ["flag_replaced"] * warns


def test_breakable_graphs_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_USE_BREAKABLE_CUDAGRAPH", "1")
    compilation = parse_vllm_flags(["--compilation-config.cudagraph_mode=PIECEWISE"]).compilation_config
    split_graphs_at_moe(compilation)
    assert compilation.cudagraph_mode.name == "PIECEWISE"


@pytest.mark.parametrize("single_node", [False, True])
def test_worker_nodes_keep_full_graphs_and_get_piecewise_graphs_without_collectives(single_node: bool) -> None:
    compilation = parse_vllm_flags(["--compilation-config.cudagraph_mode=FULL_AND_PIECEWISE"]).compilation_config
    compilation.splitting_ops = ["vllm::unified_attention_with_output"]
    config = fake_config(1, compilation)
    with structlog.testing.capture_logs() as logs:
        configure_cuda_graphs(config, single_node=single_node)
    assert compilation.cudagraph_mode.name == "FULL_AND_PIECEWISE"
    assert piecewise_graphs_have_collectives(config) == single_node
    assert not logs


@pytest.mark.parametrize(
    ("given", "expected", "warns"),
    [
        (None, "FULL_DECODE_ONLY", False),
        ("NONE", "NONE", False),
        ("FULL_DECODE_ONLY", "FULL_DECODE_ONLY", False),
        ("FULL", "FULL_DECODE_ONLY", True),
    ],
)
@pytest.mark.parametrize("single_node", [False, True])
def test_tp_ranks_use_full_decode_graphs(given: str | None, expected: str, warns: bool, single_node: bool) -> None:
    arguments = [] if given is None else [f"--compilation-config.cudagraph_mode={given}"]
    compilation = parse_vllm_flags(arguments).compilation_config
    with structlog.testing.capture_logs() as logs:
        configure_tp_graphs(compilation)
        configure_cuda_graphs(fake_config(2, compilation), single_node=single_node)
    assert compilation.cudagraph_mode.name == expected
    assert compilation.mode == CompilationMode.NONE
    assert [line["event"] for line in logs] == ["flag_replaced"] * warns


def test_tp_ranks_with_adapters_run_eagerly() -> None:
    compilation = parse_vllm_flags([]).compilation_config
    configure_tp_graphs(compilation)
    config = fake_config(2, compilation, adapters="some")
    with structlog.testing.capture_logs() as logs:
        configure_cuda_graphs(config)
    assert (compilation.cudagraph_mode, config.model_config.enforce_eager) == (CUDAGraphMode.NONE, True)
    assert config.kernel_config.enable_jit_warmup
    assert [line["event"] for line in logs] == ["flag_replaced"]


@pytest.mark.parametrize("given", ["PIECEWISE", "FULL_AND_PIECEWISE"])
def test_tp_ranks_use_piecewise_graphs_on_request(monkeypatch: pytest.MonkeyPatch, given: str) -> None:
    monkeypatch.setenv(BREAKABLE_CUDAGRAPH_ENV, "0")
    compilation = parse_vllm_flags([f"--compilation-config.cudagraph_mode={given}"]).compilation_config
    config = fake_config(2, compilation)
    configure_tp_graphs(compilation)
    configure_cuda_graphs(config)
    assert compilation.cudagraph_mode.name == "FULL_AND_PIECEWISE"
    assert is_breakable_cudagraph_enabled(compilation)
    assert piecewise_graphs_have_collectives(config)
