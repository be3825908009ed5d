"""Routing, the trials of suspect requests, and the tunnel's framing."""

import asyncio
import json
import random
from collections import Counter
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.gateway import suspects
from elastic_daemon.gateway.routing import MAX_EXTRA_REQUESTS, PREFIX_BYTES, choose_upstream, identify_conversation
from elastic_daemon.gateway.suspects import MAX_LOSSES, Record, Trials
from elastic_daemon.wire.tunnel import Frame, FrameReader, encode_frame

CONVERSATIONS = [f"conversation {number}".encode() for number in range(300)]


@dataclass
class Candidate:
    url: str
    has_room: bool = True
    in_flight: int = 0


def identify(**body):
    return identify_conversation(json.dumps(body).encode())


@pytest.mark.parametrize("field", ["messages", "input"])
def test_a_conversation_is_its_first_user_message(field):
    system, first = {"role": "system", "content": "x" * 5000}, {"role": "user", "content": "hello"}
    later = [system, first, {"role": "assistant", "content": "hi"}, {"role": "user", "content": "more"}]
    assert identify(**{field: [system, first]}) == identify(seed=1, **{field: later})
    assert identify(**{field: [system, first]}) != identify(**{field: [system, {"role": "user", "content": "other"}]})


@pytest.mark.parametrize("body", [b"", b"[", b"\xff", b"[" * 100_000, b'{"messages": [1]}'], ids=len)
def test_an_invalid_body_is_identified_by_its_beginning(body):
    assert identify_conversation(body) == body[:PREFIX_BYTES]


def test_a_lost_upstream_moves_only_its_own_conversations():
    upstreams = [Candidate(name) for name in "abc"]
    before = {one: choose_upstream(upstreams, one).url for one in CONVERSATIONS}
    assert min(Counter(before.values()).values()) > 70
    moved = {one for one in CONVERSATIONS if choose_upstream(upstreams[:2], one).url != before[one]}
    assert moved == {one for one, url in before.items() if url == "c"}


def test_a_conversation_leaves_an_upstream_without_room():
    assert {choose_upstream([Candidate("a", False), Candidate("b")], one).url for one in CONVERSATIONS} == {"b"}
    full = [Candidate("a", False, 5), Candidate("b", False, 4)]
    assert {choose_upstream(full, one).url for one in CONVERSATIONS} == {"b"}


def test_a_burst_of_one_conversation_reaches_every_upstream():
    upstreams = [Candidate(name) for name in "abc"]
    for _ in range(300):
        choose_upstream(upstreams, b"the same").in_flight += 1
    loads = [one.in_flight for one in upstreams]
    assert max(loads) <= 2 * min(loads) + MAX_EXTRA_REQUESTS + 1


@pytest.mark.parametrize("seed", range(20))
async def test_only_the_request_that_kills_servers_is_given_up(seed, monkeypatch):
    """A server takes all requests that may run. It dies if the poison request is among them."""
    monkeypatch.setattr(suspects, "TRIAL_S", 3600.0)
    rng, trials = random.Random(seed), Trials()
    records = [Record() for _ in range(rng.randint(1, 60))]
    poison, running, given_up = rng.choice(records), {}, []

    async def request(record):
        while True:
            if record.is_suspect:
                await trials.wait_for_turn(record)
            trials.on_accepted(record)
            running[record] = died = asyncio.get_running_loop().create_future()
            if not await died:
                return trials.clear_suspicion(record)
            if trials.on_loss(record):
                return given_up.append(record)

    tasks = [asyncio.create_task(request(record)) for record in records]
    while not all(task.done() for task in tasks):
        for _ in range(5):
            await asyncio.sleep(0)
        for record in rng.sample(list(running), len(running)):
            running[record].set_result(poison in running)
        running.clear()
    assert given_up == [poison] and poison.losses <= MAX_LOSSES


@given(st.lists(st.tuples(st.sampled_from(Frame), st.binary(max_size=40))), st.data())
def test_frames_do_not_depend_on_how_the_bytes_arrive(frames, data):
    stream, reader, read = b"".join(encode_frame(*frame) for frame in frames), FrameReader(), []
    while stream:
        size = data.draw(st.integers(1, len(stream)))
        read += reader.feed(stream[:size])
        stream = stream[size:]
    assert read == frames
