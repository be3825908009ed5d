"""The journal of a streamed response: everything, besides the request, that its bytes depend on.

It has the seed of the ids, and each output of the engine as vLLM's route took it. The boundaries between outputs
matter, because parsers and token counters depend on them. Fields may only be added, at the end and with a default,
because a stream can move to another release.
"""

import asyncio
import secrets
import time
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

import msgspec
from vllm.logprobs import Logprob

from elastic_daemon.frontend.journal.stable_ids import StableIds
from elastic_daemon.wire.tunnel import Frame, FrameReader, Needs, encode_frame


class Opening(msgspec.Struct, array_like=True, tag=1):
    weights: str
    seed: bytes
    created_at: float
    fingerprint: str | None = None


class Prompt(msgspec.Struct, array_like=True, tag=2):
    """Precedes the first output for a prompt. `index` counts the request's prompts."""

    index: int
    digest: bytes
    cached_tokens: int | None
    cache_creation_tokens: int | None
    context: int = 0  # the prompt's tokens and the most that may follow


class Delta(msgspec.Struct, array_like=True, gc=False):
    """New tokens of one choice. `rank` has computed them, and so has their KV blocks."""

    index: int
    text: str
    token_ids: list[int]
    rank: int
    finish_reason: str | None
    stop_reason: int | str | None
    logprobs: list[dict[int, Logprob]] | None


class Output(msgspec.Struct, array_like=True, tag=3, gc=False):
    prompt: int
    deltas: list[Delta]
    finished: bool
    prompt_logprobs: list[dict[int, Logprob] | None] | None


Entry = Opening | Prompt | Output

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(Entry)


class ResumeError(Exception):
    """The request no longer leads to the response that its journal describes."""


class Journal:
    """The journal of one request on this server. `recorded` are the entries of earlier servers. Raise ResumeError."""

    def __init__(self, weights: str, recorded: bytes = b"", adapter: str = "", fingerprint: str | None = None) -> None:
        """`adapter` is the digest of the one that an earlier server has selected."""
        self.on_adapter_selected: Callable[[], None] = lambda: None
        self._unsent: list[bytes] = []
        self.failure: str | None = None  # why the response cannot be resumed
        self.is_interrupted = False  # the daemon has given the request up, through no fault of its own
        self.needs = Needs(adapter)
        self._prompt_count = 0
        try:  # entries are framed like the tunnel's frames, with a kind that has no meaning here
            entries = [_DECODER.decode(entry) for _, entry in FrameReader().feed(recorded)]
        except msgspec.DecodeError as error:
            raise ResumeError(f"this version cannot read the journal: {error}") from error
        opening = (
            entries[0] if entries else self.record(Opening(weights, secrets.token_bytes(16), time.time(), fingerprint))
        )
        if not isinstance(opening, Opening) or opening.weights != weights:
            raise ResumeError("the response began on other weights")
        self.ids = StableIds(opening.seed, opening.created_at, opening.fingerprint or fingerprint)
        self.prompts = {entry.index: entry for entry in entries if isinstance(entry, Prompt)}
        self._to_replay = deque(entry for entry in entries if isinstance(entry, Output))
        self._outputs: dict[int, list[Output]] = {}
        for output in self._to_replay:
            self._outputs.setdefault(output.prompt, []).append(output)
        self._is_taken = False
        self._waiters: dict[int, asyncio.Future[None]] = {}  # by prompt, in order of arrival

    def select_adapter(self, digest: str) -> None:
        self.needs = Needs(digest, self.needs.context)
        self.on_adapter_selected()

    def add_prompt(self) -> tuple[int, list[Output]]:
        """Return the index of the request's next prompt, and its recorded outputs."""
        self._prompt_count += 1
        return self._prompt_count - 1, self._outputs.pop(self._prompt_count - 1, [])

    def record(self, entry: Entry) -> Entry:
        self._unsent.append(encode_frame(Frame.JOURNAL, _ENCODER.encode(entry)))
        return entry

    def take_unsent(self) -> bytes:
        unsent, self._unsent = b"".join(self._unsent), []
        return unsent

    # vLLM merges the outputs of several prompts in an order that depends on timing. They therefore take turns: only one
    # offers an output at a time, the recorded ones first and in their order.

    def try_turn(self, prompt: int) -> bool:
        if self._is_taken or (self._to_replay and self._to_replay[0].prompt != prompt):
            return False
        self._is_taken = True
        return True

    async def wait_for_turn(self, prompt: int) -> None:
        waiter = self._waiters[prompt] = asyncio.get_running_loop().create_future()
        try:
            await waiter
        finally:
            self._waiters.pop(prompt, None)

    def end_turn(self) -> None:
        """Call this once the route has taken the output."""
        if self._to_replay:
            self._to_replay.popleft()
        following = self._to_replay[0].prompt if self._to_replay else next(iter(self._waiters), -1)
        waiter = self._waiters.pop(following, None)
        self._is_taken = waiter is not None and not waiter.done()
        if waiter is not None and self._is_taken:
            waiter.set_result(None)


CURRENT_JOURNAL: ContextVar[Journal | None] = ContextVar("CURRENT_JOURNAL", default=None)
