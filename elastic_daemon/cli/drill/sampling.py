"""Sampling parameters for test streams, including those whose replay depends on more state than the tokens."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

FIRST_SEED = 1000


@dataclass(frozen=True)
class Sampling:
    """A sampling mode. `fields` are the request fields that differ from a greedy request.

    `is_random` means seeded random sampling. `follows_logprobs` means that the allowed token with the top logprob is
    chosen, so that a logprob difference shows how close the runner-up was.
    """

    kind: str
    fields: Mapping[str, Any] = field(default_factory=dict)
    is_random: bool = False
    follows_logprobs: bool = True


GREEDY = Sampling("greedy")

PENALISED = Sampling(
    "penalised",
    {"presence_penalty": 0.6, "frequency_penalty": 0.3, "repetition_penalty": 1.1},
    follows_logprobs=False,  # logprobs are reported before penalties
)


def seeded_sampling(number: int, temperature: float = 0.8, top_p: float = 0.95) -> Sampling:
    """Return random sampling with a distinct seed for stream `number`."""
    fields = {"seed": FIRST_SEED + number, "temperature": temperature, "top_p": top_p}
    return Sampling("seeded", fields, is_random=True, follows_logprobs=False)


def constrained_sampling(tokens: int) -> Sampling:
    """Return sampling constrained by a regular expression that `tokens` tokens cannot complete.

    It requires a separator after every 16 characters, which exposes a grammar that has lost its state.
    """
    return Sampling("constrained", {"structured_outputs": {"regex": f"([0-9 ]{{16}};){{{tokens // 4 + 1}}}"}})


def _mixed_sampling(number: int, tokens: int) -> Sampling:
    kinds = (GREEDY, seeded_sampling(number), PENALISED, constrained_sampling(tokens))
    # Streams are assigned to ranks round-robin. Without the offset, each of four ranks would see only one kind.
    return kinds[(number + number // len(kinds)) % len(kinds)]


SAMPLING_MODES: Mapping[str, Callable[[int, int], Sampling]] = {
    "greedy": lambda number, tokens: GREEDY,
    "seeded": lambda number, tokens: seeded_sampling(number),
    "mixed": _mixed_sampling,
}
"""Maps a mode's name to a function of the stream's index and token count."""


def make_samplings(mode: str, streams: int, tokens: int) -> list[Sampling]:
    """Return one sampling per stream."""
    return [SAMPLING_MODES[mode](number, tokens) for number in range(streams)]
