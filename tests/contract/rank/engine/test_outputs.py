"""`OutputSender`, over real sockets."""

import contextlib
import inspect
import re
import socket as sockets
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import zmq
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, core
from vllm.v1.outputs import LogprobsTensors
from vllm.v1.serial_utils import MsgpackDecoder

from elastic_daemon.rank.engine.outputs import OutputSender
from tests.contract.frontend.fake_engines import TIMEOUT_S, output_address

INCARNATION = 12


@pytest.fixture
def listen(tmp_path):
    context = zmq.Context()
    socket = context.socket(zmq.PULL)

    def front_end():
        socket.rcvtimeo = int(TIMEOUT_S * 1000)
        socket.bind(output_address(tmp_path))
        return socket

    yield front_end
    context.destroy(linger=0)


@pytest.fixture
def losses():
    return threading.Semaphore(0)


@pytest.fixture
def outputs(tmp_path, losses):
    sender = OutputSender(output_address(tmp_path), INCARNATION, losses.release)
    yield sender
    sender._context.term()  # a rank keeps it until its process exits


def send(outputs, request_id, token, **kwargs):
    outputs.put_nowait((0, EngineCoreOutputs(outputs=[EngineCoreOutput(request_id, [token], **kwargs)])))


def receive(socket):
    message = MsgpackDecoder(EngineCoreOutputs).decode(socket.recv_multipart(copy=False))
    assert message.engine_index == INCARNATION
    return message.outputs[0]


def test_send_does_not_block_without_a_front_end(outputs, listen):
    tokens = range(5000)  # ZMQ's default high-water mark is 1000
    for token in tokens:
        send(outputs, "a", token)
    socket = listen()
    assert [receive(socket).new_token_ids for _ in tokens] == [[token] for token in tokens]


def test_concurrent_sends_stay_intact_and_ordered(outputs, listen):
    socket, names, tokens = listen(), "abcd", range(200)

    def send_all(name):
        for token in tokens:
            values = torch.full((300, 100), ord(name) * 1000 + token)  # large enough for a zero-copy frame of its own
            send(outputs, name, token, new_prompt_logprobs_tensors=LogprobsTensors(values, values + 1, values + 2))

    received = {name: [] for name in names}
    with ThreadPoolExecutor(len(names)) as threads:
        sending = threads.map(send_all, names)
        for _ in range(len(names) * len(tokens)):
            output = receive(socket)
            (token,), first = output.new_token_ids, ord(output.request_id) * 1000
            contents = [values.unique().item() for values in output.new_prompt_logprobs_tensors[:3]]
            assert contents == [first + token + offset for offset in range(3)]
            received[output.request_id].append(token)
        list(sending)
    assert received == {name: list(tokens) for name in names}


def test_each_lost_front_end_is_reported_but_no_failed_attempt_to_reach_one(outputs, losses, tmp_path):
    address = output_address(tmp_path)
    for token in range(2):
        with sockets.socket(sockets.AF_UNIX) as agent:  # it accepts, and then cannot reach the head
            Path(address.removeprefix("ipc://")).unlink(missing_ok=True)
            agent.bind(address.removeprefix("ipc://"))
            agent.listen()
            agent.settimeout(TIMEOUT_S)
            for _ in range(3):
                agent.accept()[0].close()
        with zmq.Context() as context, context.socket(zmq.PULL) as front_end:
            front_end.rcvtimeo = int(TIMEOUT_S * 1000)
            front_end.bind(address)
            send(outputs, "a", token)
            assert receive(front_end).new_token_ids == [token]
            assert not losses.acquire(blocking=False)
        assert losses.acquire(timeout=TIMEOUT_S)


def test_next_front_end_gets_no_backlog(outputs, losses, listen, tmp_path):
    with zmq.Context() as context, context.socket(zmq.PULL) as stalled:
        stalled.rcvhwm, stalled.rcvtimeo = 1, int(TIMEOUT_S * 1000)
        stalled.bind(output_address(tmp_path))
        send(outputs, "old", 0)
        receive(stalled)
        values = torch.zeros(1 << 20)
        for token in range(200):  # more than the kernel buffers
            send(outputs, "old", token, new_prompt_logprobs_tensors=LogprobsTensors(values, values, values))
    assert losses.acquire(timeout=TIMEOUT_S)
    send(outputs, "new", 0)
    assert receive(listen()).request_id == "new"


def test_reconnects_while_zmq_still_closes_earlier_monitors(outputs, losses, listen, tmp_path):
    with outputs._context.socket(zmq.PAIR) as closing:
        for descriptor in range(4096):  # pyzmq's default addresses, which a reused descriptor repeats
            with contextlib.suppress(zmq.ZMQError):
                closing.bind(f"inproc://monitor.s-{descriptor}")
        with zmq.Context() as context, context.socket(zmq.PULL) as front_end:
            front_end.rcvtimeo = int(TIMEOUT_S * 1000)
            front_end.bind(output_address(tmp_path))
            send(outputs, "old", 0)
            receive(front_end)
        assert losses.acquire(timeout=TIMEOUT_S)
    send(outputs, "new", 0)
    assert receive(listen()).request_id == "new"


def test_vllm_only_calls_put_nowait_outside_its_output_thread():
    source = inspect.getsource(core).replace(inspect.getsource(core.EngineCoreProc.process_output_sockets), "")
    assert set(re.findall(r"\.output_queue\.(\w+)", source)) == {"put_nowait"}
