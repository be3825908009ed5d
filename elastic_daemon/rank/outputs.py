"""What a rank sends to the front end: its tokens, and its answers to vLLM's calls."""

from __future__ import annotations

import threading

import zmq
from vllm.utils.network_utils import make_zmq_socket
from vllm.v1.engine import EngineCoreOutputs
from vllm.v1.serial_utils import MsgpackEncoder


class Outputs:
    """In place of vLLM's queue of outputs and the thread that empties it: who has an output sends it.

    That thread would take the GIL several times in each step, and the main thread would sleep each time until it is
    back. With few requests a GPU waits for that one.
    """

    def __init__(self, address: str, incarnation: int) -> None:
        self._incarnation = incarnation
        self._encoder = MsgpackEncoder()
        # It connects, and keeps any number of messages: no send waits, also while there is no front end.
        self._socket = make_zmq_socket(zmq.Context(), address, zmq.PUSH, bind=False, linger=0)
        self._lock = threading.Lock()

    def put_nowait(self, addressed: tuple[int, EngineCoreOutputs]) -> None:
        """From any thread. The number is that of a client of vLLM's engines, of which there is one."""
        _, outputs = addressed
        outputs.engine_index = self._incarnation
        with self._lock:
            self._socket.send_multipart(self._encoder.encode(outputs), copy=False)
