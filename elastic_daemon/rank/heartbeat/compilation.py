"""A rank says when it compiles a kernel, so that nobody takes it for one that hangs.

No rehearsal covers all kernels: a request may need one on a single rank, whose peers then wait for seconds.
"""

from __future__ import annotations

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
from elastic_daemon.process.startup import enable_stack_dumps
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)

COMPILER_ENTRY_POINTS = patches.CATALOG["process.report_compilation"].targets

COMPILE_LOG_THRESHOLD_S = 0.1
"""What takes less came from a cache."""
PROGRESS_INTERVAL_S, MAX_COMPILE_TIME_S = 5.0, 1800.0
"""How often a start says that it gets on while one kernel is built, and for how long. FlashInfer takes minutes for
some, in one rank of a host, while the others wait for its lock and have no compiler to show."""


class CompileMonitor:
    """Those of this process. `on_progress`: called during and after each kernel that is compiled before the rank
    serves, from any thread."""

    def __init__(self, page: HeartbeatPage, on_progress: Callable[[], None]) -> None:
        self._page = page
        self._on_progress = on_progress
        self._unhooked = set(COMPILER_ENTRY_POINTS)
        self._serving = False

    def install_hooks(self, *, serving: bool) -> None:
        """All that are imported by now."""
        self._serving = serving
        enable_stack_dumps()
        for target in [entry for entry in self._unhooked if entry.partition(":")[0] in sys.modules]:
            self._unhooked.remove(target)
            module, _, path = target.partition(":")
            compiler, (owner, _, name) = module.partition(".")[0], path.rpartition(".")
            try:
                factory = {name: functools.partial(self._wrap_compile, compiler)}
                patches.wrap("process.report_compilation", pkgutil.resolve_name(f"{module}:{owner}"), **factory)
            except (AttributeError, ConfigError) as error:  # another version than that of the lock
                log.warning("compiler_not_watched", compiler=compiler, error=str(error))

    @contextlib.contextmanager
    def _report_progress(self) -> Iterator[None]:
        over, until = threading.Event(), time.monotonic() + MAX_COMPILE_TIME_S

        def tell() -> None:
            while not over.wait(PROGRESS_INTERVAL_S) and time.monotonic() < until:
                self._on_progress()

        threading.Thread(target=tell, name="compiling", daemon=True).start()
        try:
            yield
        finally:
            over.set()

    def _wrap_compile(self, compiler: str, compile_fn: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(compile_fn)
        def announced(*arguments: Any, **options: Any) -> Any:
            if threading.current_thread() is not threading.main_thread():  # the page has one writer
                return compile_fn(*arguments, **options)
            before, started = self._page.phase, time.monotonic()
            self._page.set_phase(Phase.COMPILING)
            try:
                with contextlib.nullcontext() if self._serving else self._report_progress():
                    compiled = compile_fn(*arguments, **options)
            finally:
                self._page.set_phase(before)
                enable_stack_dumps()  # Triton's LLVM takes the signals when it compiles
            if not self._serving:
                self._on_progress()
            elif (seconds := time.monotonic() - started) >= COMPILE_LOG_THRESHOLD_S and before is not Phase.COMPILING:
                kernel = getattr(arguments[0], "__name__", None) if arguments else None
                log.warning("compiled_while_serving", compiler=compiler, kernel=kernel, seconds=round(seconds, 2))
            return compiled

        return announced
