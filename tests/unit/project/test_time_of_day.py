"""No decision depends on the time of day, which can step. Only the files listed here may read it."""

import ast
from pathlib import Path

from tests.support.documents import ROOT

CALLS = ("time.time", "time.time_ns", "datetime.now", "datetime.utcnow", "date.today", "time.CLOCK_REALTIME")

USES = {
    "watchdog/system/clock.py": (1, "relates it to the monotonic clock"),
    "watchdog/system/logs.py": (1, "log lines"),
    "watchdog/service.py": (1, "the status"),
    "watchdog/policy/state.py": (1, "the name of a corrupt file"),
    "elastic_daemon/api/routes/operator.py": (1, "operations"),
    "elastic_daemon/cli/commands/bundle.py": (2, "the bundle's date"),
    "elastic_daemon/cli/commands/events.py": (1, "ages in the output"),
    "elastic_daemon/cli/commands/status.py": (2, "ages in the output"),
    "elastic_daemon/cli/drill/corruption.py": (1, "the report"),
    "elastic_daemon/cli/drill/daemon.py": (1, "the report"),
    "elastic_daemon/cli/plan/trace_times.py": (1, "dates in a trace"),
    "elastic_daemon/cluster/certificates.py": (2, "X.509 requires dates"),
    "elastic_daemon/cluster/kubernetes/client.py": (1, "a Lease requires dates, which the election does not read"),
    "elastic_daemon/frontend/engine/failover_client.py": (1, "a gauge of vLLM"),
    "elastic_daemon/frontend/journal/entries.py": (1, "`created` in a response"),
    "elastic_daemon/frontend/journal/stable_ids.py": (1, "`created` in a response"),
    "elastic_daemon/frontend/outputs/large_responses.py": (2, "`created` in a response"),
    "elastic_daemon/gateway/events.py": (1, "events"),
    "elastic_daemon/head/supervisor/actions.py": (1, "the list of recoveries"),
    "elastic_daemon/head/supervisor/http/control_plane.py": (1, "`/health`"),
    "elastic_daemon/head/supervisor/links/affected_responses.py": (1, "`last_good_at`"),
    "elastic_daemon/head/supervisor/links/frontend.py": (1, "the list of recoveries"),
    "elastic_daemon/head/supervisor/links/verdicts.py": (1, "the reported duration of a recovery"),
    "elastic_daemon/head/supervisor/state/history.py": (2, "the last exit, and the age of other hosts' event files"),
    "elastic_daemon/node/runtime/state_files.py": (1, "a field for people"),
    "elastic_daemon/rank/fault_injection.py": (2, "the drill's report, and a seed"),
    "elastic_daemon/telemetry/events.py": (1, "events"),
}
"""The most reads in each file, and what they are for."""


def count_reads(path: Path) -> int:
    count = 0
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name | ast.Attribute):
            count += ".".join(ast.unparse(node).split(".")[-2:]) in CALLS
        elif isinstance(node, ast.ImportFrom):
            count += sum(f"{node.module}.{alias.name}" in CALLS for alias in node.names)
    return count


def test_time_of_day_is_read_only_where_listed() -> None:
    paths = [path for package in ("elastic_daemon", "watchdog") for path in (ROOT / package).rglob("*.py")]
    reads = {str(path.relative_to(ROOT)): count_reads(path) for path in paths}
    unlisted = {name for name, count in reads.items() if count > USES.get(name, (0, ""))[0]}
    assert not unlisted, "use time.monotonic(), or watchdog/system/clock.py for a stored time"
