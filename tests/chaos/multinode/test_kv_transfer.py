"""In a planned move to another node, the KV blocks go first, and the requests continue without a prefill."""

import contextlib
import random

import pytest

from bench.lib.log_errors import find_logged_errors
from bench.lib.ports import find_free_ports
from tests.e2e.agent import Agent
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_same, run_streams
from tests.support.certificates import make_hosts_key

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

BLOCK, PROMPT_TOKENS, TOKENS = 32, 400, 300
PROMPTS = ["".join(random.Random(seed).choices("abcdefghij ", k=PROMPT_TOKENS)) for seed in range(4)]
FLAGS = ("-dp", "2", "--dtype", "float32", "--max-model-len", "1024", "--block-size", str(BLOCK))


def move_requests(head, reference, depart, salt):
    """Call `depart` under load. Return the transfer's event, and the tokens that were restored and recomputed."""

    def totals():
        return head.control("/totals").json()["tokens"]

    before, transfers = totals(), len(head.events("kv_transferred"))
    streams = run_streams(head, PROMPTS, TOKENS, depart, at_tokens=40 * len(PROMPTS), in_order=True, cache_salt=salt)
    assert_same(streams, reference)
    head.wait_for(lambda: totals() != before)
    (event,) = head.events("kv_transferred")[transfers:]
    return event, {how: count - before[how] for how, count in totals().items()}


def test_blocks_move_to_and_from_a_worker_node_before_their_requests(socket_dir):
    key, address = make_hosts_key(socket_dir / "hosts.pem"), f"127.0.0.1:{find_free_ports(1)}"
    flags = (*FLAGS, "--hosts-listen", address, "--hosts-key", str(key), "--local-ranks", "1")
    with contextlib.ExitStack() as stack:
        agent = Agent(socket_dir, key, "w", address)
        stack.callback(agent.process.kill)
        head = stack.enter_context(Cluster(socket_dir / "head", *flags))
        reference = run_streams(head, PROMPTS, TOKENS, in_order=True, cache_salt="reference")
        (local,) = (row["rank"] for row in head.health()["ranks"] if row["host"] != "w")

        def operate(action):
            with head.control_client() as client:
                client.post(f"/ranks/{local}/{action}", json={}).raise_for_status()

        def check(event, tokens, source, destination):
            moved = len(PROMPTS) // 2
            assert (event["source"], event["destination"], event["error"]) == (source, destination, None)
            assert event["blocks"] * BLOCK >= tokens["restored"] >= moved * PROMPT_TOKENS
            assert tokens["recomputed"] <= moved * 2 * BLOCK

        def release():
            head.wait_for(lambda: len(head.active()) == 1)
            operate("release")
            head.wait_for(lambda: len(head.active()) == 2, START_TIMEOUT_S)

        def drain_without_segment():
            for path in (head.runtime_dir / "scratch" / "kv-pool").glob("*.kv"):
                path.unlink()
            operate("drain")

        check(*move_requests(head, reference, lambda: operate("drain"), "drain"), "", "w")
        release()

        event, tokens = move_requests(head, reference, drain_without_segment, "failure")
        assert event["error"] and tokens["restored"] == 0 and tokens["recomputed"] > PROMPT_TOKENS
        release()

        check(*move_requests(head, reference, agent.process.terminate, "stop"), "w", "")
        assert agent.process.wait(60) == 0
        assert not find_logged_errors(agent.log.read_text())
        assert not head.events("kv_transfer_abandoned") and not head.events("host_lost")
