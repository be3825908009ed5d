"""MoE kernels that cannot be aborted after a loss are replaced."""

import pytest
import structlog

from elastic_daemon.vllm_compat.config import feature_overrides
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags

pytestmark = pytest.mark.contract

SPECULATIVE_CONFIG = '{"method":"mtp","num_speculative_tokens":1,"moe_backend":"%s"}'


@pytest.mark.parametrize(
    ("flag", "value", "replaced"),
    [
        ("--moe-backend", "deep_gemm_mega_moe", True),
        ("--moe-backend", "flashinfer-moe-ep-cutedsl", True),
        ("--moe-backend", "batched_triton", True),
        ("--moe-backend", "marlin", False),
        ("--kernel-config.moe_backend", "aiter_mega_moe", True),
        ("--kernel-config.moe_backend", "triton", False),
        ("--speculative-config", SPECULATIVE_CONFIG % "deep_gemm_mega_moe", True),
        ("--speculative-config", SPECULATIVE_CONFIG % "triton", False),
    ],
)
def test_kernels_with_their_own_all2all_are_replaced(flag: str, value: str, replaced: bool) -> None:
    args, original = parse_vllm_flags([flag, value]), parse_vllm_flags([flag, value])
    with structlog.testing.capture_logs() as logs:
        feature_overrides.replace_unsupported_moe_backends(args)
    assert [line["flag"].partition(" ")[0] for line in logs] == [flag.partition(".")[0]] * replaced
    chosen = {args.moe_backend, args.kernel_config.moe_backend, (args.speculative_config or {}).get("moe_backend")}
    assert not chosen & feature_overrides.FUSED_ALL2ALL_BACKENDS
    assert (vars(args) == vars(original)) != replaced
