"""Without any key, only a direct caller of the daemon's user or root gets admin routes. All sockets are real."""

import asyncio
import contextlib
import os
import socket
import ssl
import sys

import httpx
import pytest
from starlette.responses import JSONResponse

from elastic_daemon.api import local_caller
from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.local_caller import TcpSocket, find_tcp_socket
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.head.supervisor.http.servers import HttpServers
from elastic_daemon.settings.schema import Settings
from tests.support.certificates import write_ca_signed
from tests.support.nginx import nginx
from tests.unit.api.http_server import serving

SCALE = "/scale_elastic_ep"
KEY = {"Authorization": "Bearer key"}


async def echo_client(scope, receive, send):
    await JSONResponse({"client": scope["client"][0]})(scope, receive, send)


@contextlib.asynccontextmanager
async def daemon(host="127.0.0.1", **settings):
    """Serve as the supervisor does, and yield the port."""
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as listener:
        tasks = BackgroundTasks(pytest.fail)
        servers = HttpServers(echo_client, echo_client, [listener], Settings(host=host, **settings), tasks)
        servers.open_public()
        try:
            yield listener.getsockname()[1]
        finally:
            servers.close()
            await tasks.drain(30)


async def post(url, headers=None, verify=False):
    async with httpx.AsyncClient(verify=verify, trust_env=False, timeout=30) as client:
        return await client.post(url, json={}, headers=headers)


@pytest.mark.parametrize(
    ("host", "authority"), [("127.0.0.1", "127.0.0.1"), ("::1", "[::1]"), ("127.0.0.1", "[::ffff:127.0.0.1]")]
)
async def test_the_daemons_user_needs_no_key(host, authority):
    async with daemon(host) as port:
        assert (await post(f"http://{authority}:{port}{SCALE}", {"Host": "localhost"})).status_code == 200


async def test_the_daemons_user_needs_no_key_over_tls(tmp_path):
    certificate = write_ca_signed(tmp_path)
    async with daemon(ssl_certfile=certificate.cert, ssl_keyfile=certificate.key) as port:
        context = ssl.create_default_context(cafile=certificate.authority)
        assert (await post(f"https://localhost:{port}{SCALE}", verify=context)).status_code == 200


@pytest.mark.parametrize(
    ("daemons_user", "owner", "is_hidden", "status"),
    [
        (1000, 1000, False, 200),
        (1000, 1001, False, 403),
        (1000, 1000, True, 403),
        (1000, 0, True, 200),
        (0, 0, True, 403),
    ],
)
async def test_only_root_may_be_hidden_and_only_without_keys(monkeypatch, daemons_user, owner, is_hidden, status):
    monkeypatch.setattr(local_caller, "find_tcp_socket", lambda *ends: find_tcp_socket(*ends)._replace(uid=owner))
    if is_hidden:
        monkeypatch.setattr(local_caller, "_open_files", lambda _: ())
    async with daemon() as keyless, daemon(api_key=("key",)) as keyed:
        monkeypatch.setattr(os, "geteuid", lambda: daemons_user)
        assert (await post(f"http://127.0.0.1:{keyless}{SCALE}")).status_code == status
        assert (await post(f"http://127.0.0.1:{keyed}{SCALE}", KEY)).status_code == 403
        assert (await post(f"http://127.0.0.1:{keyed}/v1/completions", KEY)).status_code == 200


CALLER = """
import http.client, os, socket, sys

def accept_one(family, address):
    with socket.create_server(address, family=family) as listener:
        client = socket.socket(family)
        client.connect(listener.getsockname())
        return client, listener.accept()[0]

port = int(sys.argv[1])
held = eval(sys.argv[2])
connection = http.client.HTTPConnection("127.0.0.1", port)
connection.request("POST", "/automation", "{}", {"Content-Type": "application/json"})
print(connection.getresponse().status)
"""


@pytest.mark.parametrize(
    ("other_sockets", "status"),
    [
        ("None", 200),
        ("socket.socketpair(), socket.create_connection(('127.0.0.1', port))", 200),
        ("socket.create_server(('127.0.0.1', 0))", 403),
        ("socket.create_server(('::1', 0), family=socket.AF_INET6)", 403),
        ("accept_one(socket.AF_INET, ('127.0.0.1', 0))", 403),
        ("accept_one(socket.AF_UNIX, f'\\0relay-{os.getpid()}')", 403),
    ],
)
async def test_any_program_that_takes_connections_is_a_relay(other_sockets, status):
    async with daemon() as port:
        command = sys.executable, "-S", "-c", CALLER, str(port), other_sockets
        caller = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        assert int((await caller.communicate())[0]) == status


def test_the_kernel_names_the_owner_only_while_the_socket_is_open():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        ends = client.getsockname(), client.getpeername()
        with listener.accept()[0]:
            with client:
                assert find_tcp_socket(*ends) == TcpSocket(os.geteuid(), os.fstat(client.fileno()).st_ino)
            assert find_tcp_socket(*ends) is None


@pytest.mark.parametrize("header", ["Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP", "Via"])
async def test_forwarding_headers_close_admin_routes_and_never_name_the_peer(header):
    async with daemon() as port:
        refused = await post(f"http://127.0.0.1:{port}{SCALE}", {header: "127.0.0.1"})
        assert refused.status_code == 403 and "forwarding header" in refused.text
        served = await post(f"http://127.0.0.1:{port}/v1/completions", {header: "127.0.0.9"})
        assert served.json() == {"client": "127.0.0.1"}


@pytest.mark.parametrize(
    ("directives", "reason"),
    [("proxy_http_version 1.0;", "HTTP/1.0"), ('proxy_http_version 1.1; proxy_set_header Connection "";', "proxy")],
)
async def test_nginx_of_the_same_user_serves_all_but_admin_routes(tmp_path, directives, reason):
    async with daemon() as port:
        with nginx(tmp_path, port, directives) as url:
            refused = await post(url + SCALE, KEY)
            assert refused.status_code == 403 and reason in refused.text
            assert (await post(f"{url}/v1/completions", KEY)).status_code == 200
            assert (await post(f"http://127.0.0.1:{port}{SCALE}", KEY)).status_code == 200


async def test_the_admin_key_works_through_nginx_with_its_own_host(tmp_path):
    async with daemon(api_key=("other",), admin_key="key") as port:
        with nginx(tmp_path, port, "proxy_set_header Host llm.example; proxy_set_header Via nginx;") as url:
            assert (await post(url + SCALE, KEY)).status_code == 200


async def test_the_supervisors_relay_does_not_lend_its_user(socket_dir):
    path = str(socket_dir / "relay.sock")
    with socket.create_server(path, family=socket.AF_UNIX) as listener:
        async with (
            serving(AuthMiddleware(echo_client, AuthRules((), loopback=True)), listener),
            httpx.AsyncClient(transport=httpx.AsyncHTTPTransport(uds=path)) as client,
        ):
            refused = await client.post(f"http://localhost{SCALE}", json={})
    assert refused.status_code == 403 and "not from a loopback address" in refused.text
