"""Disaggregated prefill: a stock vLLM peer, and clients that call the prefill and decode servers as a proxy would."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import httpx

from bench.lib.ports import find_free_ports
from bench.lib.process_stats import descendants
from elastic_daemon.settings.schema import BUNDLED_FLAGS, BUNDLED_MODEL, BUNDLED_NAME
from tests.e2e.cluster import START_TIMEOUT_S, Stream, Trigger, stream
from tests.support import fork_server, tools

LOOPBACK = {"UCX_NET_DEVICES": "lo", "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1"}
"""By default, NIXL and vLLM's connector would also listen on external interfaces."""


def require_nixl() -> None:
    tools.require_module("nixl", "python -m pip install --no-deps -r requirements/nixl.txt")


class StockServer:
    """A stock vLLM server. As a context manager, it waits until it serves and kills it on exit."""

    def __init__(self, log: Path, *flags: str) -> None:
        port = find_free_ports()
        self.url, self.log = f"http://127.0.0.1:{port}", log
        env = {**os.environ, **LOOPBACK, "VLLM_NIXL_SIDE_CHANNEL_PORT": str(find_free_ports())}
        model = ("--model", str(BUNDLED_MODEL), "--served-model-name", BUNDLED_NAME, *BUNDLED_FLAGS, "--enforce-eager")
        where = ("--host", "127.0.0.1", "--port", str(port))
        with log.open("wb") as output:
            self.process = fork_server.start(
                "tests.e2e.stock_server",
                *model,
                *where,
                *flags,
                output=output.fileno(),
                env=env,
            )

    def __enter__(self) -> StockServer:
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            with contextlib.suppress(httpx.HTTPError):
                if httpx.get(f"{self.url}/health").status_code == 200:
                    return self
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise AssertionError(f"stock vLLM did not start:\n{self.log.read_text()[-3000:]}")
            time.sleep(0.1)

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        """Kill all its processes at once, as in a node failure."""
        if self.process.poll() is None:
            pids = descendants(self.process.pid)
            shared = {path for pid in pids for path in _shared_memory(pid)}
            for pid in reversed(pids):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self.process.wait()
            for path in shared:  # vLLM removes these only on a clean shutdown
                path.unlink(missing_ok=True)


def _shared_memory(pid: int) -> set[Path]:
    """Return the shared memory files that the process has mapped."""
    with contextlib.suppress(OSError):
        lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
        return {Path(line[line.index("/dev/shm/") :]) for line in lines if "/dev/shm/psm_" in line}
    return set()


async def prefill(client: httpx.AsyncClient, url: str, prompt: str) -> dict[str, Any]:
    """Prefill a prompt, and return the `kv_transfer_params` for the decode server."""
    transfer = {"do_remote_decode": True, "do_remote_prefill": False}
    body = {"model": BUNDLED_NAME, "prompt": prompt, "max_tokens": 1, "kv_transfer_params": transfer}
    response = await client.post(f"{url}/v1/completions", json=body)
    response.raise_for_status()
    params: dict[str, Any] = response.json()["kv_transfer_params"]
    return params


def stream_prefilled(
    prefill_url: str,
    decode_url: str,
    prompts: Sequence[str],
    tokens: int,
    during: Callable[[], Any] | None = None,
    at_tokens: int = 0,
    *,
    before: Callable[[], Any] | None = None,
    **extra: Any,
) -> list[Stream]:
    """Prefill and decode all prompts concurrently.

    `before` is called after all prefills and before any decode. `extra` is added to each decode request.
    """

    async def run() -> list[Stream]:
        trigger = Trigger(during, at_tokens)
        async with httpx.AsyncClient(base_url=decode_url, timeout=90, verify=False) as client:

            async def decode(prompt: str, params: dict[str, Any]) -> Stream:
                return await stream(client, prompt, tokens, trigger, kv_transfer_params=params, **extra)

            async def complete(prompt: str) -> Stream:
                return await decode(prompt, await prefill(client, prefill_url, prompt))

            if before is None:
                seen = await asyncio.gather(*map(complete, prompts))
            else:
                found = await asyncio.gather(*(prefill(client, prefill_url, prompt) for prompt in prompts))
                await asyncio.to_thread(before)
                seen = await asyncio.gather(*map(decode, prompts, found))
        await trigger.done()
        return list(seen)

    return asyncio.run(run())
