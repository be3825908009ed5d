"""Reports kernel compilation to the watchdog, so that it is not taken for a hang.

No warm-up covers all kernels: a request may need a new one on a single rank, whose peers then wait for seconds.
"""

import contextlib
import functools
import pkgutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import structlog

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.processes.startup import enable_stack_dumps
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)

COMPILER_ENTRY_POINTS = patches.CATALOG["process.report_compilation"].targets
COMPILE_LOG_THRESHOLD_S = 0.1  # anything faster was a cache hit
PROGRESS_INTERVAL_S, MAX_COMPILE_TIME_S = 5.0, 1800.0
"""How often and how long a starting rank reports progress for one kernel. FlashInfer compiles some for minutes in one
rank of a node, while the others wait for its lock and have no compiler process to show."""


class CompileMonitor:
    """Hooks the compilers of this process. Until the rank serves, they call `on_progress`, from any thread."""

    def __init__(self, page: HeartbeatPage, on_progress: Callable[[], None]) -> None:
        self._page = page
        self._on_progress = on_progress
        self._unhooked = set(COMPILER_ENTRY_POINTS)
        self._serving = False

    def install_hooks(self, *, serving: bool) -> None:
        """Hook the compilers that have been imported so far."""
        self._serving = serving
        enable_stack_dumps()
        for target in [entry for entry in self._unhooked if entry.partition(":")[0] in sys.modules]:
            self._unhooked.remove(target)
            module, _, path = target.partition(":")
            compiler, (owner, _, name) = module.partition(".")[0], path.rpartition(".")
            try:
                factory = {name: functools.partial(self._wrap_compile, compiler)}
                patches.wrap("process.report_compilation", pkgutil.resolve_name(f"{module}:{owner}"), **factory)
            except (AttributeError, ConfigError) as error:  # the installed version differs from the locked one
                log.warning("compiler_hook_failed", compiler=compiler, error=str(error))

    @contextlib.contextmanager
    def _report_progress(self) -> Iterator[None]:
        done, deadline = threading.Event(), time.monotonic() + MAX_COMPILE_TIME_S

        def report() -> None:
            while not done.wait(PROGRESS_INTERVAL_S) and time.monotonic() < deadline:
                self._on_progress()

        threading.Thread(target=report, name="compiling", daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def _wrap_compile(self, compiler: str, compile_fn: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(compile_fn)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if threading.current_thread() is not threading.main_thread():  # the page has a single writer
                return compile_fn(*args, **kwargs)
            before, started = self._page.phase, time.monotonic()
            self._page.set_phase(Phase.COMPILING)
            try:
                with contextlib.nullcontext() if self._serving else self._report_progress():
                    compiled = compile_fn(*args, **kwargs)
            finally:
                self._page.set_phase(before)
                enable_stack_dumps()  # Triton's LLVM replaces the signal handlers when it compiles
            if not self._serving:
                self._on_progress()
            elif (seconds := time.monotonic() - started) >= COMPILE_LOG_THRESHOLD_S and before is not Phase.COMPILING:
                kernel = getattr(args[0], "__name__", None) if args else None
                log.warning("compiled_while_serving", compiler=compiler, kernel=kernel, seconds=round(seconds, 2))
            return compiled

        return wrapper
