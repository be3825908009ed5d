"""The zygote survives a failed request, because all ranks would die with it."""

import errno
import os
import socket
from unittest.mock import Mock

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.node.zygote.process import Zygote
from elastic_daemon.settings.schema import Device
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.zygote_messages import Configure, FromZygote, Reap, Reaped, ZygoteError


def get_replies(zygote, count, request):
    client_end, zygote._connection = socket.socketpair()
    with client_end, client_end.makefile("rb") as lines:
        client_end.sendall(encode(request) * count)
        client_end.shutdown(socket.SHUT_WR)
        with zygote._connection:
            zygote.run()
        return [Decoder[FromZygote](FromZygote).decode(line) for line in lines]


def test_os_error_fails_only_one_request():
    zygote = Zygote(None)
    zygote._server.reap = Mock(side_effect=[OSError(errno.EIO, "Input/output error"), MemoryError(), Reaped("0")])
    first, second, third = get_replies(zygote, 3, Reap(1))
    assert first == ZygoteError("OSError: [Errno 5] Input/output error", StartError.exit_code)
    assert isinstance(second, ZygoteError)
    assert third == Reaped("0")


def configure(body, *arguments):
    zygote = Zygote(None)
    zygote._configure = body
    [reply] = get_replies(zygote, 1, Configure(arguments, 2, 2, 1, Device.CPU, 1))
    return reply


@pytest.mark.parametrize(
    ("flags", "token"),
    [
        ("--hf-token given --model a/b", "given"),
        ("--hf-token first --hf_token=gi_ven", "gi_ven"),
        ("--hf-tok given", "given"),
        ("--hf-token --model a/b", "before"),
        ("--model a/b --hf-token", "before"),
        ("--hf-token= a", "before"),
        ("--hf-config-path a/b", "before"),
        ("", "before"),
    ],
)
def test_hf_token_flag_sets_environment(monkeypatch, flags, token):
    monkeypatch.setenv("HF_TOKEN", "before")
    assert configure(lambda _: Reaped(os.environ["HF_TOKEN"]), *flags.split()) == Reaped(token)


@pytest.mark.parametrize(
    ("message", "needs_token"),
    [
        ("You are trying to access a gated repo.", True),
        ("401 Client Error.", True),
        ("403 Forbidden: None.", True),
        ("a/b is not a local folder and is not a valid model identifier", True),
        ("nothing has arrived for 401 s (--start-timeout)", False),
    ],
)
def test_hub_access_error_suggests_hf_token(message, needs_token):
    reply = configure(Mock(side_effect=StartError(message)))
    assert reply.error.startswith(message.removesuffix("."))
    assert ("set HF_TOKEN" in reply.error, reply.exit_code) == (needs_token, StartError.exit_code)
