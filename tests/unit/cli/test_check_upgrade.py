"""`check-upgrade` distinguishes a compatible group, an incompatible one, and no answer."""

import json
import socket
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest

from elastic_daemon.cluster.compatibility import MUST_MATCH, describe
from tests.unit.cli.command_line import run


@pytest.fixture
def address(tmp_path):
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("form", ["{}", "http://{}/", "http://{}/compatibility"])
def test_another_release_is_compatible(address, tmp_path, form):
    (tmp_path / "compatibility").write_text(json.dumps(describe() | {"version": "0.0.1", "added later": [1]}))
    assert run("check-upgrade", form.format(address)) == 0


@pytest.mark.parametrize("name", MUST_MATCH)
def test_difference_is_named(address, tmp_path, capsys, name):
    (tmp_path / "compatibility").write_text(json.dumps(describe() | {name: "theirs"}))
    assert run("check-upgrade", address) == 2
    error = capsys.readouterr().err
    assert name in error and "theirs" in error


@pytest.mark.parametrize("body", [None, "<html>", "[]", "{}"])
def test_another_server_is_not_called_incompatible(address, tmp_path, body):
    if body is not None:
        (tmp_path / "compatibility").write_text(body)
    assert run("check-upgrade", address) == 1


def test_unreachable_group():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert run("check-upgrade", f"http://127.0.0.1:{closed.getsockname()[1]}") == 1
