"""A rank's connection for its outputs to the front end."""

import threading
import uuid
from collections.abc import Callable

import zmq
from vllm.v1.engine import EngineCoreOutputs
from vllm.v1.serial_utils import MsgpackEncoder
from zmq.utils.monitor import recv_monitor_message

SEND_BUFFER_BYTES = 512 << 20
"""As in vLLM. The kernel caps it."""


class OutputSender:
    """Replaces vLLM's output queue and output thread: the thread that has an output sends it.

    An output thread would take the GIL from the main thread several times per step, which idles a lightly loaded GPU.
    """

    def __init__(self, address: str, incarnation: int, on_frontend_gone: Callable[[], None]) -> None:
        """Another thread calls `on_frontend_gone` each time that an established connection closes."""
        self._address, self._incarnation = address, incarnation
        self._encoder = MsgpackEncoder()
        self._lock = threading.Lock()
        self._context = zmq.Context()
        self._connect()
        threading.Thread(target=self._watch, args=(on_frontend_gone,), name="frontend-monitor", daemon=True).start()

    def put_nowait(self, item: tuple[int, EngineCoreOutputs]) -> None:
        """Send (client index, outputs) to the only client, the front end. Thread-safe."""
        _, outputs = item
        outputs.engine_index = self._incarnation
        with self._lock:
            self._socket.send_multipart(self._encoder.encode(outputs), copy=False)

    def _connect(self) -> None:
        self._socket = self._context.socket(zmq.PUSH)
        self._socket.linger, self._socket.sndbuf = 0, SEND_BUFFER_BYTES
        self._socket.sndhwm = 0  # a send never blocks, even while there is no front end
        # The default address names the socket's descriptor, which can be reused before ZMQ has closed the old monitor.
        address = f"inproc://monitor-{uuid.uuid4()}"
        self._monitor = self._socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED, address)
        self._socket.connect(self._address)  # last, so that the monitor misses no event

    def _close(self) -> None:
        self._socket.close()
        self._monitor.close()

    def _watch(self, on_frontend_gone: Callable[[], None]) -> None:
        try:
            while True:
                # An agent accepts connections even if it cannot reach the head. These close without a handshake.
                for event in (zmq.EVENT_HANDSHAKE_SUCCEEDED, zmq.EVENT_DISCONNECTED):
                    while recv_monitor_message(self._monitor)["event"] != event:
                        pass
                with self._lock:  # discard the queued outputs, which would delay those for the next front end
                    self._close()
                    self._connect()
                on_frontend_gone()
        except zmq.ContextTerminated:
            self._close()
