"""Generator handling for requests with a `seed` in model runner V1.

Each token advances the request's generator by one draw, but a resumed request gets a new generator. Model runner V2
derives each draw from the seed and position, and does not need this.
"""

import contextlib
from collections.abc import Iterable, Iterator

import torch


def advance_generator(generator: torch.Generator, num_tokens: int, vocab_size: int, fp64_noise: bool) -> None:
    """Advance a new generator past `num_tokens` draws. `fp64_noise` is the model's `use_fp64_gumbel`."""
    if not num_tokens:
        return
    if fp64_noise:
        for _ in range(num_tokens):
            torch.empty(vocab_size, dtype=torch.float64).exponential_(generator=generator)
    else:
        torch.randint(0, 2**31, (num_tokens,), generator=generator)


@contextlib.contextmanager
def detach_generators(generators: dict[int, torch.Generator], rows: Iterable[int]) -> Iterator[None]:
    """Temporarily remove the generators of `rows`, so that these rows sample from the global generator."""
    detached = {row: generators.pop(row) for row in rows if row in generators}
    try:
        yield
    finally:
        generators.update(detached)
