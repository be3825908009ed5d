"""The digest that nodes compare covers what ranks run, and nothing that a rolling update may change."""

import pytest

from elastic_daemon.cluster import compatibility
from elastic_daemon.node.processes import rank_code
from elastic_daemon.node.processes.installed_code import read_sources


@pytest.mark.parametrize(
    ("module", "counts"),
    [
        ("elastic_daemon.rank.process", True),
        ("elastic_daemon.checkpoint.checksums", True),
        ("elastic_daemon.controller.placement.transfers", True),
        ("elastic_daemon.node.kv_pool.segment", True),
        ("elastic_daemon.node.zygote.fork_rank", True),
        ("elastic_daemon.node.zygote", True),
        ("elastic_daemon.node.processes.installed_code", True),
        ("elastic_daemon.telemetry.log_escaping", True),
        ("watchdog.heartbeat.writer", True),
        ("elastic_daemon", False),
        ("elastic_daemon.controller.controller", False),
        ("elastic_daemon.frontend.process", False),
        ("elastic_daemon.gateway.process", False),
    ],
)
def test_change_of_a_module(module, counts, monkeypatch):
    before, sources = compatibility.describe(), read_sources()
    monkeypatch.setattr(rank_code, "read_sources", lambda: sources | {module: sources[module] + b"changed = 1\n"})
    assert bool(compatibility.differences(compatibility.describe(), before)) == counts


@pytest.mark.parametrize(
    "source",
    [
        "from watchdog.a import b",
        "from watchdog.a import (\n    x,\n    b as c,\n)",
        "def later():\n    import watchdog.a.b",
        "worker_class = 'watchdog.a.b.Worker'",
    ],
)
def test_every_kind_of_import_is_followed(source):
    sources = {"elastic_daemon.rank.x": source.encode(), "watchdog.a": b"", "watchdog.a.b": b"", "watchdog.other": b""}
    assert rank_code.find_rank_modules(sources) == sources.keys() - {"watchdog.other"}
