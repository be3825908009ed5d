"""What a rank sends to the front end, over real sockets."""

import inspect
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import zmq
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, core
from vllm.v1.outputs import LogprobsTensors
from vllm.v1.serial_utils import MsgpackDecoder

from elastic_daemon.rank.engine.core import OutputSender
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
def outputs(tmp_path):
    made = OutputSender(output_address(tmp_path), INCARNATION)
    yield made
    made._socket.context.destroy(linger=0)  # a rank keeps it until its process ends


def say(outputs, request_id, token, **more):
    outputs.put_nowait((0, EngineCoreOutputs(outputs=[EngineCoreOutput(request_id, [token], **more)])))


def heard(socket):
    message = MsgpackDecoder(EngineCoreOutputs).decode(socket.recv_multipart(copy=False))
    assert message.engine_index == INCARNATION
    return message.outputs[0]


def test_a_step_does_not_wait_for_a_front_end_that_is_away(outputs, listen):
    tokens = range(5000)  # ZMQ keeps 1000 by default
    for token in tokens:
        say(outputs, "a", token)
    socket = listen()
    assert [heard(socket).new_token_ids for _ in tokens] == [[token] for token in tokens]


def test_messages_of_several_threads_stay_whole_and_in_order(outputs, listen):
    socket, names, tokens = listen(), "abcd", range(200)

    def talk(name):
        for token in tokens:
            values = torch.full((300, 100), ord(name) * 1000 + token)  # each goes as a frame of its own, not copied
            say(outputs, name, token, new_prompt_logprobs_tensors=LogprobsTensors(values, values + 1, values + 2))

    said = {name: [] for name in names}
    with ThreadPoolExecutor(len(names)) as threads:
        talking = threads.map(talk, names)
        for _ in range(len(names) * len(tokens)):
            output = heard(socket)
            (token,), first = output.new_token_ids, ord(output.request_id) * 1000
            found = [values.unique().item() for values in output.new_prompt_logprobs_tensors[:3]]
            assert found == [first + token + more for more in range(3)]
            said[output.request_id].append(token)
        list(talking)
    assert said == {name: list(tokens) for name in names}


def test_vllm_only_puts_into_its_queue_but_in_the_thread_that_we_leave_out():
    source = inspect.getsource(core).replace(inspect.getsource(core.EngineCoreProc.process_output_sockets), "")
    assert set(re.findall(r"\.output_queue\.(\w+)", source)) == {"put_nowait"}
