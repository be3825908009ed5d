"""All ranks end with the zygote, so that it must outlive what goes wrong with one question."""

import errno
import os
import socket
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.settings.schema import Device
from elastic_daemon.vllm_compat.checkpoint.identity import identify_checkpoint
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.zygote_messages import Configure, FromZygote, GetModelDigest, ModelDigest, ZygoteError
from elastic_daemon.zygote import Zygote


def answers(zygote, count, question=None):
    ours, zygote._connection = socket.socketpair()
    with ours, ours.makefile("rb") as lines:
        ours.sendall(encode(question or GetModelDigest()) * count)
        ours.shutdown(socket.SHUT_WR)
        with zygote._connection:
            zygote.run()
        return [Decoder[FromZygote](FromZygote).decode(line) for line in lines]


def test_an_error_of_the_host_fails_one_question():
    zygote = Zygote(None)
    zygote._model_digest = Mock(side_effect=[OSError(errno.EIO, "Input/output error"), MemoryError(), "digest"])
    first, second, third = answers(zygote, 3)
    assert first == ZygoteError("OSError: [Errno 5] Input/output error", StartError.exit_code)
    assert isinstance(second, ZygoteError)
    assert third == ModelDigest("digest")


def test_the_next_supervisor_hears_of_the_checkpoint_that_is_served(tmp_path):
    (model := tmp_path / "model").mkdir()
    (model / "config.json").write_text("{}")
    zygote = Zygote(None)
    zygote._deployment = SimpleNamespace(config=SimpleNamespace(lora_config=None))
    zygote._checkpoint = identify_checkpoint(str(model))
    [served] = answers(zygote, 1)
    assert isinstance(served, ModelDigest)
    model.rename(tmp_path / "away")
    assert answers(zygote, 1) == [served]


def configured(body, *arguments):
    zygote = Zygote(None)
    zygote._configure = body
    [answer] = answers(zygote, 1, Configure(arguments, 2, 2, 1, Device.CPU, 1))
    return answer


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
def test_all_that_is_asked_of_the_hub_has_the_token_of_the_flag(monkeypatch, flags, token):
    monkeypatch.setenv("HF_TOKEN", "before")
    assert configured(lambda _: ModelDigest(os.environ["HF_TOKEN"]), *flags.split()) == ModelDigest(token)


@pytest.mark.parametrize(
    ("said", "needs_token"),
    [
        ("You are trying to access a gated repo.", True),
        ("401 Client Error.", True),
        ("403 Forbidden: None.", True),
        ("a/b is not a local folder and is not a valid model identifier", True),
        ("nothing has arrived for 401 s (--start-timeout)", False),
    ],
)
def test_a_refusal_of_the_hub_names_the_variable_for_a_token(said, needs_token):
    answer = configured(Mock(side_effect=StartError(said)))
    assert answer.error.startswith(said.removesuffix("."))
    assert ("set HF_TOKEN" in answer.error, answer.exit_code) == (needs_token, StartError.exit_code)
