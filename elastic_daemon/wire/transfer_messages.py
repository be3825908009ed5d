"""Messages between the supervisor and the two nodes of a transfer of KV blocks. The blocks go directly between them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ReceiveKv:
    """Wait for the KV blocks of `incarnation`, and stop after `timeout_s`. The replies name the `transfer`:
    `KvPortOpened`, and then `KvTransferEnded`."""

    transfer: str
    incarnation: int
    timeout_s: float


@dataclass(frozen=True)
class KvPortOpened:
    """The destination of the `transfer` listens at `address` and `port`, for one connection with the nodes' key."""

    transfer: str
    address: str
    port: int


@dataclass(frozen=True)
class SendKv:
    """Send the KV blocks of the running requests of `incarnation` to `address` and `port`, within `timeout_s`. The
    only reply is a `KvTransferEnded` for the `transfer`, if the destination cannot be reached."""

    transfer: str
    incarnation: int
    address: str
    port: int
    timeout_s: float


@dataclass(frozen=True)
class KvTransferEnded:
    """The `transfer` stored this many `blocks`, of `size` bytes in all. `error` is null unless it was cut short."""

    transfer: str
    blocks: int = 0
    size: int = 0
    error: str | None = None
