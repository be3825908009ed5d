"""Send every kind of request through the SDKs, and compare the responses."""

import asyncio

from bench.lib.request_kinds import REQUEST_KINDS, SdkClients, describe_difference, merge_chunks, responses_match
from tests.e2e.cluster import Trigger

KINDS = tuple(kind.with_max_tokens(48) for kind in REQUEST_KINDS)


async def send_all(url, kinds=KINDS, during=None, at_chunks=0):
    """Return the chunks of each response. `during` is called once that many have arrived in total."""
    trigger = Trigger(during, at_chunks)

    async def send(clients, kind):
        chunks = []
        async for chunk in clients.iter_chunks(kind):
            chunks.append(chunk)
            trigger.token()
        return chunks

    async with SdkClients(url) as clients:
        responses = await asyncio.gather(*(send(clients, kind) for kind in kinds), return_exceptions=True)
    await trigger.done()
    return dict(zip(kinds, responses, strict=True))


def assert_same_responses(actual, expected):
    problems = []
    for kind, chunks in actual.items():
        if isinstance(chunks, BaseException):
            problems.append(f"{kind}: {chunks!r}")
        elif not responses_match(want := merge_chunks(expected[kind]), got := merge_chunks(chunks)):
            problems.append(f"{kind}: {describe_difference(want, got)}")
        elif len({chunk["id"] for chunk in chunks if "id" in chunk}) > 1:
            problems.append(f"{kind}: the id changed")
    assert not problems, "\n".join(problems)
