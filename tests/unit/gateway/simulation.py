"""Runs the dispatcher against simulated daemons with random faults, and checks its invariants at every step."""

import random
from collections import Counter
from dataclasses import dataclass, field

from elastic_daemon.gateway.decisions.dispatcher import Dispatcher, Timeouts
from elastic_daemon.gateway.decisions.protocol import Close, Demand, Fail, Kind, Loss, Moved, Open, Refuse, Request
from elastic_daemon.gateway.decisions.routing import find_capable
from elastic_daemon.wire.tunnel import Needs, Progress, ServerState, ServerStatus

STEP_S, SILENCE_S, HOLD_S = 0.25, 5.0, 30.0
POLL_S, POLL_TIMEOUT_S = 0.5, 2.0
NOTICE_S = POLL_TIMEOUT_S + 2 * POLL_S
"""The gateway knows of a change after this long, even if a poll has just been lost."""
FAULTS_UNTIL_S = 60.0
FAULTS = ("dead", "frozen", "stalled", "no ranks", "stopping", "handing over", "server dies", "server freezes", "full")
STATES = {
    "no ranks": ServerState.UNAVAILABLE,
    "stopping": ServerState.STOPPING,
    "handing over": ServerState.HANDING_OVER,
}


@dataclass(eq=False)
class Server:
    """A daemon as it really is. The gateway is not told its `parser`, on which a replay depends."""

    weights: str
    models: dict[str, str]
    context: int
    parser: int
    weight: float = 1.0
    mode: str = "ok"
    since: float = 0.0
    until: float = 0.0
    poll: tuple[int, float] | None = None  # the running one, and when it ends
    links: dict = field(default_factory=dict)

    def status(self, now):
        stalled_s = now - self.since if self.mode in ("stalled", "no ranks") else 0.0
        state = STATES.get(self.mode, ServerState.READY)
        return ServerStatus(state, self.weights, self.mode != "full", self.models, stalled_s, self.context)


@dataclass(eq=False)
class Client:
    request: Request
    length: int
    context: int
    is_stream: bool
    is_poison: bool
    tokens: list = field(default_factory=list)
    waiting_since: float = 0.0
    ends: list = field(default_factory=list)
    visits: Counter = field(default_factory=Counter)


@dataclass(eq=False)
class Link:
    """A connection that carries one attempt."""

    client: Client
    position: int = -1  # until it is accepted
    is_broken: bool = False
    is_frozen: bool = False


class Simulation:
    def __init__(self, seed, *, has_faults=True):
        self.random = rng = random.Random(seed)
        self.dispatcher, self.now = Dispatcher(Timeouts(SILENCE_S, HOLD_S)), 0.0
        self.is_mixed, self.fault_rate = rng.random() < 0.6, has_faults * rng.choice((0.005, 0.02, 0.08))
        self.has_poison = has_faults and rng.random() < 0.2
        self.servers = {f"http://daemon-{n}": self.make_server() for n in range(rng.randint(1, 4))}
        self.clients, self.active, self.moves = {}, [], Counter()
        self.list_servers()

    def make_server(self):
        rng = self.random
        if not self.is_mixed:
            return Server("w", {"base": ""}, 100, 0)
        models = {rng.choice(("base", "base", "other")): ""} | rng.choice(({}, {"lora": "v1"}, {"lora": "v2"}))
        return Server(rng.choice("wwwx"), models, rng.choice((50, 100, 100)), rng.choice((0, 0, 0, 1)))

    def list_servers(self):
        self.dispatcher.set_daemons({url: server.weight for url, server in self.servers.items()})

    def run(self):
        while self.now < FAULTS_UNTIL_S or self.active:
            assert self.now < FAULTS_UNTIL_S + 300, "a request waits without end"
            self.now += STEP_S
            self.dispatcher.tick(self.now)
            self.act()
            for url, server in self.servers.items():
                self.change(server)
                self.poll(url, server)
                for attempt, link in tuple(server.links.items()):
                    if attempt is link.client.request.attempt:  # a fallback is not read
                        self.serve(server, link)
                        self.act()
            if self.now < FAULTS_UNTIL_S and self.random.random() < 0.3:
                self.arrive()
            self.active = [client for client in self.active if not client.ends]
            for client in self.active:
                self.check_waiting(client)
        assert all(len(client.ends) == 1 for client in self.clients.values())
        assert not self.dispatcher.held and not any(server.links for server in self.servers.values())
        assert not any(one.in_flight or one.conversations for one in self.dispatcher.daemons.values())
        return self

    def arrive(self):
        rng = self.random
        model = rng.choice(("base", "base", "other", "lora", None)) if self.is_mixed else "base"
        request = Request(Demand(Kind.GENERATION, model, rng.randbytes(1)))
        is_poison = self.has_poison and rng.random() < 0.02
        client = Client(request, rng.randint(1, 40), rng.choice((30, 30, 80)), rng.random() < 0.7, is_poison)
        self.clients[request], client.waiting_since = client, self.now
        self.active.append(client)
        self.dispatcher.on_arrived(request)
        self.act()

    # Daemons

    def change(self, server):
        rng = self.random
        if server.mode != "ok" and self.now >= server.until:
            if server.mode in ("stopping", "handing over"):
                self.enter(server, "dead")
                return
            if server.mode == "dead" and rng.random() < 0.3:  # a rollout
                new = self.make_server()
                server.weights, server.models, server.context = new.weights, new.models, new.context
            self.enter(server, "ok")
        elif server.mode == "ok" and self.now < FAULTS_UNTIL_S and rng.random() < self.fault_rate:
            if rng.random() < 0.1 and any(other.weight for other in self.servers.values() if other is not server):
                server.weight, server.since = 1 - server.weight, self.now
                return self.list_servers()
            self.enter(server, rng.choice(FAULTS))

    def enter(self, server, mode):
        for link in server.links.values():
            link.is_broken |= mode == "dead" or (mode == "server dies" and self.random.random() < 0.5)
            link.is_frozen |= mode == "server freezes" and self.random.random() < 0.5
        server.mode = "ok" if mode.startswith("server") else mode
        server.since, server.until = self.now, self.now + self.random.choice((0.25, 1, 3, 8, 45))

    def poll(self, url, server):
        dispatcher, daemon = self.dispatcher, self.dispatcher.daemons[url]
        if server.poll is None and (dispatcher.held or self.now % POLL_S == 0):
            server.poll = dispatcher.begin_poll(), self.now + POLL_TIMEOUT_S * (server.mode == "frozen")
        if server.poll is not None and self.now >= server.poll[1]:
            status = None if server.mode in ("dead", "frozen") else server.status(self.now)
            dispatcher.on_poll(daemon, server.poll[0], status, status is not None, server.mode == "frozen")
            server.poll = None
            self.act()

    def serve(self, server, link):
        dispatcher, client, request = self.dispatcher, link.client, link.client.request
        if link.is_broken or server.mode == "dead":
            return dispatcher.on_broken(request)
        if link.is_frozen or server.mode == "frozen":
            return None
        if link.position < 0:
            dispatcher.on_accepted(request, server.weights)
            if server.mode in STATES:
                return dispatcher.on_given_back(request)
            if client.is_poison:
                return self.enter(server, "dead")
            if (status := self.find_refusal(server, client)) is not None:
                request.is_too_long = status == 400
                return dispatcher.on_refused(request, status)
            link.position = len(client.tokens)
            if not client.tokens:
                request.needs = Needs(server.models.get(request.demand.model, ""), client.context)
        status = server.status(self.now)
        if server.mode not in ("stalled", "no ranks"):
            link.position, client.waiting_since = link.position + 1, self.now
            if client.is_stream:
                client.visits.clear()  # any other request starts again when it moves
                client.tokens.append((link.position, self.get_version(server, client)))
                dispatcher.on_output(request, True)
            if link.position == client.length:
                client.ends.append("complete")
                if client.is_stream:
                    assert client.tokens == [(n + 1, client.tokens[0][1]) for n in range(client.length)], "spliced"
                return dispatcher.on_ended(request)
            if client.is_stream and self.random.random() < 0.001:
                request.is_forgotten = True
        return dispatcher.on_progress(request, Progress(status.state, status.stalled_s))

    def get_version(self, server, client):
        return server.weights, server.models.get(client.request.demand.model or "", ""), server.parser

    def find_refusal(self, server, client):
        if client.request.demand.model not in (None, *server.models):
            return 404
        if client.context > server.context:
            return 400
        if client.tokens:
            return None if client.tokens[0][1] == self.get_version(server, client) else 0
        return 503 if server.mode == "full" else None

    # Invariants

    def find_able(self, client):
        """Return the daemons that have been able to serve the client for long enough to be noticed."""
        refused = {daemon.url for daemon in client.request.refused_by}
        return [
            server
            for url, server in self.servers.items()
            if server.mode == "ok" and self.now - server.since > NOTICE_S and url not in refused
            if self.find_refusal(server, client) is None and (server.weight or client.tokens)
        ]

    def find_longer(self, request):
        """Return the daemons with a longer context that the gateway has seen not long ago."""
        return [
            one
            for one in self.dispatcher.daemons.values()
            if one.weight and one.last_status and one not in request.refused_by and self.now - one.seen_at < HOLD_S
            if one.last_status.max_model_len > request.refused_context
            if request.demand.model in (None, *one.last_status.models)
        ]

    def check_waiting(self, client):
        request = client.request
        if request.is_forgotten or request.losses_in_a_row >= 2 or not self.find_able(client):
            client.waiting_since = max(client.waiting_since, self.now - SILENCE_S + POLL_S * (not request.attempt))
            return
        returns = 0 if request.attempt is None else client.visits[request.attempt.daemon] - 1
        assert self.now - client.waiting_since <= SILENCE_S * 2 ** max(returns, 0) + STEP_S, "it waits needlessly"

    def act(self):
        for action in self.dispatcher.take_actions():
            client = self.clients[request := action.request]
            match action:
                case Open(attempt=attempt):
                    known = attempt.daemon.last_status
                    if client.tokens:
                        assert (known.weights, known.models.get(request.demand.model, "")) == client.tokens[0][1][:2]
                        assert known.max_model_len >= client.context
                    if not (client.tokens or attempt.daemon.weight):
                        daemons = self.dispatcher.daemons.values()
                        assert not any(one.weight and one.is_ready for one in find_capable(daemons, request))
                    assert not request.is_forgotten
                    self.servers[attempt.daemon.url].links[attempt] = Link(client)
                    client.visits[attempt.daemon] += 1
                    client.waiting_since = self.now
                case Close(attempt=attempt):
                    del self.servers[attempt.daemon.url].links[attempt]
                    client.waiting_since = max(client.waiting_since, self.now - SILENCE_S + POLL_S)
                case Moved():
                    self.moves[action.reason] += 1
                case Refuse():
                    assert not client.tokens and not self.find_able(client), "a daemon could have served it"
                    assert not (request.is_too_long and self.find_longer(request)), "a daemon may come back for it"
                    client.ends.append("refused")
                case Fail(loss=loss):
                    if loss is Loss.SUSPECT:
                        assert request.losses >= 3
                    elif not request.is_forgotten and request.losses_in_a_row < 2 and request.losses < 2:
                        assert not self.find_able(client), "a daemon could have served it"
                    client.ends.append(loss)
