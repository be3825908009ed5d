"""Everything that a release offered is still there.

data/released/ has one file per release, with its names and with state files as it wrote them. These files never change.
"""

from __future__ import annotations

import argparse
import ast
import importlib
import inspect
import json
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import Any

import httpx
import pytest
from starlette.routing import Route

from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.routes.openapi import build_control_openapi
from elastic_daemon.cli import main
from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.controller import protocol as p
from elastic_daemon.node.runtime.state_files import load_barred, load_target
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from elastic_daemon.settings.resolve import from_environment
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import NON_SETTING_ENV_VARS
from elastic_daemon.settings.toml_file import from_toml
from tests.support.documents import ROOT
from tests.unit.api.fake_control_plane import GPU, FakeControlPlane
from tests.unit.project.installation import environment, make
from tests.unit.telemetry.documented_events import documented
from tests.unit.telemetry.exported_metrics import EXPORTED
from watchdog.cli import make_parser as watchdog_parser
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.verdict import GpuHistory, Verdict

RELEASES = {
    path.stem: json.loads(path.read_text()) for path in (ROOT / "tests/unit/project/data/released").glob("*.json")
}
LATEST = RELEASES["544f4df"]
"""Only this release's file has Python names, log events and make targets. They include those of the earlier one."""

LOG_LEVELS = {"debug", "info", "warning", "error", "exception"}


@pytest.fixture(params=sorted(RELEASES))
def released(request):
    return RELEASES[request.param]


def missing(released: Mapping[str, str], offered: Mapping[str, Iterable[str]]) -> list[str]:
    """Return the released names that are no longer offered. Each value of `released` is a space-separated list."""
    lost = [thing for thing in released if thing not in offered]
    for thing in released.keys() & offered.keys():
        lost += [f"{thing}: {name}" for name in set(released[thing].split()) - set(offered[thing])]
    return sorted(lost)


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


def python_names(module_name: str) -> dict[str, set[str]]:
    """Map each name in `__all__`, and each public method, to its members and its parameters (`position:name`)."""

    def parameters(function) -> set[str]:
        return {
            f"{'*' if parameter.kind is parameter.KEYWORD_ONLY else position}:{parameter.name}"
            for position, parameter in enumerate(inspect.signature(function).parameters.values())
        }

    module, found = importlib.import_module(module_name), {}
    for name in module.__all__:
        value, path = getattr(module, name), f"{module_name}.{name}"
        found[path] = parameters(value) if inspect.isfunction(value) else set()
        if not inspect.isclass(value):
            continue
        for base in (base for base in value.__mro__ if base.__module__.startswith(("elastic_daemon", "watchdog"))):
            for member in {*vars(base), *inspect.get_annotations(base)}:
                if not member.startswith("_"):
                    found[path].add(member)
                    if inspect.isfunction(method := getattr(value, member, None)) or inspect.ismethod(method):
                        found[f"{path}.{member}"] = parameters(method)
            if "__init__" in vars(base) and not issubclass(value, Enum):
                found[path] |= parameters(value.__init__)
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


def test_commands_with_flags_and_exit_statuses(released):
    offered = commands(make_parser(), "elastic-daemon") | commands(watchdog_parser(), "elastic-watchdog")
    assert not missing(released["commands"], offered)


def test_settings_and_variables(released):
    settings, known = released["settings"].split(), Settings.model_fields
    assert list(from_toml("".join(f"{name} = 1\n" for name in settings), "file", known)) == settings
    assert list(from_environment({f"ELASTIC_{name.upper()}": "1" for name in settings}, known, ())) == settings
    assert not set(released["other variables"].split()) - NON_SETTING_ENV_VARS


def test_signals(released):
    assert not set(released["signals"].split()) - load_signal_table().rules.keys()


def test_routes(released):
    app = make_control_app(FakeControlPlane())
    offered = routes(build_control_openapi(app))
    for route in (*app.routes, *build_watchdog_app(app, None).routes):  # the document has no HEAD, and no watchdog
        if isinstance(route, Route):
            offered = {f"{method} {route.path}": set() for method in route.methods or ()} | offered
    assert not missing(released["routes"], offered)


def test_routes_of_vllm(released):
    """tests/contract/frontend/test_openai_app.py compares the application with this table."""
    served = {path for path, policy in ROUTE_POLICIES.items() if policy.enabled_by is None}
    assert not set(released["routes of vLLM"].split()) - served


async def test_fields_of_answers_and_events(released):
    plane = Plane()
    offered = {}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(make_control_app(plane)), base_url="http://d") as client:
        for request in released["answers"]:  # operations come first, so that there are events
            method, path, *body = request.split(" ", 2)
            path = path.format(uuid=GPU, operation=next((it.operation for it in plane.operations.all()), ""))
            answer = await client.request(method, path, json=json.loads(body[0]) if body else None)
            offered[request] = set(fields(answer.json()))
        events = (await client.get("/events")).json()
    assert not missing(released["answers"], offered)
    assert not missing(released["fields of events"], {event["event"]: event for event in events})


def test_events(released):
    """test_docs.py holds that table to the events that the code records."""
    assert not set(released["events"].split()) - documented().keys()


def test_metrics(released):
    """test_metrics.py holds that table to the registry. An additional label would change what queries return."""
    offered = {name: " ".join((kind, *labels)) for name, (kind, labels) in EXPORTED.items()}
    assert {name: offered.get(name) for name in released["metrics"]} == released["metrics"]


def test_state_files(released, tmp_path):
    for name, content in released["state files"].items():
        (tmp_path / name).write_text(json.dumps(content), encoding="utf-8")
    settings = Settings(state_dir=tmp_path)
    stored_gpu = "GPU-00000000-0000-0000-0000-000000000001"
    assert (load_target(settings), load_barred(settings)) == (3, {stored_gpu: "its ranks kept failing"})
    record = StateStore.load(tmp_path).get_record(stored_gpu)
    assert (record.verdict, record.history) == (Verdict.EXCLUDE, GpuHistory((1.0, 2.0, 3.0), (4.0,), 3.0))


@pytest.mark.long
def test_units_and_other_installed_files(released, tmp_path):
    make("install", prefix := tmp_path / "prefix", environment(tmp_path / "venv"))
    assert not [name for name in released["installed"].split() if not (prefix / name).exists()]


def test_entry_points():
    assert (
        tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"].items() >= LATEST["scripts"].items()
    )
    for module in LATEST["runnable modules"].split():
        path = ROOT / module.replace(".", "/")
        assert path.with_suffix(".py").exists() or (path / "__main__.py").exists(), module


@pytest.mark.parametrize("command", LATEST["JSON of commands"])
def test_json_output_of_commands(command, capsys, monkeypatch):
    monkeypatch.chdir(ROOT)
    with pytest.raises(SystemExit) as exited:
        main(command.split())
    assert not exited.value.code
    assert not set(LATEST["JSON of commands"][command].split()) - set(fields(json.loads(capsys.readouterr().out)))
