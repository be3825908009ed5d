"""The client of the repair hook: a Unix socket that reads `reset UUID`, and answers only `done` on success."""

import asyncio
import contextlib
from pathlib import Path
from typing import Final

SYSTEM_SOCKET: Final = Path("/run/elastic-gpu-repair.sock")  # as in systemd/elastic-gpu-repair.socket
SIMULATED_SOCKET_NAME: Final = "repair.sock"
DONE: Final = "done"
TIMEOUT_S: Final = 300.0
MAX_ERROR_CHARS: Final = 300


async def request_reset(path: Path, gpu: str) -> str | None:
    """Return the error, if any. Raise FileNotFoundError or ConnectionRefusedError if there is no hook."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_unix_connection(path)
            with contextlib.closing(writer):
                writer.write(f"reset {gpu}\n".encode())
                words = (await reader.read()).decode(errors="replace").split()
    except TimeoutError:
        return f"no answer within {TIMEOUT_S:g} s"
    except (FileNotFoundError, ConnectionRefusedError):
        raise
    except OSError as error:
        return f"{path}: {error.strerror}"
    return None if words == [DONE] else " ".join(words)[-MAX_ERROR_CHARS:] or "the hook gave no answer"
