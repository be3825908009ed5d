"""vLLM symbols that the daemon relies on: speculative decoding."""

from dataclasses import replace

from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, until_0_32

_BASE = "vllm.v1.spec_decode.llm_base_proposer.SpecDecodeBaseProposer"
_V2 = "vllm.v1.worker.gpu"
_SPECULATOR = f"{_V2}.spec_decode.speculator.DraftModelSpeculator"

ON_RUNNER_V1 = (
    ReliedOn(f"{_BASE}._get_model", "replaced: the draft model's experts use slots too", ("self",)),
    ReliedOn(
        _BASE, "follows the group", attributes=("dp_rank", "draft_model_config", "eplb_state", "speculative_config")
    ),
    ReliedOn(
        f"{_BASE}.dummy_run",
        "must write to no KV slot",
        ("self", "num_tokens", "use_cudagraphs", "is_graph_capturing", "slot_mappings"),
    ),
    ReliedOn(f"{_BASE}._get_slot_mapping", "per-layer views of one buffer", ("self", "num_tokens", "slot_mapping")),
    ReliedOn("vllm.v1.spec_decode.utils.PADDING_SLOT_ID", "the padding slot, which is never written"),
)

ON_RUNNER_V2 = (
    ReliedOn(_SPECULATOR, "follows the group", attributes=("dp_rank", "dp_size")),
    ReliedOn(
        f"{_SPECULATOR}.load_draft_model",
        "wrapped: the draft model's experts use slots too",
        ("self", "target_model", "target_attn_layer_names"),
    ),
    ReliedOn(f"{_SPECULATOR}.set_eplb_state", "gets ours", ("self", "eplb_state")),
    ReliedOn(f"{_SPECULATOR}.init_cudagraph_manager", "runs without CUDA graphs", ("self", "cudagraph_mode")),
    ReliedOn(f"{_SPECULATOR}.capture", "replaced: there are no graphs to capture", ("self",)),
    ReliedOn(f"{_SPECULATOR}.sample_draft", "produces every draft token, which is clamped to the vocabulary"),
    ReliedOn(f"{_V2}.spec_decode.eagle.utils.get_model", "replaced while an MTP head loads"),
    ReliedOn(
        f"{_V2}.spec_decode.standalone_ar.speculator.StandaloneARSpeculator",
        "is given our configuration",
        attributes=("_draft_vllm_config",),
    ),
    ReliedOn(
        "vllm.config.speculative.SpeculativeConfig.apply_draft_overrides",
        "replaced by ours, without validation",
        ("self", "vllm_config"),
    ),
    ReliedOn(f"{_V2}.async_utils.AsyncOutput", "also waits for the draft tokens", attributes=("copy_event",)),
    ReliedOn(f"{_V2}.model_runner.GPUModelRunner", "drafts", attributes=("output_copy_stream", "speculator")),
    ReliedOn(f"{_V2}.model_runner.GPUModelRunner.main_stream", "the wait for the draft tokens"),
)

DRAFTING = (
    *until_0_32(ON_RUNNER_V1),
    *(replace(one, since=V0_36) for one in ON_RUNNER_V2),
    ReliedOn("vllm.compilation.backends.set_model_tag", "as in vLLM's drafters", ("tag", "is_encoder")),
    ReliedOn("vllm.model_executor.model_loader.utils.get_draft_load_config", "as in vLLM's drafters", ("vllm_config",)),
    ReliedOn("vllm.v1.engine.core.EngineCore.post_step", "hands drafts to the scheduler", ("self", "model_executed")),
)
