"""Which conversation a request belongs to, and which daemon gets it."""

import json
from collections import Counter

import pytest

from elastic_daemon.gateway.decisions.dispatcher import Dispatcher, Timeouts
from elastic_daemon.gateway.decisions.protocol import Demand, Kind, Open, Refuse, Request
from elastic_daemon.gateway.demand import Conversations, read_fields, read_name
from elastic_daemon.wire.tunnel import ServerState, ServerStatus

RULES = "Follow the rules of this repository. " * 300


def say(role, content):
    return {"role": role, "content": content}


def plain(history, turn):
    return {"messages": history}


def changing_system_prompt(history, turn):
    return {"messages": [say("system", f"It is {turn} o'clock."), *history]}


def moving_cache_control(history, turn):
    last = [{"type": "text", "text": history[-1]["content"], "cache_control": {"type": "ephemeral"}}]
    return {"system": f"build {turn}", "messages": [*history[:-1], say("user", last)]}


def rules_in_the_first_message(history, turn):
    return {"messages": [say("user", RULES + history[0]["content"]), *history[1:]]}


def rules_as_items_of_their_own(history, turn):
    items = [say("developer", "x"), say("user", RULES), *history]
    return {"input": [say(one["role"], [{"type": "input_text", "text": one["content"]}]) for one in items]}


def rules_with_a_canned_answer(history, turn):
    return {"messages": [say("user", RULES), say("assistant", "Got it."), *history]}


def pruned_tool_results(history, turn):
    calls = [say("assistant", None), say("tool", "cleared" if turn > 2 else "a long result")] * bool(turn)
    return {"messages": [history[0], *calls, *history[1:]]}


def note_that_only_the_last_turn_has(history, turn):
    return {"messages": [*history, say("user", f"open files at turn {turn}")] if turn else history}


def tool_loop_with_such_a_note(history, turn):
    calls = [say("assistant", None), say("tool", "a result")] * turn
    return note_that_only_the_last_turn_has([history[0], *calls], turn)


def summarized_history_with_a_key(history, turn):
    return {"messages": history[-1:], "prompt_cache_key": history[0]["content"]}


def growing_prompt(history, turn):
    return {"prompt": "\n".join(one["content"] for one in history)}


@pytest.mark.parametrize(
    "agent",
    [
        plain,
        changing_system_prompt,
        moving_cache_control,
        rules_in_the_first_message,
        rules_as_items_of_their_own,
        rules_with_a_canned_answer,
        pruned_tool_results,
        note_that_only_the_last_turn_has,
        tool_loop_with_such_a_note,
        summarized_history_with_a_key,
        growing_prompt,
    ],
)
def test_turns_share_an_identity_and_sessions_do_not(agent):
    conversations, identities = Conversations(), [set() for _ in range(20)]
    for turn in range(25):
        for session, seen in enumerate(identities):
            history = [say("user", f"{session}: please fix the failing test")]
            for n in range(turn):
                history += say("assistant", f"Done {n}."), say("user", f"And now step {n}.")
            seen.add(conversations.identify(read_fields(json.dumps(agent(history, turn)).encode()), {}))
    assert all(len(seen) == 1 for seen in identities)
    assert len(set().union(*identities)) >= len(identities) - 1


@pytest.mark.parametrize(
    "body",
    [b"", b"[", b"[]", b"\xff", b'{"model": 5, "messages": 7}', b'{"messages": [1, {"role": 2}]}', b"[" * 100_000],
    ids=range(7),
)
def test_an_invalid_body_is_left_to_the_daemon(body):
    fields = read_fields(body)
    assert read_name(fields.model) is None and isinstance(Conversations().identify(fields, {}), bytes)


@pytest.mark.parametrize("body", [b'\xef\xbb\xbf{"model": "m"}', rb'{"prompt": "cut \ud83d", "model": "m"}'])
def test_the_model_is_found_in_any_body_that_a_daemon_accepts(body):
    assert read_name(read_fields(body).model) == "m"


def make_dispatcher(weights, **statuses):
    dispatcher = Dispatcher(Timeouts(5, 90))
    dispatcher.set_daemons(weights)
    for url, daemon in dispatcher.daemons.items():
        status = ServerStatus(ServerState.READY, "w", **{"has_room": True} | statuses.get(url, {}))
        dispatcher.on_poll(daemon, dispatcher.begin_poll(), status, True)
    return dispatcher


def route(dispatcher, conversation=b"", *, ends=True, **demand):
    dispatcher.on_arrived(request := Request(Demand(Kind.GENERATION, conversation=conversation, **demand)))
    url = request.attempt.daemon.url
    if ends:
        dispatcher.on_ended(request)
    return url


CONVERSATIONS = [b"%d" % n for n in range(3000)]


def test_weights_are_shares_and_a_daemon_that_goes_moves_only_its_own():
    three, two = make_dispatcher({"a": 6, "b": 3, "c": 1}), make_dispatcher({"a": 6, "b": 3, "c": 0})
    before, after = ([route(dispatcher, one) for one in CONVERSATIONS] for dispatcher in (three, two))
    assert Counter(before) == pytest.approx({"a": 1800, "b": 900, "c": 300}, rel=0.15)
    assert all(new == old or old == "c" != new for old, new in zip(before, after, strict=True))


def test_conversations_stay_however_many_run_until_their_daemon_is_saturated():
    dispatcher = make_dispatcher({"a": 1, "b": 1})
    homes = [route(dispatcher, one) for one in CONVERSATIONS]
    on_a = [one for one, home in zip(CONVERSATIONS, homes, strict=True) if home == "a"]
    assert {route(dispatcher, one, ends=False) for one in on_a} == {"a"}
    assert route(make_dispatcher({"a": 1, "b": 1}, a={"has_room": False}), on_a[0]) == "b"


def test_a_batch_with_one_prompt_reaches_every_daemon():
    dispatcher = make_dispatcher(dict.fromkeys("abc", 1))
    assert Counter(route(dispatcher, ends=False) for _ in range(60)) == dict.fromkeys("abc", 20)


def test_a_stored_response_is_sought_on_each_daemon_and_then_remembered():
    stores = {"stores_responses": True}
    dispatcher = make_dispatcher({"a": 1, "b": 0, "c": 1}, a=stores, b=stores)
    dispatcher.on_arrived(request := Request(Demand(Kind.QUERY, stored_id="resp")))
    dispatcher.on_refused(request, 404)
    dispatcher.on_stored(request, "next")
    dispatcher.on_refused(request, 404)
    *actions, last = dispatcher.take_actions()
    assert [one.attempt.daemon.url for one in actions if isinstance(one, Open)] == ["a", "b"]
    assert last == Refuse(request) and route(dispatcher, stored_id="next") == "b"


def test_control_routes_skip_a_drained_daemon():
    make_dispatcher({"old": 0, "new": 1}).on_arrived(request := Request(Demand(Kind.CONTROL)))
    assert request.attempt.daemon.url == "new"


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("need", ["context", "store", "model"])
def test_a_request_is_not_refused_while_its_only_daemon_is_expected_back(need, returns):
    statuses = {
        "a": {"stores_responses": True, "max_model_len": 10},
        "b": {"stores_responses": True, "max_model_len": 20, "models": {"sql": ""}},
    }
    dispatcher = make_dispatcher({"a": 1, "b": 1}, **statuses)
    away, status = dispatcher.daemons["b"], dispatcher.daemons["b"].status
    if need == "model":
        away.last_status = None  # the gateway has started since

    def poll(now, status=None):
        dispatcher.tick(now)
        dispatcher.on_poll(away, dispatcher.begin_poll(), status, bool(status), is_silent=not status)
        dispatcher.tick(now)

    poll(10)
    demand = Demand(Kind.GENERATION, "sql" if need == "model" else None, stored_id="id" if need == "store" else None)
    dispatcher.on_arrived(request := Request(demand, is_too_long=need == "context"))
    if need != "model":
        dispatcher.on_refused(request, 400 if need == "context" else 404)
    poll(80)
    assert request in dispatcher.held
    poll(95, status if returns else None)
    if returns or need == "model":
        assert request.attempt.daemon.url == "ab"[returns]
    else:
        assert dispatcher.take_actions()[-1] == Refuse(request)


@pytest.mark.parametrize("status", [400, 404])
def test_an_invalid_request_or_a_dead_store_is_refused_at_once(status):
    stores = {"stores_responses": True}
    dispatcher = make_dispatcher({"a": 1, "b": 1}, a=stores, b=stores | {"max_model_len": 20})
    dispatcher.on_poll(dispatcher.daemons["b"], dispatcher.begin_poll(), None, False)
    dispatcher.on_arrived(request := Request(Demand(Kind.GENERATION, stored_id="id")))
    dispatcher.on_refused(request, status)
    assert dispatcher.take_actions()[-1] == Refuse(request)
