"""vLLM symbols that the daemon relies on: the HTTP server."""

from elastic_daemon.vllm_compat.versions import V0_32
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_SERVE = "vllm.entrypoints"
_RESPONSES = f"{_SERVE}.openai.responses.serving.OpenAIServingResponses"

SERVER = (
    *since_0_36(
        ReliedOn(f"{_SERVE}.launchers.cli_args.make_arg_parser", "vLLM's own flags", ("parser",)),
        symbol=f"{_SERVE}.common.cli_args.make_arg_parser",
    ),
    ReliedOn(
        f"{_SERVE}.launchers.api_server.app_state.init_app_state",
        "vLLM's own handlers",
        ("engine_client", "state", "args", "supported_tasks"),
    ),
    ReliedOn(
        f"{_SERVE}.launchers.render.app_state.init_render_app_state",
        "the renderer of the sandboxes",
        ("vllm_config", "state", "args"),
    ),
    ReliedOn(
        "vllm.renderers.base.BaseRenderer._process_mm_uuids",
        "wrapped: gets no uuids",
        ("self", "mm_data", "mm_data_items", "mm_uuid_items", "mm_req_id"),
    ),
    ReliedOn("vllm.renderers.params.TokenizeParams._text_len_check", "wrapped", ("self", "tokenizer", "text")),
    ReliedOn(f"{_SERVE}.launchers.utils.server_utils.lifespan", "vLLM's own start and stop", ("app",)),
    ReliedOn(f"{_SERVE}.generate.api_router.register_generate_api_routers", "served routes", ("app",)),
    ReliedOn(f"{_SERVE}.openai.models.api_router.attach_router", "served routes", ("app",)),
    ReliedOn(f"{_SERVE}.serve.tokenize.api_router.attach_router", "served routes", ("app",)),
    ReliedOn(f"{_SERVE}.serve.utils.api_utils.validate_json_request", "the routes' only dependency", ("raw_request",)),
    ReliedOn(f"{_SERVE}.serve.instrumentator.basic.router", "the route /load"),
    ReliedOn("vllm.v1.engine.core_client.MPClient.get_kv_event_sources", "overridden: labels by rank", ("self",)),
    ReliedOn(f"{_SERVE}.serve.instrumentator.offline_docs.attach_router", "the page /docs without internet", ("app",)),
    ReliedOn(f"{_SERVE}.scale_out.render.api_router.router", "the render routes"),
    *since_0_36(
        ReliedOn(f"{_SERVE}.launchers.cli_args.validate_parsed_serve_args", "vLLM's own flag validation", ("args",)),
        symbol=f"{_SERVE}.common.cli_args.validate_parsed_serve_args",
    ),
    ReliedOn(
        "vllm.engine.arg_utils.AsyncEngineArgs.get_batch_defaults", "overridden: small steps", ("cls", "world_size")
    ),
    ReliedOn("vllm.config.ParallelConfig.use_batched_dp_moe", "which backends come with small steps"),
    ReliedOn("vllm.config.SchedulerConfig.DEFAULT_MAX_NUM_BATCHED_TOKENS_FOR_BATCHED_DP", "their tokens"),
    ReliedOn("vllm.tool_parsers.ToolParserManager.list_registered", "names of parsers"),
    ReliedOn("vllm.reasoning.ReasoningParserManager.list_registered", "names of parsers"),
    ReliedOn("vllm.utils.import_utils.import_from_path", "plugins", ("module_name", "file_path")),
    ReliedOn("vllm.transformers_utils.chat_templates.registry.CHAT_TEMPLATES_DIR", "chat templates by name"),
    ReliedOn(
        "transformers.utils.chat_template_utils._compile_jinja_template",
        "a chat template with an error in it is refused",
        ("chat_template",),
    ),
    ReliedOn(f"{_SERVE}.serve.exception_handling.register.init_exception_handler", "error bodies", ("app",)),
    ReliedOn(f"{_SERVE}.serve.exception_handling.error_response.create_error_response", "whose fault an error is"),
    ReliedOn(f"{_SERVE}.serve.exception_handling.error_response.sanitize_message", "wrapped: truncates"),
    ReliedOn("vllm.v1.engine.async_llm.AsyncLLM.generate", "overridden: counts the copies of a prompt"),
    ReliedOn("vllm.v1.engine.async_llm.AsyncLLM.add_request", "overridden: yields between prompts"),
    *since_0_36(
        ReliedOn(
            "vllm.v1.engine.logprobs.LogprobsProcessor.update_from_output",
            "overridden: charges each output",
            ("self", "output"),
        ),
        parameters=("self", "output", "packed_logprobs", "output_idx"),
    ),
    ReliedOn(
        "vllm.v1.engine.logprobs.LogprobsProcessor._update_prompt_logprobs",
        "overridden: deferred, and then called with slices",
        ("self", "prompt_logprobs_tensors"),
    ),
    ReliedOn(f"{_SERVE}.openai.responses.context.SimpleContext", "a response without built-in tools"),
    ReliedOn("vllm.renderers.base.BaseRenderer", "its threads end before sandboxes fork", attributes=("_executor",)),
    ReliedOn("vllm.renderers.base._SwappableExecutor.replace_inner", "gives it a pool without threads", ("self",)),
    ReliedOn("vllm.renderers.base.BaseRenderer.get_eos_token_id", "the token that completes a beam"),
    ReliedOn("vllm.utils.async_utils.merge_async_iterators", "collects the outputs of a batch"),
    ReliedOn("vllm.multimodal.inputs.MultiModalFieldElem", "the size of a processed image"),
    ReliedOn(_RESPONSES, "subclassed: an abandoned response counts as failed", attributes=("response_store",)),
    ReliedOn(f"{_RESPONSES}.responses_stream_generator", "overridden: ends with an error event"),
    ReliedOn(f"{_RESPONSES}.responses_background_stream_generator", "overridden: ends after that event"),
    ReliedOn(f"{_RESPONSES}.create_error_response", "called: the status and message of that event"),
    ReliedOn(_RESPONSES, "read: a shutdown waits for these tasks", attributes=("background_tasks",)),
    ReliedOn(f"{_RESPONSES}.create_responses", "wrapped: tracks a background response"),
    ReliedOn(f"{_RESPONSES}.retrieve_responses", "wrapped: notes that its result was fetched"),
    ReliedOn(f"{_RESPONSES}.cancel_responses", "wrapped: the same"),
    ReliedOn(f"{_RESPONSES}._run_background_request", "overridden: notes that it has failed"),
    ReliedOn(
        f"{_SERVE}.anthropic.serving.AnthropicServingMessages.message_stream_converter",
        "overridden: reports why a stream ends",
        ("self", "generator"),
        until=V0_32,
    ),
    ReliedOn("vllm.renderers.base.processor_cache_from_config", "changed: images are sent whole", ("vllm_config",)),
    ReliedOn("vllm.multimodal.cache.processor_only_cache_from_config", "replaces it", ("vllm_config",)),
    ReliedOn(
        "vllm.renderers.base.BaseRenderer",
        "set: gives each process its own namespace of image ids",
        attributes=("api_process_rank",),
    ),
    ReliedOn("vllm.envs.enable_envs_cache", "called once the front end serves, or a TP worker has its model", ()),
)
