"""Published `vllm serve` commands for large MoE models, and how the daemon handles each.

The flags are those of the sources, plus the ones that Dynamo's operator adds for multi-node deployments. Host names,
directories and shell variables have concrete values here. Add commands that users report, and their models to
`published_models.py`.
"""

import io
import re
import shlex
from argparse import Namespace
from contextlib import redirect_stderr
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

from vllm.distributed import nixl_utils

from elastic_daemon.cli import entrypoint
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings import sources as settings_sources
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.settings.vllm_flags import find_unsupported_flags
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.kv_transfer import connectors
from tests.contract.models.published_models import DRAFTING, MODELS

GITHUB = "https://github.com"
VLLM_DOCS = f"[vLLM]({GITHUB}/vllm-project/vllm/blob/main/docs/serving/expert_parallel_deployment.md)"
RECIPES = f"[vLLM's recipes]({GITHUB}/vllm-project/recipes/blob/main/models/{{}})"
DYNAMO = f"[Dynamo]({GITHUB}/ai-dynamo/dynamo/blob/main/recipes/{{}})"
LLMD = f"[llm-d]({GITHUB}/llm-d/llm-d/blob/main/guides/wide-ep-lws/modelserver/{{}})"

IN_BLOCKS, FP4 = "FP8 in blocks", "FP8 and FP4"


@dataclass(frozen=True)
class Published:
    """`flags` is everything after `vllm serve`. `weights` is the checkpoint's expert format, which no flag shows."""

    model: str
    gpus: str
    weights: str
    source: str
    flags: str

    def refused(self) -> list[str]:
        """Return the flags that the daemon refuses on GPUs with the `cuda` extra's vLLM. Raises ConfigError."""
        args = self._parsed()
        flags_refused = [sentence.partition(" ")[0] for sentence in find_unsupported_flags(vars(args), "cuda")]
        if (error := _kv_transfer_error(args)) is not None:
            flags_refused.append(str(error).partition(":")[0])
        return [f"`{flag}`" for flag in flags_refused]

    def outcome(self) -> str:
        try:
            refused = self.refused()
        except ConfigError as error:
            reason = str(error).partition("argument ")[2].partition(": ")[2] or str(error)
            return f"vLLM 0.32 refuses it too: {reason.partition(' (choose')[0].strip()}"
        if refused:
            return f"refused: {', '.join(refused)}"
        return "passes, with `--hosts-key`" if self._has_hosts else "passes"

    @property
    def _has_hosts(self) -> bool:
        return "hosts" in self.gpus

    @property
    def model_id(self) -> str:
        return self.flags.split()[0]

    def settings(self, directory: Path | None = None) -> Settings:
        """Return the head node's settings, with the models under `directory`. Raises ConfigError."""
        taken: list[SettingsSources] = []

        def take(sources: SettingsSources, _) -> int:
            taken.append(sources)
            return 0

        flags = shlex.split(self.flags)
        if directory is not None:
            flags = [word.replace(name, str(directory / name)) for word in flags for name in (_named(word),)]
        stderr = io.StringIO()
        with redirect_stderr(stderr), mock.patch("elastic_daemon.cli.commands.serve.run_serve", take):
            try:
                key = ("--hosts-key", "hosts.pem") if self._has_hosts else ()
                entrypoint.main(["serve", *flags, *key])
            except SystemExit as exited:
                if exited.code:
                    raise ConfigError(stderr.getvalue()) from exited
        sources = replace(taken[0], flags={**taken[0].flags, "device": "cuda"})
        with mock.patch.object(settings_sources, "count_visible_gpus", return_value=1 if "servers" in self.gpus else 8):
            return sources.load().settings

    def _parsed(self) -> Namespace:
        """Return the flags as vLLM receives them from `elastic-daemon serve`."""
        settings = self.settings()
        args = parse_vllm_flags(settings.vllm_flags)
        if args.data_parallel_size_local == settings.data_parallel_size:
            args.data_parallel_size_local = None
        return args


def _named(word: str) -> str:
    """Return the model that an argument names, or a string that matches nothing."""
    return next((name for name in (*MODELS, *DRAFTING) if re.search(f"{re.escape(name)}(?![\\w.-])", word)), "\0")


def _kv_transfer_error(args: Namespace) -> ConfigError | None:
    """Return why the command's KV transfer is refused, assuming that its packages are installed."""
    with mock.patch.object(nixl_utils, "NixlWrapper", object):
        try:
            connectors.adjust_kv_transfer_args(args, "cuda")
        except ConfigError as error:
            return error
    return None


PUBLISHED = (
    Published(
        "DeepSeek-V3 and R1",
        "8",
        IN_BLOCKS,
        VLLM_DOCS,
        "deepseek-ai/DeepSeek-V3-0324 --tensor-parallel-size 1 --data-parallel-size 8 --enable-expert-parallel",
    ),
    Published(
        "Qwen3-Coder-480B",
        "8",
        IN_BLOCKS,
        RECIPES.format("Qwen/Qwen3-Coder-480B-A35B-Instruct.yaml"),
        "Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8 --max-model-len 131072 --enable-expert-parallel "
        "--data-parallel-size 8 --enable-auto-tool-choice --tool-call-parser qwen3_coder",
    ),
    Published(
        "DeepSeek-V3.2",
        "8",
        IN_BLOCKS,
        RECIPES.format("deepseek-ai/DeepSeek-V3.2.yaml"),
        "deepseek-ai/DeepSeek-V3.2 -dp 8 --enable-expert-parallel",
    ),
    Published(
        "Qwen3.5-397B",
        "8",
        IN_BLOCKS,
        RECIPES.format("Qwen/Qwen3.5-397B-A17B.yaml"),
        "Qwen/Qwen3.5-397B-A17B-FP8 -dp 8 --enable-expert-parallel --language-model-only --reasoning-parser qwen3 "
        "--enable-prefix-caching",
    ),
    Published(
        "MiniMax-M2",
        "8",
        IN_BLOCKS,
        RECIPES.format("MiniMaxAI/MiniMax-M2.yaml"),
        "MiniMaxAI/MiniMax-M2 --data-parallel-size 8 --enable-expert-parallel --tool-call-parser minimax_m2 "
        "--reasoning-parser minimax_m2 --enable-auto-tool-choice "
        """--compilation-config '{"mode":3,"pass_config":{"fuse_minimax_qk_norm":true}}'""",
    ),
    Published(
        "DeepSeek-V3, balanced",
        "8",
        IN_BLOCKS,
        VLLM_DOCS,
        "deepseek-ai/DeepSeek-V3-0324 --tensor-parallel-size 1 --data-parallel-size 8 --enable-expert-parallel "
        """--enable-eplb --eplb-config '{"window_size":1000,"step_interval":3000,"num_redundant_experts":2}'""",
    ),
    Published(
        "DeepSeek-V3",
        "16 on 2 hosts",
        IN_BLOCKS,
        VLLM_DOCS,
        "deepseek-ai/DeepSeek-V3-0324 --all2all-backend deepep_low_latency --tensor-parallel-size 1 "
        "--enable-expert-parallel --data-parallel-size 16 --data-parallel-size-local 8 "
        "--data-parallel-address 192.168.1.100 --data-parallel-rpc-port 13345 --api-server-count=8",
    ),
    Published(
        "Kimi-K2",
        "16 on 2 hosts",
        IN_BLOCKS,
        RECIPES.format("moonshotai/Kimi-K2-Instruct.yaml"),
        "moonshotai/Kimi-K2-Instruct --port 8000 --served-model-name kimi-k2 --trust-remote-code "
        "--data-parallel-size 16 --data-parallel-size-local 8 --data-parallel-address 192.168.1.100 "
        "--data-parallel-rpc-port 13345 --enable-expert-parallel --max-num-batched-tokens 8192 --max-num-seqs 256 "
        "--gpu-memory-utilization 0.85 --enable-auto-tool-choice --tool-call-parser kimi_k2",
    ),
    Published(
        "DeepSeek-V4-Pro, on AMD",
        "8",
        FP4,
        VLLM_DOCS,
        "deepseek-ai/DeepSeek-V4-Pro --tensor-parallel-size 1 --data-parallel-size 8 --enable-expert-parallel "
        "--all2all-backend mori",
    ),
    Published(
        "DeepSeek-V4-Pro",
        "8",
        FP4,
        DYNAMO.format("deepseek-v4/deepseek-v4-pro/vllm/agg-h200-agentic/deploy.yaml"),
        "deepseek-ai/DeepSeek-V4-Pro --trust-remote-code --kv-cache-dtype fp8 --block-size 256 "
        "--tensor-parallel-size 8 --enable-expert-parallel --max-model-len 86016 --max-num-seqs 128 "
        "--max-num-batched-tokens 16384 --gpu-memory-utilization 0.94 --no-enable-flashinfer-autotune "
        "--moe-backend marlin --tokenizer-mode deepseek_v4 --enable-prefix-caching "
        """--compilation-config '{"mode":0,"cudagraph_mode":"FULL_DECODE_ONLY","max_cudagraph_capture_size":128}'""",
    ),
    Published(
        "DeepSeek-V4-Pro, on B200",
        "8",
        FP4,
        RECIPES.format("deepseek-ai/DeepSeek-V4-Pro.yaml"),
        "deepseek-ai/DeepSeek-V4-Pro-0813 --trust-remote-code --kv-cache-dtype fp8 --block-size 256 "
        "--tensor-parallel-size 8 --enable-expert-parallel --moe-backend deep_gemm_mega_moe "
        "--attention_config.indexer_kv_dtype=mxfp4 --tokenizer-mode deepseek_v4 --tool-call-parser deepseek_v4 "
        "--enable-auto-tool-choice --reasoning-parser deepseek_v4 "
        """--compilation-config '{"cudagraph_mode":"FULL_AND_PIECEWISE","custom_ops":["all"]}'""",
    ),
    Published(
        "GLM-5",
        "8",
        IN_BLOCKS,
        RECIPES.format("zai-org/GLM-5.yaml"),
        "zai-org/GLM-5-FP8 --tensor-parallel-size 8 --speculative-config.method mtp "
        "--speculative-config.num_speculative_tokens 3 --tool-call-parser glm47 --reasoning-parser glm47 "
        "--enable-auto-tool-choice --chat-template-content-format=string --served-model-name glm-5-fp8",
    ),
    Published(
        "Kimi-K2.5, decode",
        "4",
        "NVFP4",
        RECIPES.format("moonshotai/Kimi-K2.5.yaml"),
        "nvidia/Kimi-K2.5-NVFP4 --trust-remote-code --kv-cache-dtype fp8 --data-parallel-size 4 "
        "--enable-expert-parallel --port 8002 --block-size 64 --all2all-backend flashinfer_nvlink_one_sided "
        """--compilation-config '{"cudagraph_mode":"FULL_DECODE_ONLY"}' --kv-transfer-config """
        """'{"kv_connector":"NixlConnector","kv_role":"kv_consumer","kv_load_failure_policy":"fail"}'""",
    ),
    Published(
        "DeepSeek-R1, decode",
        "16 on 2 hosts",
        IN_BLOCKS,
        LLMD.format("gpu/vllm-deepseek-r1-0528/base/decode.yaml"),
        "deepseek-ai/DeepSeek-R1-0528 --port 8200 --disable-access-log-for-endpoints=/health,/metrics "
        "--data-parallel-multi-port-external-lb --data-parallel-supervisor-port=8208 --enable-expert-parallel "
        "--tensor-parallel-size 1 --max-num-batched-tokens 256 --max-num-seqs 256 --data-parallel-size 16 "
        "--data-parallel-size-local 8 --data-parallel-address 192.168.1.100 --data-parallel-rpc-port 5555 "
        "--data-parallel-start-rank 0 --enable-dbo --dbo-decode-token-threshold 32 "
        """--kv_transfer_config '{"kv_connector":"NixlConnector","kv_role":"kv_both"}' """
        "--all2all-backend deepep_low_latency --moe-backend deep_gemm",
    ),
    Published(
        "DeepSeek-V4-Pro, decode",
        "8 on 2 hosts",
        FP4,
        LLMD.format("gpu/vllm-deepseek-v4/base/decode.yaml"),
        "deepseek-ai/DeepSeek-V4-Pro --port 8200 --tokenizer-mode deepseek_v4 --gpu-memory-utilization 0.85 "
        "--trust-remote-code --api-server-count 1 --data-parallel-hybrid-lb --enable-expert-parallel "
        "--enable-ep-weight-filter --tensor-parallel-size 1 --data-parallel-size 8 --data-parallel-size-local 4 "
        "--data-parallel-address 192.168.1.100 --data-parallel-rpc-port 5555 --data-parallel-start-rank 0 "
        """--kv_transfer_config '{"kv_connector":"NixlConnector","kv_role":"kv_consumer"}' """
        "--max-num-batched-tokens 512 --max-num-seqs 512 --max-cudagraph-capture-size 512 --block-size 256 "
        """--kv-cache-dtype fp8 --compilation-config '{"cudagraph_mode":"FULL_DECODE_ONLY","mode":0}'""",
    ),
    Published(
        "DeepSeek-V3, decode on AMD",
        "16 on 2 hosts",
        IN_BLOCKS,
        LLMD.format("amd/vllm-deepseek-v3/base/decode.yaml"),
        "deepseek-ai/DeepSeek-V3 --port 8200 --api-server-count 8 --data-parallel-hybrid-lb --enable-expert-parallel "
        "--tensor-parallel-size 1 --data-parallel-size 16 --data-parallel-size-local 8 "
        "--data-parallel-address 192.168.1.100 --data-parallel-rpc-port 29560 --data-parallel-start-rank 0 "
        "--all2all-backend mori_low_latency --block-size 16 --gpu-memory-utilization 0.58 --max-model-len 32768 "
        """--no-enable-prefix-caching --compilation-config '{"cudagraph_mode":"FULL_DECODE_ONLY"}' """
        """--kv-transfer-config '{"kv_connector":"MoRIIOConnector","kv_role":"kv_consumer"}'""",
    ),
    Published(
        "DeepSeek-R1, decode",
        "16 on 2 hosts",
        IN_BLOCKS,
        DYNAMO.format("deepseek-r1/vllm/disagg/deploy_hopper_16gpu.yaml"),
        "deepseek-ai/DeepSeek-R1 --all2all-backend deepep_low_latency --data-parallel-hybrid-lb "
        "--tensor-parallel-size 1 --data-parallel-size 16 --enable-expert-parallel --max-model-len 16384 "
        "--data-parallel-size-local 8 --data-parallel-start-rank 0 --data-parallel-address 192.168.1.100 "
        "--data-parallel-rpc-port 13445 "
        "--enable-dbo --dbo-decode-token-threshold 32 --async-scheduling --enable-eplb --max-num-seqs 512 "
        """--eplb-config '{"window_size":"1000","step_interval":"3000","num_redundant_experts":"32"}' """
        """--compilation_config '{"custom_ops":["+rms_norm"],"cudagraph_mode":"FULL_DECODE_ONLY"}'""",
    ),
    Published(
        "DeepSeek-V4-Flash",
        "4",
        FP4,
        DYNAMO.format("deepseek-v4/deepseek-v4-flash/vllm/agg-h200-agentic/deploy.yaml"),
        "deepseek-ai/DeepSeek-V4-Flash --trust-remote-code --kv-cache-dtype fp8 --block-size 256 "
        "--data-parallel-size 4 --tensor-parallel-size 1 --enable-expert-parallel --max-num-seqs 64 "
        "--moe-backend marlin --tokenizer-mode deepseek_v4 --attention-backend FLASHINFER_MLA "
        """--speculative-config '{"method":"mtp","num_speculative_tokens":1}' """
        """--compilation-config '{"cudagraph_mode":"FULL_AND_PIECEWISE","custom_ops":["all"]}'""",
    ),
    Published(
        "gpt-oss-120b",
        "8 servers of 1",
        "MXFP4",
        DYNAMO.format("gpt-oss-120b/vllm/agg-h200-agentic/deploy.yaml"),
        "openai/gpt-oss-120b --trust-remote-code --quantization=mxfp4 --moe-backend=flashinfer_cutlass "
        "--kv-cache-dtype=fp8 --max-model-len=131072 --gpu-memory-utilization=0.9 --tensor-parallel-size=1 "
        "--max-num-seqs=256 --max-num-batched-tokens=32768 --enable-chunked-prefill --enable-prefix-caching "
        "--async-scheduling --enable-flashinfer-autotune "
        """--speculative-config='{"method":"eagle3","model":"nvidia/gpt-oss-120b-Eagle3-v3","""
        """"num_speculative_tokens":3}' """
        """--kv-transfer-config='{"kv_connector":"SimpleCPUOffloadConnector","kv_role":"kv_both"}'""",
    ),
)
