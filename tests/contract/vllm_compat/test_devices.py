"""vLLM's behavior when a rank selects its GPU by UUID."""

import ast
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import vllm

from elastic_daemon.vllm_compat.config import build

pytestmark = pytest.mark.contract


def test_a_gpu_may_be_visible_by_uuid() -> None:
    """The source is parsed, because importing it needs the CUDA build."""
    source = Path(vllm.__file__).with_name("platforms") / "cuda.py"
    [function] = [
        member
        for node in ast.parse(source.read_text(encoding="utf-8")).body
        if isinstance(node, ast.ClassDef) and node.name == "NvmlCudaPlatform"
        for member in node.body
        if isinstance(member, ast.FunctionDef) and member.name == "device_control_id_to_physical_device_id"
    ]
    assert "nvmlDeviceGetHandleByUUID" in ast.unparse(function)


@pytest.mark.parametrize(("device", "index"), [(None, 0), (1, 1), ("cuda:1", 1), (torch.device("cuda", 1), 1)])
def test_capability_is_known_without_initializing_cuda(
    monkeypatch: pytest.MonkeyPatch, device: Any, index: int
) -> None:
    driver = SimpleNamespace(get_device_capability=lambda index: SimpleNamespace(major=9, minor=index))
    monkeypatch.setattr(build, "current_platform", driver)
    monkeypatch.setattr(torch.cuda, "get_device_capability", None)  # Restores the original afterwards.
    monkeypatch.setattr(build, "os", SimpleNamespace(environ={}))
    build.avoid_cuda_init()
    assert build.os.environ == {"CUTE_DSL_ARCH": "sm_90a"}
    assert torch.cuda.get_device_capability(device) == (9, index)
