"""No state of an aborted step survives in vLLM's models and model runners.

The tables list each attribute that vLLM's sources keep, under the reason why an aborted step leaves nothing in it. An
unlisted one comes from a new vLLM version: find out what reads it, and reset it in `rank/worker/abort_cleanup.py` or in
a runner's `_clear_request_state`.
"""

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from elastic_daemon.rank.worker.abort_cleanup import STEP_STATE_RESETS, ModelStepState
from elastic_daemon.rank.worker.base import ElasticModelRunner
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.engine.step_writes import held, written_in_steps
from tests.contract.rank.installed import has

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

HARMLESS = {
    "computed from the configuration or the weights alone": {
        "B12xExperts._plans",
        "FlashInferB12xExperts._wrapper",
        "FourierRotaryEmbedding.cos_sin_cache",
        "FourierRotaryEmbedding.update_cache",
        "FusedMoEQuantConfig._ocp_mx_scheme",
        "Gemma3nForConditionalGeneration._audio_padding_toks_cache",
        "Gemma4ForConditionalGeneration._suppress_token_ids_cache",
        "Glm5NextLinearAttention._merged_conv_weight",
        "Indexer._wp_fp32",
        "InklingLogitsProcessor._logits_zero",
        "InklingSinkExperts._unit",
        "InklingSinkExpertsLinear._col_expert",
        "LinearScalingRotaryEmbedding._scaling_factor_to_offset",
        "MLAAttention._chunked_prefill_workspace_size",
        "MSACutlassDecodePlanCache.plans",
        "MiniMaxVLPatchEmbed.patch_embedding",
        "OAITritonExperts.quant_config",
        "Qwen2_5_VisionTransformer._rope_by_thw_cache",
        "Qwen3_VisionTransformer._rot_pos_ids_cache",
        "Rdna3WNA16Experts._empty_topk_weights",
        "RotaryEmbeddingBase.cos_sin_cache",
        "SparseAttnIndexer._cp_kv_cache_interleave_size",
        "SparseAttnIndexerKpool._cp_kv_cache_interleave_size",
        "VisionTransformer._freqs_cis",
    },
    "each step writes all rows that it reads": {
        "Gemma3nForConditionalGeneration.per_layer_embeddings",
        "Gemma3nTextModel.hidden_states",
        "Gemma3nTextModel.per_layer_inputs",
        "Gemma3nTextModel.positions",
        "Gemma4ForConditionalGeneration.per_layer_embeddings",
        "Gemma4Model.hidden_states",
        "Gemma4Model.per_layer_inputs",
        "Gemma4Model.positions",
        "InklingMoE._routed_sel",
        "Qwen4ExpPLEPinnedHostEmbedding._prefetch_buffer",
        "Qwen4ExpPLEPinnedHostEmbedding._prefetch_stream",
        "ZeroExpertRouter._zero_expert_output",
    },
    "rebuilt in each epoch": {
        "ExpertMapManager._expert_map",
        "ExpertMapManager._expert_mask",
        "ExpertMapManager._local_num_experts",
        "ExpertMapManager._routing_tables",
        "ExpertMapManager.global_num_experts",
        "ExpertMapManager.moe_parallel_config",
    },
    "records the routed experts, which is refused at startup": {"FusedMoERouter._routing_replay_out"},
    "only read for speculative decoding": {"Qwen4ExpModel._mtp_hidden_buffer"},
    "embedding models only": {
        "CLIPEmbeddingModel._has_text_tokens",
        "CLIPEmbeddingModel._mm_token_mask",
        "SiglipEmbeddingModel._has_text_tokens",
        "SiglipEmbeddingModel._mm_token_mask",
    },
    "maxima over past images, whose encoder has no collective to abort": {"MMEncoderAttention._fp8_amax_pos"},
}
"""The attributes that a model's step writes, by the reason why they cannot affect the next step."""

SINCE_0_35 = {
    "computed from the configuration or the weights alone": {
        "FlintSparseMoeBlock._ll_weights",
        "Fusers.data",
        "MiniMaxM3SparseMSANvfp4Impl._check_global_scales",
        "MusePostExpertFinalize._fused_weight",
        "Nvfp4IndexerDecodeCP.group",
        "Nvfp4IndexerDecodeCP.num_groups",
        "Nvfp4IndexerDecodeCP.width",
        "RoutedExperts.quant_method",
        "SparseIndexerTopk._gvr2_warmed",
        "_Sm90BF16x3RouterGemm.shared_storage",
    },
    "scratch buffers, which each step fills before it reads them": {
        "DeepGemmMegaMoEExperts._symm_buffers",
        "DeepGemmMegaMoEExperts._synchronized_ep_groups",
        "HpcRopeNorm._kv_scratch",
        "HpcRopeNorm._kv_scratch_key",
        "MuseSparkMegaMoEExperts._symm_buffer_cache",
        "Nvfp4IndexerDecodeCP._plans",
        "Step5FlashInferSparse._paged_prefill_index",
        "Step5FlashInferSparse._paged_prefill_plans",
        "Step5MegaMoEExperts.pool",
        "Step5PrimsTSSWA.plans",
        "Step5PrimsTSSparse._decode_plans",
    },
    "each step writes all rows that it reads": {
        "Base._aux_hidden_states",
        "MusePostExpertFinalize.output_reduced",
        "Step5PrimsTSPrefill.cache",
        "Step5PrimsTSPrefill.current_group",
        "Step5PrimsTSPrefill.output",
        "Step5PrimsTSPrefill.owners",
        "Step5PrimsTSPrefill.positions",
        "Step5PrimsTSPrefill.qk_scale",
        "Step5PrimsTSPrefill.query_buffer",
        "Step5PrimsTSPrefill.table",
        "Step5PrimsTSPrefill.v_scale",
        "Step5PrimsTSPrefill.wrapper",
    },
    "for pipeline parallelism, which is refused at startup": {"Base._intermediate_hidden_states"},
    "set on other devices only": {"MuseSparkRouter.__dict__"},
}
SINCE_0_36 = {
    "computed from the configuration or the weights alone": {
        "FusedMoEConfig._defer_moe_finalize",
        "FusedMoEConfig.defer_moe_finalize_max_num_tokens",
    },
    "rebuilt in each epoch": {"ExpertMapManager._expert_map_cpu"},
    "written by each step before it is read": {"ErgoMoE._tp_shared"},
    "for kernels that bypass the MoE layers, which are refused with expert parallelism": {
        "ZayaLowRowMoE.kernel",
        "ZayaTrtllmMxFp8MoE._finalized",
        "ZayaTrtllmMxFp8MoE.w2_weight",
        "ZayaTrtllmMxFp8MoE.w2_weight_scale",
        "ZayaTrtllmMxFp8MoE.w31_weight",
        "ZayaTrtllmMxFp8MoE.w31_weight_scale",
    },
    "set on other devices only": {
        "RDNAHybridW4A16Experts._cached_arange",
        "RDNAHybridW4A16Experts._cached_inv_perm_buf",
        "ZayaHipMoE.kernel",
        "ZayaHipMoE.skinny",
    },
}
GONE_SINCE = {
    "Glm5NextLinearAttention._merged_conv_weight",
    "Indexer._wp_fp32",
    "MiniMaxVLPatchEmbed.patch_embedding",
    "SparseAttnIndexer._cp_kv_cache_interleave_size",
    "SparseAttnIndexerKpool._cp_kv_cache_interleave_size",
}

RUNNERS = {
    "v1/worker/gpu_model_runner.py": {
        "cleared with the requests": {
            "encoder_cache",
            "execute_model_state",
            "in_progress_prompt_logprobs_cpu",
            "input_batch",
            "late_interaction_runner",
            "mamba_state_idx",
            "num_prompt_logprobs",
            "prev_sampled_token_ids",
            "requests",
        },
        "written by each step before it is read": {
            "_mamba_bufs",
            "kv_connector_output",
            "kv_sharing_fast_prefill_logits_indices",
            "lookback_token_ids",
        },
        "the same for all steps": {
            "_encoder_timing_lock",
            "_init_block_sizes",
            "_init_max_num_blocks",
            "_init_slot_mapping_modes",
            "_kv_block_zeroer",
            "_mamba_state_copy_funcs",
            "_moe_model",
            "async_output_copy_stream",
            "attn_groups",
            "cudagraph_batch_sizes",
            "cudagraph_dispatcher",
            "encoder_cudagraph_manager",
            "kv_sharing_fast_prefill_eligible_layers",
            "model",
            "num_gpu_blocks",
            "prepare_inputs_event",
            "reorder_batch_threshold",
            "runner_only_attn_layers",
            "sampler",
            "shared_kv_cache_layers",
            "transfer_event",
        },
        "aborted blocks are evicted, and each epoch rebuilds the tables": {"eplb_state", "kv_caches"},
        "timings for metrics": {"encoder_timing_registry"},
        "for speculative decoding (reset with the requests) and pipeline parallelism (refused)": {
            "_draft_prob_req_ids",
            "_draft_probs",
            "_draft_token_ids",
            "_draft_token_req_ids",
            "_num_valid_draft_tokens",
            "_num_valid_draft_tokens_copy_stream",
            "_num_valid_draft_tokens_cpu",
            "_num_valid_draft_tokens_event",
            "_pp_recv_work",
            "draft_token_ids_copy_stream",
            "draft_token_ids_cpu",
            "draft_token_ids_event",
            "drafter",
            "intermediate_tensors",
            "num_accepted_tokens_event",
            "rejection_sampler",
            "valid_sampled_token_count_copy_stream",
            "valid_sampled_token_count_cpu",
            "valid_sampled_token_count_event",
            "valid_sampled_token_count_gpu",
        },
    },
    "v1/worker/gpu/model_runner.py": {
        "cleared with the requests": {"encoder_cache", "execute_model_state", "prompt_logprobs_worker", "req_states"},
        "set again for each added request": {"block_tables", "sampler"},
        "written by each step before it is read": {"fast_prefill", "input_buffers", "structured_outputs_worker"},
        "the same for all steps": {
            "cudagraph_manager",
            "jit_warmup_registry",
            "kv_block_zeroer",
            "output_copy_stream",
        },
        "rebuilt in each epoch": {"eplb"},
        "for speculative decoding, LoRA, pipeline parallelism, pooling and similar features": {
            "adaptive_verification",
            "aux_output_connector",
            "batch_sharder",
            "draft_tokens_handler",
            "intermediate_tensors",
            "lora_capture_cases",
            "lora_state",
            "pcp_manager",
            "pooling_runner",
            "pp_handler",
            "rejection_sampler",
            "speculator",
            "step_timing",
            "ubatch_runner",
        },
    },
}
"""The mutable attributes of each model runner, by the reason why an aborted step leaves nothing in them."""


def test_all_step_state_of_models_is_reset_or_harmless() -> None:
    known = set(STEP_STATE_RESETS).union(*HARMLESS.values())
    if not VLLM.has_runner_v1:
        known = known.union(*SINCE_0_35.values()) - GONE_SINCE
    if has(V0_36):
        known = known.union(*SINCE_0_36.values())
    actual = written_in_steps()
    assert actual - known == set(), "new model state, which may outlive its step"
    assert known - actual == set(), "removed from vLLM: update the tables"


@pytest.mark.parametrize("file", [file for file in RUNNERS if VLLM.has_runner_v1 or "/gpu/" in file])
def test_all_state_of_model_runners_is_cleared_or_harmless(file: str) -> None:
    known = set[str]().union(*RUNNERS[file].values())
    if not VLLM.has_runner_v1:
        known = known - {"output_copy_stream", "pcp_manager"} | {"extensible_kv_cache"}  # which is disabled
    actual = held(file, "GPUModelRunner")
    assert actual - known == set(), "new runner state, which may come from an aborted step"
    assert known - actual == set(), "removed from vLLM: update the tables"


class Qwen3VLForConditionalGeneration(torch.nn.Module):
    """The deepstack state of vLLM's class with this name."""

    def __init__(self) -> None:
        super().__init__()
        self.deepstack_input_embeds = [torch.ones(3, 2), torch.ones(3, 2)]
        self.deepstack_input_embeds_num_tokens = 2


class Qwen3VLMoeForConditionalGeneration(Qwen3VLForConditionalGeneration):
    pass


class SharedExperts:
    def __init__(self) -> None:
        self._output = [torch.ones(1), None]


@pytest.mark.parametrize("mode", [torch.inference_mode, torch.enable_grad])
def test_image_features_and_shared_expert_outputs_are_reset(mode: Any) -> None:
    """The buffers grow during a step, and tensors created there can only be modified in inference mode."""
    model, shared = Qwen3VLMoeForConditionalGeneration(), SharedExperts()
    state = ModelStepState([torch.nn.Linear(1, 1), model, None, shared])
    with mode():
        model.deepstack_input_embeds = [torch.ones(5, 2), torch.ones(5, 2)]
    buffers = [buffer.data_ptr() for buffer in model.deepstack_input_embeds]
    state.reset()
    assert not torch.cat(model.deepstack_input_embeds).any(), "the whole buffers are zeroed"
    assert [buffer.data_ptr() for buffer in model.deepstack_input_embeds] == buffers, "graphs hold their addresses"
    assert model.deepstack_input_embeds_num_tokens == 0
    assert shared._output == [None, None]


def test_clear_requests_also_clears_the_encoder_cache() -> None:
    dropped: list[str] = []
    runner: Any = SimpleNamespace(
        _step_state=SimpleNamespace(reset=lambda: dropped.append("step")),
        reset_encoder_cache=lambda: dropped.append("encoder"),
        _clear_request_state=lambda: dropped.append("requests"),
    )
    ElasticModelRunner.clear_requests(runner)
    assert sorted(dropped) == ["encoder", "requests", "step"]
