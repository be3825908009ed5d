"""Every name that the released manual showed still exists, and state files of earlier versions still open.

data/released/ has these names, and state files as each version wrote them. Never edit them: a name that is removed
goes into `REMOVED`, and needs an upgrade step in CHANGELOG.md.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import json
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import yaml
from starlette.routing import Route

from elastic_daemon import __version__
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.routes.openapi import build_control_openapi
from elastic_daemon.cli import main
from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.adapters.store import AdapterStore
from elastic_daemon.head.supervisor.state.history import restore_history
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.node.runtime.shared_memory import SharedLog, SharedRecord
from elastic_daemon.node.runtime.state_files import load_barred, load_incidents, load_target
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from elastic_daemon.settings.resolve import from_environment
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import NON_SETTING_ENV_VARS
from elastic_daemon.settings.toml_file import from_toml
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from tests.support.documents import ROOT
from tests.support.released import COMMIT
from tests.unit.api.fake_control_plane import GPU, FakeControlPlane
from tests.unit.project.changelog import releases, upgrade_steps
from tests.unit.project.helm_chart import CHART
from tests.unit.project.installation import environment, make
from tests.unit.telemetry.documented_events import documented
from tests.unit.telemetry.exported_metrics import EXPORTED
from watchdog.cli import make_parser as watchdog_parser
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.verdict import GpuHistory, RepairState, Verdict

DATA = ROOT / "tests/unit/project/data/released"
RELEASED = json.loads((DATA / f"{COMMIT}.json").read_text())
STATE = {path.stem: json.loads(path.read_text())["state files"] for path in sorted(DATA.glob("*.json"))}
REMOVED: dict[str, str] = {}
"""Each removed name, as `missing` reports it, and a word of its upgrade step."""

STORED_GPU, REPAIRED_GPU = (f"GPU-00000000-0000-0000-0000-00000000000{number}" for number in (1, 2))
LOG_LEVELS = {"debug", "info", "warning", "error", "exception"}


def missing(kind: str, offered: Iterable[str] | Mapping[str, Iterable[str]]) -> list[str]:
    """Return the released names of this kind that are gone without an upgrade step.

    The data of a kind is a space-separated list of names, or maps each name to such a list of its parts.
    """
    released = RELEASED[kind]
    lost = set(released.split() if isinstance(released, str) else released) - set(offered)
    if isinstance(released, dict) and isinstance(offered, Mapping):
        for name in released.keys() & offered.keys():
            lost |= {f"{name}: {part}" for part in set(released[name].split()) - set(offered[name])}
    return sorted(lost - REMOVED.keys())


def commands(parser: argparse.ArgumentParser, name: str) -> dict[str, set[str]]:
    """Map each command to its `--switch`, `--flag=`, `--flag=choice`, positional `=choice` and `exit:N` entries."""
    statuses = (parser.epilog or "").partition("exit status: ")[2]
    found = {name: {f"exit:{status}" for status in re.findall(r"\b(\d)(?=[ ,])", statuses)}}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, inner in action.choices.items():
                found |= commands(inner, f"{name} {word}")
        else:
            endings = [""] if action.nargs == 0 else ["=", *(f"={choice}" for choice in action.choices or ())]
            found[name] |= {flag + ending for flag in action.option_strings or [""] for ending in endings}
    return found


def fields(value: Any, path: str = "") -> Iterator[str]:
    """The path of each field of a JSON value. `*` stands for the entries of a list, and for names that are numbers."""
    entries = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in entries:
        yield (here := path + ("*" if str(key).isdigit() else key))
        yield from fields(inner, here + ".")


def routes(document: Mapping[str, Any]) -> dict[str, set[str]]:
    """The parameters of each route, and the fields of its body."""
    found = {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            body = operation.get("requestBody", {"content": {}})["content"].get("application/json", {"schema": {}})
            parameters = {parameter["name"] for parameter in operation.get("parameters", ())}
            found[f"{method.upper()} {path}"] = parameters | set(body["schema"].get("properties", ()))
    return found


def log_events() -> dict[str, set[str]]:
    """Map the name of each log event in the source to its fields."""
    found = defaultdict(set)
    for path in (*(ROOT / "elastic_daemon").rglob("*.py"), *(ROOT / "watchdog").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            match node:
                case ast.Call(ast.Attribute(logger, level), [ast.Constant(str(event)), *_]) if level in LOG_LEVELS:
                    if "log" in ast.unparse(logger).lower() and event.isidentifier():
                        found[event] |= {keyword.arg for keyword in node.keywords if keyword.arg}
                case ast.Call(ast.Name("log_child_event"), [ast.Constant(str(child)), *_]):
                    found |= {f"{child}_{failure}": set() for failure in ("not_started", "hung", "died")}
    return found


class Plane(FakeControlPlane):
    """Keeps events and recoveries, as the supervisor does."""

    async def call_ranks(self, method: str, chunk: int = 0) -> dict[int, Any]:
        return {0: [[0]]} if method == "expert_map" else {0: None if chunk else []}

    def _replies_to(self, action: p.Action) -> list[p.Event]:
        if isinstance(action, p.RecordEvent):
            self.events.record(action.name, action.fields)
        elif isinstance(action, p.RecoveryDone):
            self.recoveries.record(action.report, len(self.active), 0.0)
        return super()._replies_to(action)


def test_commands_with_flags_and_exit_statuses():
    offered = commands(make_parser(), "elastic-daemon") | commands(watchdog_parser(), "elastic-watchdog")
    assert not missing("commands", offered)


def test_settings_and_variables():
    settings, known = [name for name in RELEASED["settings"].split() if name != "vllm"], Settings.model_fields
    assert list(from_toml("".join(f"{name} = 1\n" for name in settings), "file", known)) == settings
    assert list(from_environment({f"ELASTIC_{name.upper()}": "1" for name in settings}, known, ())) == settings
    assert not missing("other variables", NON_SETTING_ENV_VARS)


def test_signals():
    assert not missing("signals", load_signal_table().rules)


def test_routes():
    app = make_control_app(FakeControlPlane())
    offered = routes(build_control_openapi(app))
    for route in (*app.routes, *build_watchdog_app(app, None).routes):  # the document has no HEAD, and no watchdog
        if isinstance(route, Route):
            offered = {f"{method} {route.path}": set() for method in route.methods or ()} | offered
    assert not missing("routes", offered)


def test_routes_of_vllm():
    """tests/contract/frontend/test_openai_app.py compares the application with this table."""
    served = {path for path, policy in ROUTE_POLICIES.items() if policy.enabled_by is None}
    assert not missing("routes of vLLM", served)


async def test_fields_of_answers_and_events():
    plane = Plane()
    offered = {}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(make_control_app(plane)), base_url="http://d") as client:
        for request in RELEASED["answers"]:  # operations come first, so that there are events
            method, path, *body = request.split(" ", 2)
            path = path.format(uuid=GPU, operation=next((it.operation for it in plane.operations.all()), ""))
            answer = await client.request(method, path, json=json.loads(body[0]) if body else None)
            offered[request] = set(fields(answer.json()))
        events = (await client.get("/events")).json()
    assert not missing("answers", offered)
    assert not missing("fields of events", {event["event"]: event for event in events})


def test_events():
    """test_docs.py holds that table to the events that the code records."""
    assert not missing("events", documented())


def test_metrics():
    """test_metrics.py holds that table to the registry. An additional label would change what queries return."""
    offered = {name: " ".join((kind, *labels)) for name, (kind, labels) in EXPORTED.items()}
    assert {name: offered.get(name) for name in RELEASED["metrics"]} == RELEASED["metrics"]


def versions_with(name: str) -> list[str]:
    return [version for version, files in STATE.items() if name in files]


def unpack_state(version: str, directory: Path) -> Settings:
    for name, content in STATE[version].items():
        (path := directory / name).parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(content) if path.suffix == ".json" else content, encoding="utf-8")
    return Settings(state_dir=directory, data_parallel_size=4)


@pytest.mark.parametrize("version", STATE)
def test_state_files(version, tmp_path):
    settings = unpack_state(version, tmp_path)
    assert (load_target(settings), load_barred(settings)) == (3, {STORED_GPU: "its ranks kept failing"})
    record = StateStore.load(tmp_path).get_record(STORED_GPU)
    assert (record.verdict, record.history) == (Verdict.EXCLUDE, GpuHistory((1.0, 2.0, 3.0), (4.0,), 3.0))


@pytest.mark.parametrize("version", versions_with("corruption.json"))
def test_stored_corruption_and_repairs(version, tmp_path):
    [incident] = load_incidents(unpack_state(version, tmp_path))
    assert (incident.gpu, incident.cause, incident.repaired) == (STORED_GPU, "checksum", True)
    history = StateStore.load(tmp_path).get_record(REPAIRED_GPU).history
    assert (history.events, history.repair.state) == ({"pcie_replay_rate": (6.0,)}, RepairState.DONE)


@pytest.mark.parametrize("version", versions_with("history-8000/run.json"))
async def test_stored_events_and_counters(version, tmp_path):
    shared = SimpleNamespace(metrics=SharedRecord(), events=SharedLog())
    assert (await restore_history(unpack_state(version, tmp_path), shared)).crashed
    totals = Metrics(shared.metrics).totals()
    assert (totals["requests"]["lost"], totals["client_gap"]["count"]) == (5, 1)
    assert [(event["event"], event["rank"]) for event in EventLog(shared.events).since(0)] == [("rank_excluded", 1)]


@pytest.mark.parametrize("version", versions_with("adapters-8000/catalog.json"))
async def test_stored_adapters(version, tmp_path, socket_dir):
    (runtime := RuntimeDir(socket_dir / "run")).initialize()
    with contextlib.closing(runtime):
        store = AdapterStore(unpack_state(version, tmp_path), runtime)
        adapter = (await store.load()).catalog.find("sql")
        await store.copy_back({adapter.digest})
        assert (adapter.path, (runtime.adapters_dir / adapter.digest).read_bytes()) == ("/new", b"weights")


@pytest.mark.long
def test_units_and_other_installed_files(tmp_path):
    make("install", prefix := tmp_path / "prefix", environment(tmp_path / "venv"))
    assert not missing("installed", [str(path.relative_to(prefix)) for path in prefix.rglob("*")])


def test_log_events_and_their_fields():
    assert not missing("log events", log_events())


def test_alerts():
    assert not missing("alerts", re.findall(r"alert: (\w+)", (ROOT / "deploy/prometheus/alerts.yml").read_text()))


def test_chart_values():
    assert not missing("chart values", fields(yaml.safe_load((CHART / "values.yaml").read_text())))


def test_make_targets():
    assert not missing("make targets", re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def test_programs():
    assert not missing("programs", tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"].keys())


def test_each_removal_has_an_upgrade_step():
    steps = "".join(upgrade_steps(releases()[__version__]).values())
    assert [name for name, word in REMOVED.items() if word not in steps] == []


@pytest.mark.parametrize("command", RELEASED["JSON of commands"])
def test_json_output_of_commands(command, capsys, monkeypatch):
    monkeypatch.chdir(ROOT)
    with pytest.raises(SystemExit) as exited:
        main(command.split())
    assert not exited.value.code
    assert not set(RELEASED["JSON of commands"][command].split()) - set(fields(json.loads(capsys.readouterr().out)))
