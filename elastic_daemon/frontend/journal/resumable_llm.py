"""vLLM's engine interface, with a journal for the streams that come through a gateway."""

from collections.abc import Callable
from typing import Any, cast

from vllm.sampling_params import RequestOutputKind, SamplingParams

from elastic_daemon import patches
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.journal.entries import CURRENT_JOURNAL
from elastic_daemon.frontend.journal.prompt_stream import CURRENT_PROMPT, PromptStream
from elastic_daemon.frontend.journal.stable_ids import CURRENT_IDS
from elastic_daemon.frontend.requests.regenerating_llm import RegeneratingAsyncLLM
from elastic_daemon.vllm_compat.requests.resume_request import strip_resume_tokens


class ResumableAsyncLLM(RegeneratingAsyncLLM):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        patches.wrap("frontend.journald_choices", self.output_processor, add_request=self._resume_choices)

    def generate(self, prompt: Any, sampling_params: SamplingParams, request_id: str, **kwargs: Any) -> Any:
        outputs = super().generate(prompt, sampling_params, request_id, **kwargs)
        if (journal := CURRENT_JOURNAL.get()) is None or sampling_params.output_kind != RequestOutputKind.DELTA:
            return outputs
        client = cast(BaseEngineClient, self.engine_core)
        adapter = lora.lora_path if (lora := kwargs.get("lora_request")) else ""
        stream = PromptStream(journal, client, self.model_config, prompt, sampling_params, adapter)
        return stream.run(request_id, outputs)

    async def add_request(self, *args: Any, **kwargs: Any) -> Any:
        """The engine's ids stay random, or a late abort of the previous attempt could hit this one."""
        token = CURRENT_IDS.set(None)
        try:
            return await super().add_request(*args, **kwargs)
        finally:
            CURRENT_IDS.reset(token)

    def _resume_choices(self, add_request: Callable[..., None]) -> Callable[..., None]:
        def add(request: Any, prompt: str | None, parent: Any = None, index: int = 0, *args: Any) -> None:
            strip_resume_tokens(request.sampling_params)
            if (stream := CURRENT_PROMPT.get()) is None:
                return add_request(request, prompt, parent, index, *args)
            if not stream.prepare_choice(request, index):
                return parent.child_requests.discard(request.request_id)
            add_request(request, prompt, parent, index, *args)
            try:
                stream.restore_state(self.output_processor.request_states[request.request_id], index)
            except Exception:
                self.output_processor.abort_requests([request.request_id], internal=True)
                raise

        return add
