"""What is relied on of speculative decoding."""

from __future__ import annotations

from dataclasses import replace

from elastic_daemon.vllm_compat.versions import V0_35
from tests.contract.vllm_symbols.relied_on import ReliedOn, until_0_32

_BASE = "vllm.v1.spec_decode.llm_base_proposer.SpecDecodeBaseProposer"
_V2 = "vllm.v1.worker.gpu"
_SPECULATOR = f"{_V2}.spec_decode.speculator.DraftModelSpeculator"

ON_RUNNER_V1 = (
    ReliedOn(f"{_BASE}._get_model", "replaced: its experts lie in slots as all others", ("self",)),
    ReliedOn(f"{_BASE}._create_draft_vllm_config", "ours takes its place, without validation", ("self",)),
    ReliedOn(
        _BASE, "follows the group", attributes=("dp_rank", "draft_model_config", "eplb_state", "speculative_config")
    ),
    ReliedOn(
        f"{_BASE}.dummy_run",
        "writes to no slot of the KV cache",
        ("self", "num_tokens", "use_cudagraphs", "is_graph_capturing", "slot_mappings"),
    ),
    ReliedOn(f"{_BASE}._get_slot_mapping", "by layer, a part of a buffer", ("self", "num_tokens", "slot_mapping")),
    ReliedOn("vllm.v1.spec_decode.utils.PADDING_SLOT_ID", "a slot that nothing is written to"),
)

ON_RUNNER_V2 = (
    ReliedOn(_SPECULATOR, "follows the group", attributes=("dp_rank", "dp_size")),
    ReliedOn(
        f"{_SPECULATOR}.load_draft_model",
        "wrapped: its experts lie in slots as all others",
        ("self", "target_model", "target_attn_layer_names"),
    ),
    ReliedOn(f"{_SPECULATOR}.set_eplb_state", "gets ours", ("self", "eplb_state")),
    ReliedOn(f"{_SPECULATOR}.init_cudagraph_manager", "is told of no graphs", ("self", "cudagraph_mode")),
    ReliedOn(f"{_SPECULATOR}.capture", "replaced: there are none", ("self",)),
    ReliedOn(f"{_SPECULATOR}.sample_draft", "each draft comes from here, and is kept within the vocabulary"),
    ReliedOn(f"{_V2}.spec_decode.eagle.utils.get_model", "replaced while a head is loaded"),
    ReliedOn(
        f"{_V2}.spec_decode.standalone_ar.speculator.StandaloneARSpeculator",
        "is given our configuration",
        attributes=("_draft_vllm_config",),
    ),
    ReliedOn(
        "vllm.config.speculative.SpeculativeConfig.apply_draft_overrides",
        "ours takes its place, without validation",
        ("self", "vllm_config"),
    ),
    ReliedOn(f"{_V2}.async_utils.AsyncOutput", "waits for the drafts too", attributes=("copy_event",)),
    ReliedOn(f"{_V2}.model_runner.GPUModelRunner", "drafts", attributes=("output_copy_stream", "speculator")),
    ReliedOn(f"{_V2}.model_runner.GPUModelRunner.main_stream", "where it does"),
)

DRAFTING = (
    *until_0_32(ON_RUNNER_V1),
    *(replace(one, since=V0_35) for one in ON_RUNNER_V2),
    ReliedOn("vllm.compilation.backends.set_model_tag", "as in vLLM's drafters", ("tag", "is_encoder")),
    ReliedOn("vllm.model_executor.model_loader.utils.get_draft_load_config", "as in vLLM's drafters", ("vllm_config",)),
    ReliedOn("vllm.v1.engine.core.EngineCore.post_step", "hands drafts to the scheduler", ("self", "model_executed")),
)
