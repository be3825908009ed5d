"""Each rank publishes its KV cache events under the rank number that a router uses in the rank header."""

import itertools
import json
import socket
from importlib.util import find_spec

import httpx
import msgspec
import pytest
import zmq

from bench.lib.ports import find_free_ports
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.newer_vllm]

RANKS = 3
HAS_ENCODER_CACHE_EVENTS = find_spec("vllm.config.ec_events") is not None


def events_config(cache, port):
    return json.dumps({f"enable_{cache}_cache_events": True, "publisher": "zmq", "endpoint": f"tcp://*:{port}"})


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_rank_keeps_its_event_port_when_its_position_in_the_group_changes(socket_dir):
    first = find_free_ports(2 * RANKS)
    events = events_config("kv", first)
    prompts = itertools.count()

    def published_rank(rank):
        """Repeat requests until an event arrives: those published before the subscription is ready are lost."""
        with zmq.Context() as context, context.socket(zmq.SUB) as router:
            router.subscribe(b"")
            router.connect(f"tcp://127.0.0.1:{first + rank}")

            def send_and_poll():
                body = {"prompt": f"{next(prompts)} " + "count " * 30, "max_tokens": 1}
                headers = {"X-data-parallel-rank": str(rank)}
                httpx.post(f"{run.url}/v1/completions", json=body, headers=headers, timeout=60).raise_for_status()
                return router.poll(100)

            run.wait_for(send_and_poll)
            _time, _events, number = msgspec.msgpack.decode(router.recv_multipart()[-1])[:3]
            return number

    flags = ["-dp", str(RANKS), "--kv-events-config", events]
    if HAS_ENCODER_CACHE_EVENTS:
        flags += ["--ec-events-config", events_config("ec", first + RANKS)]
    with Cluster(socket_dir / "run", *flags, env={"ELASTIC_RESTORE": "auto"}) as run:
        assert [published_rank(rank) for rank in range(RANKS)] == [0, 1, 2]
        httpx.post(f"{run.url}/ranks/0/drain", json={}, timeout=200).raise_for_status()
        httpx.post(f"{run.url}/scale_elastic_ep", json={"new_data_parallel_size": 2}, timeout=200).raise_for_status()
        before = run.pid(2)
        run.kill(2)  # it returns in position 1, while rank 1 holds the second port
        run.wait_for(lambda: run.active() == [1, 2] and run.pid(2) != before, 60)
        assert [published_rank(rank) for rank in (1, 2)] == [1, 2]
        if HAS_ENCODER_CACHE_EVENTS:
            assert [listens(first + RANKS + rank) for rank in range(RANKS)] == [False, True, True]
