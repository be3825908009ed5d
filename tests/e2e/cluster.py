"""Start a real daemon, send it load, and check its output."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
from tokenizers import Tokenizer

from bench.lib.log_errors import INTEGRITY_ALARMS, find_logged_errors
from bench.lib.process_stats import descendants
from elastic_daemon.cli.drill.load import make_prompts
from elastic_daemon.cli.drill.process import DaemonProcess
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.wire.corruption_fault import FAULT_VARIABLE
from scripts.training.data import solve
from tests.e2e.service_manager import wait_until
from tests.support import fork_server, proc
from watchdog.status import read_status

START_TIMEOUT_S = 180.0

BUNDLED_COPY_FLAGS = ("--dtype", "float32", "--served-model-name", "tiny-moe")
"""Serve a checkpoint that is given by path in the way that the daemon serves the bundled model."""


@dataclass
class Stream:
    """What one streaming client received. `gap_s` is the longest inter-token latency."""

    prompt: str
    token_ids: list[int] = field(default_factory=list)
    text: str = ""
    usage: int | None = None
    finish_reason: str | None = None
    error: str | None = None
    gap_s: float = 0.0
    arrivals: list[float] = field(default_factory=list)

    @property
    def outcome(self) -> tuple[list[int], str, int | None, str | None, str | None]:
        """The fields that must match those of an undisturbed run."""
        return self.token_ids, self.text, self.usage, self.finish_reason, self.error


def log_records(log: str, event: str) -> list[dict[str, Any]]:
    """Return the records of an event in a JSON log. Processes share the log, so one line may hold two records."""
    fields = r"(?:[^{}]|\{[^{}]*\})*"  # a field may hold flat objects
    lines = "\n".join(line for line in log.splitlines() if f'"event": "{event}"' in line)
    return [json.loads(record) for record in re.findall(rf'\{{{fields}"event": "{event}"{fields}\}}', lines)]


class Cluster(DaemonProcess):
    """One daemon. The constructor starts it; as a context manager, it waits until it serves and stops it on exit."""

    def __init__(
        self,
        runtime_dir: Path,
        *arguments: str,
        env: dict[str, str] | None = None,
        stdout: int | None = None,
        warm: bool = True,
        free_port: bool = True,
        alarms: Collection[str] | None = None,
        wrapper: Sequence[str] = (),
    ) -> None:
        """Start `elastic-daemon serve` with `arguments`.

        Args:
            stdout: A file descriptor to log to, instead of the file `log_path`.
            warm: Start from the fork server instead of in a new interpreter.
            wrapper: A command that executes the daemon, unless it is `warm`.
            free_port: Listen on any free port, instead of the one in `arguments`.
            alarms: The integrity alarms that the test provokes; any other fails it. By default all are expected if
                `env` enables corruption faults, and otherwise none.
        """
        self.alarms = alarms if alarms is not None else INTEGRITY_ALARMS if FAULT_VARIABLE in (env or {}) else ()
        self.runtime_dir = runtime_dir
        # A quarter of the default, because a rank writes to its whole KV cache at startup.
        arguments = ("--kv-cache-memory-bytes", str(64 << 20), *arguments)
        placement = (*(("--port", "0") if free_port else ()), "--runtime-dir", str(runtime_dir))
        environment = {"ELASTIC_LOG_FORMAT": "json", "ELASTIC_RESTORE": "off", **(env or {})}
        launch = fork_server.launcher_for(warm, wrapper, stdout)
        super().__init__(("serve", *arguments, *placement), runtime_dir.with_suffix(".log"), environment, launch)
        self.url = ""
        self._first_epoch = self._last_event_id = self._log_offset = 0

    def __enter__(self) -> Cluster:
        try:
            self.wait_until_ok(START_TIMEOUT_S)
            self.url = f"http://127.0.0.1:{self.events('starting')[-1]['port']}"
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self.stop()
        if error is not None:
            warnings = [line[:400] for line in self.log.splitlines() if re.search(r'"level": "(warning|error)"', line)]
            error.add_note("\n".join(["the daemon's last warnings:", *warnings[-12:]]))

    def stop(self) -> None:
        """Stop the daemon. Fail if its log shows a false alarm, or an internal error, even one that it survived."""
        super().stop()
        if sys.exc_info()[0] is None and self.log_path.exists():
            defects = find_logged_errors(self.log_path.read_text(), self.alarms)
            assert not defects, "\n".join(["the daemon logged internal errors or false alarms:", *defects[:5]])

    def wait_for_exit(self) -> tuple[int, str]:
        """Return the exit status and the log of a daemon that is expected to fail at startup."""
        try:
            return self.process.wait(START_TIMEOUT_S), self.log
        finally:
            self.stop()

    def reset(self) -> Cluster:
        """Prepare a shared daemon for the next test: wait for all ranks, and hide earlier events and log lines."""
        health = self.wait_until_ok(START_TIMEOUT_S)
        self._first_epoch = health["epoch"]
        self._last_event_id = self.control("/events", last=1).json()[-1]["id"]
        self._log_offset = len(self.log_path.read_text())
        return self

    @property
    def log(self) -> str:
        return self.log_path.read_text()[self._log_offset :]

    def logged(self, name: str) -> list[dict[str, Any]]:
        return log_records(self.log, name)

    def readmitted(self) -> list[dict[str, Any]]:
        return [request for line in self.logged("requests_readmitted") for request in line["requests"]]

    def wait_for(self, condition: Callable[[], Any], timeout_s: float = 60.0) -> Any:
        """Poll until `condition()` is true and return its value. Errors from a starting daemon count as false."""
        deadline = time.monotonic() + timeout_s
        while True:
            with contextlib.suppress(httpx.TransportError, KeyError, IndexError):
                if result := condition():
                    return result
            if self.process.poll() is not None:
                raise AssertionError(f"the daemon exited with {self.process.returncode}:\n{self.log[-4000:]}")
            if time.monotonic() > deadline:
                raise AssertionError(f"timed out after {timeout_s} s; log:\n{self.log[-4000:]}")
            time.sleep(0.02)

    def wait_until_ok(self, timeout_s: float = 60.0) -> dict[str, Any]:
        """Wait for the status `ok`, and return `/health`."""
        return self.wait_for(lambda: (health := self.health())["status"] == "ok" and health, timeout_s)

    def wait_for_failover(self, old_pid: int) -> dict[str, Any]:
        """Wait until a new supervisor has replaced `old_pid` and finished its recovery, and return `/health`."""

        def recovered() -> dict[str, Any] | None:
            (pid,) = self.find_processes("supervisor") or (old_pid,)
            health = self.health()
            done = (health["last_recovery"] or {}).get("epoch") == health["epoch"]
            return health if pid != old_pid and health["status"] in ("ok", "degraded") and done else None

        return self.wait_for(recovered, 30)

    def wait_for_watchdog(self, gpus: int) -> None:
        """Wait until the watchdog knows the current epoch and listens for the events of this many GPUs."""

        def listening() -> bool:
            if self.health()["watchdog"]["state"] != "alive":
                return False
            status = read_status(self.runtime_dir)
            return status["epoch"] == self.health()["epoch"] and len(status["driver"]["listening"]) == gpus

        self.wait_for(listening, 30)

    def control_client(self) -> httpx.Client:
        """Return a client for the supervisor's Unix socket. The caller closes it."""
        if not (self.runtime_dir / "http.sock").exists():
            raise httpx.ConnectError("the daemon has no socket yet")
        # Without verify=False, httpx would load all CA certificates on every poll, which takes 80 ms.
        transport = httpx.HTTPTransport(uds=str(self.runtime_dir / "http.sock"), verify=False)
        return httpx.Client(transport=transport, base_url="http://daemon", timeout=60)

    def control(self, path: str, **params: Any) -> httpx.Response:
        """GET a route on the supervisor's Unix socket, bypassing the front end."""
        with self.control_client() as client:
            return client.get(path, params=params)

    def health(self) -> dict[str, Any]:
        body: dict[str, Any] = self.control("/health").json()
        return body

    def events(self, name: str) -> list[dict[str, Any]]:
        return [event for event in self.control("/events", since=self._last_event_id).json() if event["event"] == name]

    def last_shrink(self) -> dict[str, Any] | None:
        """Return the report of the last shrink since `reset`."""
        report = self.health()["last_shrink"]
        return report if report and report["epoch"] > self._first_epoch else None

    def pid(self, rank: int) -> int:
        """Return the pid of a rank's engine core."""
        (row,) = [row for row in self.health()["ranks"] if row["rank"] == rank]
        pid: int = row["pids"][0]
        return pid

    def kill(self, *ranks: int) -> None:
        for pid in [self.pid(rank) for rank in ranks]:
            os.kill(pid, signal.SIGKILL)

    def active(self) -> list[int]:
        return [row["rank"] for row in self.health()["ranks"] if row["state"] == "active"]

    def verify_experts(self) -> None:
        """Assert that every expert slot in use holds the weights of its expert."""
        body = self.control("/experts/verify").json()
        assert body["ok"], body

    def descendants(self) -> list[int]:
        return descendants(self.process.pid)[1:]

    def find_processes(self, title: str) -> list[int]:
        """Return the pids of the daemon's processes with this title, such as `zygote` or `front end`."""
        wanted = f"elastic-daemon: {title}"
        found = [pid for pid in self.descendants() if proc.read(pid, "cmdline").strip("\0") == wanted]
        # A child that was just forked still has its parent's title.
        return [pid for pid in found if not any(pid in descendants(other) for other in found if other != pid)]

    @property
    def supervisor_pid(self) -> int:
        (pid,) = self.find_processes("supervisor")
        return pid

    @contextlib.contextmanager
    def without_front_end(self) -> Iterator[None]:
        """Kill the front end and pause its replacement, which would otherwise be ready within a second."""
        for _ in range(3):
            [front_end] = self.find_processes("front end")
            os.kill(front_end, signal.SIGKILL)
            [successor] = self.wait_for(lambda old=front_end: set(self.find_processes("front end")) - {old})
            os.kill(successor, signal.SIGSTOP)
            try:
                if self.health()["status"] == "recovering":
                    yield
                    return
            finally:
                os.kill(successor, signal.SIGCONT)
            self.wait_until_ok()  # the replacement was ready before the signal arrived
        raise AssertionError("each replacement front end was ready before it could be paused")


class Trigger:
    """Calls `action` in a thread once clients have received `at_tokens` tokens in total."""

    def __init__(self, action: Callable[[], Any] | None, at_tokens: int) -> None:
        self._action = action
        self._left = at_tokens
        self._task: asyncio.Task[Any] | None = None

    def token(self) -> None:
        self._left -= 1
        if self._left <= 0 and self._action is not None and self._task is None:
            self._task = asyncio.create_task(asyncio.to_thread(self._action))

    async def done(self) -> None:
        assert self._action is None or self._task is not None, "the streams finished before the fault was injected"
        if self._task is not None:
            await self._task


async def stream(
    client: httpx.AsyncClient,
    prompt: str,
    max_tokens: int,
    trigger: Trigger | None = None,
    *,
    opened: asyncio.Event | None = None,
    rank: int | None = None,
    **extra: Any,
) -> Stream:
    """Stream one completion, greedy unless `extra` overrides that.

    `opened` is set when the response headers arrive. `rank` is sent as the rank header.
    """
    seen = Stream(prompt)
    body = {"model": "tiny-moe", "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
    body |= {"stream": True, "stream_options": {"include_usage": True}, "return_token_ids": True, **extra}
    headers = {} if rank is None else {"X-data-parallel-rank": str(rank)}
    async with client.stream("POST", "/v1/completions", json=body, headers=headers) as response:
        if opened is not None:
            opened.set()
        if response.status_code != 200:
            seen.error = f"{response.status_code}: {(await response.aread()).decode()}"
            return seen
        async for line in response.aiter_lines():
            if line.startswith("data: ") and line != "data: [DONE]":
                _add_chunk(seen, json.loads(line.removeprefix("data: ")), trigger)
    return seen


def _add_chunk(seen: Stream, chunk: dict[str, Any], trigger: Trigger | None) -> None:
    if "error" in chunk:
        seen.error = json.dumps(chunk["error"])
        return
    if chunk.get("usage"):
        seen.usage = chunk["usage"]["completion_tokens"]
    for choice in chunk["choices"]:
        now = time.monotonic()
        if seen.arrivals:
            seen.gap_s = max(seen.gap_s, now - seen.arrivals[-1])
        seen.arrivals.append(now)
        seen.text += choice["text"]
        seen.token_ids += choice["token_ids"] or []
        seen.finish_reason = choice["finish_reason"] or seen.finish_reason
        if trigger is not None:
            trigger.token()


PROMPTS = tuple(make_prompts(16))
"""Tasks with long answers that the bundled model is confident of. A near-tie could flip without any bug."""


TOKENS = 28
"""The length of a stream: just long enough to outlast the recovery from a fault after its first few tokens."""


def run_streams(
    cluster: Cluster,
    prompts: Sequence[str] = PROMPTS,
    max_tokens: int = TOKENS,
    during: Callable[[], Any] | None = None,
    at_tokens: int | None = None,
    bodies: Sequence[Mapping[str, Any]] | None = None,
    in_order: bool = False,
    **extra: Any,
) -> list[Stream]:
    """Stream all prompts concurrently.

    Args:
        during: Called once clients have received `at_tokens` tokens in total; by default a fifth of all tokens.
        bodies: Fields for each request's body, in addition to `extra`.
        in_order: Send each request after the previous one was accepted, so that ranks get them round-robin.
    """
    fields = bodies if bodies is not None else [{}] * len(prompts)

    async def run() -> list[Stream]:
        trigger = Trigger(during, len(prompts) * max_tokens // 5 if at_tokens is None else at_tokens)
        limits = httpx.Limits(max_connections=len(prompts) + 4)
        async with httpx.AsyncClient(base_url=cluster.url, timeout=90, limits=limits, verify=False) as client:
            tasks = []
            for prompt, body in zip(prompts, fields, strict=True):
                opened = asyncio.Event()
                one = stream(client, prompt, max_tokens, trigger, opened=opened, **extra, **body)
                tasks.append(asyncio.create_task(one))
                if in_order:
                    await opened.wait()
            results = await asyncio.gather(*tasks)
        await trigger.done()
        return list(results)

    return asyncio.run(run())


def assert_same(disturbed: Sequence[Stream], reference: Sequence[Stream]) -> None:
    """Assert that each stream has the tokens, text, usage, finish reason and error of its reference."""
    problems = []
    for got, want in zip(disturbed, reference, strict=True):
        if got.outcome != want.outcome:
            pairs = zip(got.token_ids, want.token_ids, strict=False)
            first = next((i for i, (a, b) in enumerate(pairs) if a != b), min(len(got.token_ids), len(want.token_ids)))
            problems.append(
                f"{got.prompt[:40]!r}: tokens {len(got.token_ids)}/{len(want.token_ids)}, first difference at {first}, "
                f"usage {got.usage}/{want.usage}, finish {got.finish_reason}/{want.finish_reason}, error {got.error}"
            )
    assert not problems, "\n".join(problems)


@functools.cache
def bundled_tokenizer() -> Any:
    return Tokenizer.from_file(str(BUNDLED_MODEL / "tokenizer.json"))


def expected_streams(prompts: Sequence[str] = PROMPTS, max_tokens: int = TOKENS) -> list[Stream]:
    """Return the streams that the bundled model must produce in any configuration: the solutions of the tasks."""
    tokenizer, streams = bundled_tokenizer(), []
    for prompt in prompts:
        tokens = tokenizer.encode(f" {solve(prompt)}", add_special_tokens=False).ids[:max_tokens]
        assert len(tokens) == max_tokens, "the solution is shorter than max_tokens"
        streams.append(Stream(prompt, tokens, tokenizer.decode(tokens), max_tokens, "length"))
    return streams


def assert_correct_output(
    cluster: Cluster,
    during: Callable[[], Any] | None = None,
    max_tokens: int = TOKENS,
    prompts: Sequence[str] = PROMPTS[:8] if os.environ.get("TRITON_INTERPRET") else PROMPTS,
) -> None:
    """Stream all prompts, call `during` midway, and assert that every stream is correct.

    Triton's interpreter is slow for each token, so the newer vLLM gets fewer prompts: still two for each of four ranks.
    """
    assert_same(run_streams(cluster, prompts, max_tokens, during), expected_streams(prompts, max_tokens))


@contextlib.contextmanager
def under_load(cluster: Cluster, clients: int = 8, *, may_differ: bool = False) -> Iterator[None]:
    """Keep clients streaming within this context, and assert on exit that every stream was correct.

    With `may_differ`, a stream may end before the corruption is found, or with an error because it was wrong.
    """
    prompts = PROMPTS[:clients]
    stop, flowing = threading.Event(), threading.Event()

    async def repeat(client: httpx.AsyncClient, prompt: str, trigger: Trigger) -> list[Stream]:
        streams = []
        while not stop.is_set():
            streams.append(await stream(client, prompt, TOKENS, trigger))
        return streams

    async def load() -> list[list[Stream]]:
        trigger = Trigger(flowing.set, 5 * clients)
        async with httpx.AsyncClient(base_url=cluster.url, timeout=180, verify=False) as client:
            return await asyncio.gather(*(repeat(client, prompt, trigger) for prompt in prompts))

    with ThreadPoolExecutor(1) as thread:
        loading = thread.submit(asyncio.run, load())
        try:
            wait_until(lambda: flowing.is_set() or loading.done(), 60, "tokens are flowing")
            yield
        finally:
            stop.set()
        results = loading.result()
    for got, want in zip(results, expected_streams(prompts), strict=True):
        if may_differ:
            assert all(seen.usage == TOKENS for seen in got if seen.error is None)
            assert all(json.loads(seen.error)["code"] == 500 for seen in got if seen.error)
        else:
            assert_same(got, [want] * len(got))
