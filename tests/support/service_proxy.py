"""A TCP proxy that routes each new connection like a Kubernetes Service. Established ones keep their backend."""

import contextlib
import socket
import threading
from collections.abc import Callable


class ServiceProxy:
    def __init__(self, backend_port: Callable[[], int | None]) -> None:
        self._backend_port = backend_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=(self._listener.accept()[0],), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            if (port := self._backend_port()) is not None:
                with socket.create_connection(("127.0.0.1", port)) as backend:
                    responses = threading.Thread(target=_copy, args=(backend, client), daemon=True)
                    responses.start()
                    _copy(client, backend)
                    responses.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
