"""The supervisor's end of its line to the keeper."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable

from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.keeper_messages import (
    FROM_KEEPER,
    PACKET_BYTES,
    Alive,
    DirFound,
    Ending,
    FromSupervisor,
    LookAtDir,
    Notify,
    Prepared,
    Replace,
    Resigned,
    StayAtPath,
    Unfit,
    Upgrade,
)

ALIVE_S = 0.5

LOOK_TIMEOUT_S = 0.5
"""Whoever wants to know whether the runtime directory is there goes on after this long."""


class KeeperLine:
    """Nothing here waits for the keeper, but for `look_at_dir`, and that not for long."""

    def __init__(self, line: socket.socket, on_dir: Callable[[DirFound], None], on_replace: Callable[[], None]) -> None:
        """`on_dir` is called when the runtime directory has moved, or there is another trouble with it, or none;
        `on_replace` when another supervisor is wanted."""
        self._line = line
        self._line.setblocking(False)
        self._on_dir, self._on_replace = on_dir, on_replace
        self._looked = asyncio.Event()
        self._heir: asyncio.Future[Prepared | Unfit] | None = None
        self._no_heir: Unfit | None = None
        self._alive_at = 0.0
        asyncio.get_running_loop().add_reader(line, self._hear)

    def notify(self, **fields: str | int) -> None:
        """Tell the service manager."""
        if fields:
            self._say(Notify(fields))

    def alive(self) -> None:
        """To be called by each turn of the control loop."""
        if (now := time.monotonic()) - self._alive_at >= ALIVE_S:
            self._alive_at = now
            self._say(Alive())

    def stay_at_path(self) -> None:
        self._say(StayAtPath())

    def ending(self) -> None:
        self._say(Ending())

    async def upgrade(self, terms: str) -> Prepared | Unfit:
        """Have a supervisor with the code that is installed now, if these are its terms. It waits until `resign`."""
        if self._no_heir is not None:
            return self._no_heir
        if self._heir is None or self._heir.done():
            self._heir = asyncio.get_running_loop().create_future()
            self._say(Upgrade(terms))
        return await asyncio.shield(self._heir)

    def end_upgrades(self, reason: str) -> None:
        """There is none from now on. Whoever waits for one is told so."""
        self._no_heir = Unfit(reason)
        self._answer(self._no_heir)

    def resign(self) -> None:
        """The heir takes the place of this process, which is killed."""
        self._say(Resigned())

    def refuse(self, reason: str) -> None:
        """No other one can take the place of this supervisor."""
        self._say(Unfit(reason))

    async def look_at_dir(self) -> None:
        """Whoever starts needs what is in the runtime directory: have it there, as far as that is possible."""
        self._looked.clear()
        self._say(LookAtDir())
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._looked.wait(), LOOK_TIMEOUT_S)

    def _say(self, message: FromSupervisor) -> None:
        with contextlib.suppress(OSError):
            self._line.send(encode(message))

    def _hear(self) -> None:
        try:
            packet = self._line.recv(PACKET_BYTES)
        except BlockingIOError:
            return
        except OSError:
            packet = b""
        if not packet:  # the keeper has ended, and this process with it
            asyncio.get_running_loop().remove_reader(self._line)
            return
        match FROM_KEEPER.decode(packet):
            case DirFound() as found:
                self._on_dir(found)
                self._looked.set()
            case Replace():
                self._on_replace()
            case Prepared() | Unfit() as heir:
                self._answer(heir)
            case _:
                pass

    def _answer(self, heir: Prepared | Unfit) -> None:
        if self._heir is not None and not self._heir.done():
            self._heir.set_result(heir)
