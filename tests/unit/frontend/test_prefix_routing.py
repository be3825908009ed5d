"""Routing by cached prefix and load: single decisions, and simulated traffic against clients that pin a rank."""

from dataclasses import replace

import pytest

from elastic_daemon.frontend.requests.prefix_index import PrefixKeys, match_prefix
from elastic_daemon.frontend.requests.rebalance import migrate_from_draining, rebalance_waiting
from tests.unit.frontend.routing_simulation import Simulation, Workload
from tests.unit.frontend.test_prefix_index import text
from tests.unit.frontend.test_routing import CHAT, SQL, STEP, add_running, make_ledger

HISTORY = text(1, 2048)
TURN = HISTORY + text(2, 100)

WORKLOADS = {
    "conversations": Workload(),
    "busy": Workload(clients=48, turns=5, max_pause=10),
    "72 ranks": Workload(ranks=72, clients=200, turns=3, max_pause=20),
    "short turns": Workload(clients=32, first_tokens=40, turn_tokens=20),
    "long outputs": Workload(first_tokens=10, turn_tokens=5, output_tokens=400),
    "outputs omitted": Workload(output_tokens=300, keeps_output=False),
    "long contexts": Workload(first_tokens=12_000, turn_tokens=1000, turns=4),
    "system prompt": Workload(system_tokens=2000),
    "all caches needed": Workload(clients=32, max_pause=5000, cache_tokens=16_000),
    "queues on all ranks": Workload(clients=64, turns=6, max_pause=5, max_seqs=8),
    "documents": Workload(
        system_prompts=16, system_tokens=2000, first_tokens=50, turns=1, conversations=20, cache_tokens=20_000
    ),
}


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("name", WORKLOADS)
def test_hit_rate_is_close_to_pinned(name, seed):
    routed, pinned, by_load = (Simulation(WORKLOADS[name], how, seed).run() for how in ("routed", "pinned", "load"))
    assert routed.hit_rate >= 0.95 * pinned.hit_rate > by_load.hit_rate
    assert routed.max_in_flight <= by_load.max_in_flight + 3


@pytest.mark.parametrize(("ranks", "length"), [(4, 500), (4, 16_000), (72, 2000)])
def test_burst_behind_a_system_prompt_is_spread(ranks, length):
    burst = Workload(ranks, clients=8 * ranks, turns=1, system_tokens=length, first_tokens=30, max_pause=0)
    simulation = Simulation(burst, "routed", 0).run()
    assert len(simulation.served) == ranks and simulation.max_in_flight <= 10


@pytest.mark.parametrize("max_pause", [100, 50_000], ids=["overlapping", "one at a time"])
@pytest.mark.parametrize("seed", range(3))
def test_conversations_behind_a_system_prompt_are_spread(max_pause, seed):
    simulation = Simulation(
        Workload(clients=32, turns=4, system_tokens=1000, max_pause=max_pause), "routed", seed
    ).run()
    assert len(simulation.served) == 4 and max(simulation.served.values()) <= 1.5 * 32


def test_questions_on_a_long_document_do_not_copy_it_everywhere():
    reader = Workload(ranks=72, clients=1, conversations=40, turns=1, system_tokens=30_000, first_tokens=50)
    assert Simulation(reader, "routed", 0).run().hit_rate > 0.85


@pytest.mark.parametrize("seed", range(3))
def test_loss_costs_only_the_lost_cache_and_the_new_rank_is_used(seed):
    def run(policy):
        simulation = Simulation(Workload(clients=24, conversations=2, turns=6, system_tokens=500), policy, seed)
        simulation.at(200, lambda: simulation.lose(1))
        simulation.at(250, lambda: simulation.join(4))
        return simulation.run()

    routed = run("routed")
    assert routed.hit_rate >= 0.95 * Simulation(routed.workload, "pinned", seed).run().hit_rate
    assert routed.served[4] >= routed.served.total() / 10


def admit(ledger, name, rank, prompt, **options):
    ledger.admit(name, None, rank, len(prompt), prefix=PrefixKeys(prompt), **options)


def serve(ledger, rank, prompt, **options):
    admit(ledger, "served", rank, prompt, **options)
    ledger.record_tokens("served", rank, [7], True)


def route(ledger, ranks, prompt, lora_id=0):
    return ledger.loads.route(ranks, len(prompt), False, lora_id, PrefixKeys(prompt))


def cached(ledger, rank, prompt):
    return match_prefix(PrefixKeys(prompt), {rank: ledger.loads[rank].prefixes}).tokens


@pytest.mark.parametrize(("requests", "owner"), [(0, 2), (5, 2), (40, 1)])
def test_cached_prefix_outweighs_some_load(requests, owner):
    ledger = make_ledger(1, 2)
    serve(ledger, 2, HISTORY, pinned=True)
    add_running(ledger, 2, *[10] * requests)
    assert route(ledger, (1, 2), TURN) == owner


@pytest.mark.parametrize("lacking", ["batch slot", "LoRA slot", "KV cache"])
def test_cached_prefix_does_not_outweigh_a_lack_of_capacity(lacking):
    ledger = make_ledger(1, 2, max_seqs=1 if lacking == "batch slot" else 8)
    serve(ledger, 2, HISTORY)
    add_running(ledger, 2, 10, adapter=CHAT if lacking == "LoRA slot" else SQL)
    ledger.loads[2].running, ledger.loads[2].kv_cache_usage = 1, 0.95 if lacking == "KV cache" else 0.1
    assert route(ledger, (2, 1), TURN, SQL) == 1


@pytest.mark.parametrize(("backlog", "owner"), [(3 * STEP, 2), (30 * STEP, 1)])
def test_cached_prefix_outweighs_some_backlog(backlog, owner):
    ledger = make_ledger(1, 2)
    serve(ledger, 2, HISTORY)
    ledger.admit("long", None, 2, backlog)
    assert route(ledger, (1, 2), TURN) == owner


def test_cached_tokens_are_no_prefill_backlog():
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, 10, 10)
    serve(ledger, 2, HISTORY)
    admit(ledger, "turn", 2, TURN)
    assert route(ledger, (1, 2), text(3, 100)) == 2
    ledger.remove("turn")
    assert ledger.loads[2].cached_backlog == 0


@pytest.mark.parametrize(("choices", "length", "ranks_used"), [(3, 8000, 1), (64, 500, 4)])
def test_choices_share_a_prefill_until_load_matters(choices, length, ranks_used):
    ledger, prompt = make_ledger(1, 2, 3, 4), text(1, length)
    for choice in range(choices):
        admit(ledger, str(choice), route(ledger, (1, 2, 3, 4), prompt), prompt)
    counts = [count for rank in ledger.loads if (count := ledger.count_owned(rank))]
    assert len(counts) == ranks_used and max(counts) - min(counts) <= 1


@pytest.mark.parametrize("cause", ["loss", "drain", "drain timeout", "rebalance"])
def test_moving_request_goes_to_its_prefix(cause):
    ledger = make_ledger(0, 1, 2, max_seqs=4)
    serve(ledger, 2, HISTORY)
    add_running(ledger, 2, 10)
    if cause == "rebalance":
        add_running(ledger, 0, *[10] * 4)
    admit(ledger, "moves", 0, TURN)
    if cause == "rebalance":
        rebalance_waiting(ledger, (0, 1, 2))
    else:
        ledger.record_tokens("moves", 0, [7], False)
    if cause == "drain":
        migrate_from_draining(ledger, [0], (1, 2))
    elif cause == "drain timeout":
        ledger.withdraw(0)
    elif cause == "loss":
        ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert ledger.get("moves").owner == 2
    ledger.record_tokens(ledger.get("moves").attempt_id, 2, [8], True)
    assert cached(ledger, 2, TURN) == 2144


def test_request_that_left_a_queue_is_not_cached_there():
    ledger = make_ledger(1, 2, max_seqs=1)
    serve(ledger, 1, HISTORY)
    add_running(ledger, 1, 10)
    admit(ledger, "waits", 1, TURN)
    rebalance_waiting(ledger, (1, 2))
    assert [cached(ledger, rank, TURN) for rank in (1, 2)] == [2048, 2144]


def test_aborted_request_leaves_its_tokens():
    ledger = make_ledger(1)
    admit(ledger, "aborted", 1, HISTORY)
    ledger.record_tokens("aborted", 1, TURN[len(HISTORY) :], False)
    ledger.remove("aborted")
    assert cached(ledger, 1, TURN) == 2144


@pytest.mark.parametrize(("offloads", "tokens"), [(False, 0), (True, 2048)])
def test_index_follows_the_rank_capacity(offloads, tokens):
    ledger = make_ledger(1)
    ledger.loads[1].capacity = replace(ledger.loads[1].capacity, kv_cache_tokens=4096, offloads_kv_cache=offloads)
    serve(ledger, 1, HISTORY)
    serve(ledger, 1, text(3, 4096))
    assert cached(ledger, 1, TURN) == tokens
