"""Signals as readable events, for the loop of the master process."""

import signal
import socket
from collections.abc import Iterable


class SignalPipe:
    """Handles the given signals by queuing them. It is readable while any is queued."""

    def __init__(self, signals: Iterable[signal.Signals]) -> None:
        self._reader, self._writer = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        self._original_handlers = {number: signal.signal(number, lambda *_: None) for number in signals}
        self.were_ignored = {number for number, handler in self._original_handlers.items() if handler is signal.SIG_IGN}

    def fileno(self) -> int:
        return self._reader.fileno()

    def read(self) -> list[signal.Signals]:
        """Return the queued signals, without blocking."""
        try:
            return [signal.Signals(number) for number in self._reader.recv(4096)]
        except BlockingIOError:
            return []

    def close(self) -> None:
        """Restore the original handlers, except SIG_IGN, which would discard a signal that a fork already has."""
        signal.set_wakeup_fd(-1)
        for number in self._original_handlers.keys() - self.were_ignored:
            signal.signal(number, self._original_handlers[number])
        self._reader.close()
        self._writer.close()
