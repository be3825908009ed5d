"""Which answers of a repair hook count as success."""

import asyncio

import pytest

from watchdog.repair_client import request_reset

ERRORS = (
    b"error: the reset could not be done\n",
    b"failed\ndone\n",
    b"done\nfailed\n",
    b"undone",
    b"done\xff",
    b"\n",
    b"",
)


@pytest.mark.parametrize("answer", [b"done\n", b"done", *ERRORS])
async def test_only_done_is_success(socket_dir, answer):
    async def hook(reader, writer):
        assert await reader.readline() == b"reset GPU-a\n"
        writer.write(answer)
        writer.close()

    async with await asyncio.start_unix_server(hook, socket_dir / "hook"):
        error = await request_reset(socket_dir / "hook", "GPU-a")
    assert error if answer in ERRORS else error is None
