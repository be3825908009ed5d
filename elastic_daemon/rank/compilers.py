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
from elastic_daemon.host.stacks import show_stacks
from elastic_daemon.rank.heartbeat import Page
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)

ENTRIES = patches.CATALOG["process.report_compilation"].targets

NOTICED_S = 0.1
"""What takes less came from a cache."""
PROGRESS_S, LONGEST_S = 5.0, 1800.0
"""How often a start says that it gets on while one kernel is built, and for how long. FlashInfer takes minutes for
some, in one rank of a host, while the others wait for its lock and have no compiler to show."""


class Compilers:
    """Those of this process. `on_progress`: called during and after each kernel that is compiled before the rank
    serves, from any thread."""

    def __init__(self, page: Page, on_progress: Callable[[], None]) -> None:
        self._page = page
        self._on_progress = on_progress
        self._unwatched = set(ENTRIES)
        self._serves = False

    def watch(self, *, serves: bool) -> None:
        """All that are imported by now."""
        self._serves = serves
        show_stacks()
        for target in [entry for entry in self._unwatched if entry.partition(":")[0] in sys.modules]:
            self._unwatched.remove(target)
            module, _, path = target.partition(":")
            compiler, (owner, _, name) = module.partition(".")[0], path.rpartition(".")
            try:
                factory = {name: functools.partial(self._announced, compiler)}
                patches.wrap("process.report_compilation", pkgutil.resolve_name(f"{module}:{owner}"), **factory)
            except (AttributeError, ConfigError) as error:  # another version than that of the lock
                log.warning("compiler_not_watched", compiler=compiler, error=str(error))

    @contextlib.contextmanager
    def _getting_on(self) -> Iterator[None]:
        over, until = threading.Event(), time.monotonic() + LONGEST_S

        def tell() -> None:
            while not over.wait(PROGRESS_S) and time.monotonic() < until:
                self._on_progress()

        threading.Thread(target=tell, name="compiling", daemon=True).start()
        try:
            yield
        finally:
            over.set()

    def _announced(self, compiler: str, work: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(work)
        def announced(*arguments: Any, **options: Any) -> Any:
            if threading.current_thread() is not threading.main_thread():  # the page has one writer
                return work(*arguments, **options)
            before, started = self._page.phase, time.monotonic()
            self._page.set_phase(Phase.COMPILING)
            try:
                with contextlib.nullcontext() if self._serves else self._getting_on():
                    compiled = work(*arguments, **options)
            finally:
                self._page.set_phase(before)
                show_stacks()  # Triton's LLVM takes the signals when it compiles
            if not self._serves:
                self._on_progress()
            elif (seconds := time.monotonic() - started) >= NOTICED_S and before is not Phase.COMPILING:
                kernel = getattr(arguments[0], "__name__", None) if arguments else None
                log.warning("compiled_while_serving", compiler=compiler, kernel=kernel, seconds=round(seconds, 2))
            return compiled

        return announced
