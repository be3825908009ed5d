"""The manual names only things that exist, and covers every route, metric, event, setting and flag."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from functools import cache
from itertools import chain
from pathlib import Path
from types import ModuleType

import pytest

from elastic_daemon.api.paths import CONTROL_PATHS
from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.cli.commands.operate import OPERATION_COMMANDS
from elastic_daemon.controller.health_report import HealthView
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.placement import expert_safety, initial, slots_per_rank, survivable_losses
from elastic_daemon.controller.protocol import HealthSnapshot, RankHealth, RecoveryKind, RecoveryReport, RequestCounts
from elastic_daemon.controller.recovery.record import RecoveryPhase
from elastic_daemon.controller.state import NEXT_PHASES, TERMINAL_PHASES, Phase
from elastic_daemon.node.runtime.files import SOCKET_NAMES
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.vllm_flag_names import ALL_FLAGS
from scripts import cli_doc, config_doc, flags_doc, support_matrix_doc
from tests.support.documented_commands import BENCH_SMOKE_ARGS, import_bench
from tests.support.documents import CODE_BLOCK, DOCS, DOCUMENTS, ROOT, anchors, prose, spans
from tests.unit.telemetry.exported_metrics import EXPORTED, GATEWAY_EXPORTED
from watchdog.cli import make_parser as watchdog_parser
from watchdog.policy.verdict import Verdict

SANDBOX_QUEUE = "elastic_sandbox_jobs_waiting"  # of the API servers
README = ROOT / "README.md"
API, ARCHITECTURE, CONFIGURATION, EVENTS, METRICS, OPERATIONS, PLANNING = (
    DOCS / f"{name}.md"
    for name in ("api", "architecture", "reference/configuration", "events", "metrics", "operations", "planning")
)

MAX_LINE_LENGTH = 120
MAX_CELL_LENGTH = 200
"""Characters that a reader sees. What needs more belongs in a paragraph or a list."""

FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*[a-z]")
PATH = re.compile(r"[\w.-]+(?:/[\w.-]+)*/?")
SOURCE_SUFFIXES = (".py", ".md", ".sh", ".toml", ".txt")
TOP_LEVEL_DIRS = (
    "bench",
    "deploy",
    "docs",
    "elastic_daemon",
    "requirements",
    "scripts",
    "tests",
    "watchdog",
)
DIRS_WITH_DOC_LINKS = ("elastic_daemon", "watchdog", "bench", "deploy", "systemd")

OTHER_TOOLS_FLAGS = {
    *("--create", "--durations", "--hypothesis-profile", "--from-file", "--local-dir", "--no-deps"),
    *("--extra", "--extra-index-url", "--gpus", "--no-annotate", "--python-version", "--shm-size", "--stop-timeout"),
    *(
        "--api-versions",
        "--cascade",
        "--build-arg",
        "--labels",
        "--logs",
        "--now",
        "--reset-then-reuse-values",
        "--secret",
        "--set",
        "--target",
        "--wait",
    ),
}
"""Flags of systemd-tmpfiles, pytest, kubectl, helm, docker, hf, pip and uv."""

each_document = pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def code_lines(path: Path) -> list[str]:
    """Return the lines of all code blocks, and all inline code spans."""
    blocks = CODE_BLOCK.findall(read(path))
    return [*chain.from_iterable(block.splitlines()[1:-1] for block in blocks), *spans(path)]


def subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    (commands,) = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    return dict(commands.choices)


@cache
def bench_parsers() -> list[argparse.ArgumentParser]:
    """Return the parsers of the benchmarks that the manual shows."""
    modules = map(import_bench, (*BENCH_SMOKE_ARGS, "bench.kubernetes.command"))
    return [module.make_parser() for module in modules if hasattr(module, "make_parser")]


def link_resolves(directory: Path, link: str, page: Path) -> bool:
    """Check a relative link with an optional anchor. A bare anchor refers to `page`."""
    file, _, anchor = link.partition("#")
    target = directory / file if file else page
    return target.exists() and (not anchor or anchor in anchors(target))


@pytest.mark.parametrize(
    "generator", [cli_doc, config_doc, flags_doc, support_matrix_doc], ids=lambda module: module.__name__
)
def test_generated_pages_are_up_to_date(generator: ModuleType) -> None:
    assert read(generator.TARGET) == generator.render(), f"run: .venv/bin/python {generator.__file__}"


@each_document
def test_prose_is_wrapped(path: Path) -> None:
    assert [line for line in read(path).splitlines() if len(line) > MAX_LINE_LENGTH and line[0] != "|"] == []


@each_document
def test_table_cells_are_short(path: Path) -> None:
    rows = [re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", line) for line in prose(path).splitlines() if line.startswith("|")]
    cells = [cell.strip().replace("`", "") for row in rows for cell in re.split(r"(?<!\\)\|", row)]
    assert [cell for cell in cells if len(cell) > MAX_CELL_LENGTH] == []


@each_document
def test_links_resolve(path: Path) -> None:
    links = [link for link in re.findall(r"\]\(([^)\s]+)\)", prose(path)) if "://" not in link]
    assert [link for link in links if not link_resolves(path.parent, link, path)] == []


def test_the_readme_links_to_every_page() -> None:
    linked = {ROOT / link for link in re.findall(r"\]\((docs/[^)#]+)", read(README))}
    assert set(DOCUMENTS) - linked == {README}


@pytest.mark.parametrize("directory", DIRS_WITH_DOC_LINKS)
def test_links_into_the_manual_resolve(directory: str) -> None:
    files = [path for path in (ROOT / directory).rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    text = "\n".join(path.read_text(encoding="utf-8", errors="replace") for path in files)
    links = set(re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", text))
    assert links
    assert [link for link in sorted(links) if not link_resolves(ROOT, link, README)] == []


@each_document
def test_named_files_exist(path: Path) -> None:
    paths = {span for span in spans(path) if PATH.fullmatch(span) and "/" in span}
    sources = {name for name in paths if name.endswith(SOURCE_SUFFIXES) or name.split("/")[0] in TOP_LEVEL_DIRS}
    assert [name for name in sorted(sources) if not (ROOT / name).exists()] == []


@each_document
def test_make_targets_exist(path: Path) -> None:
    targets = set(re.findall(r"^([a-z-]+):", read(ROOT / "Makefile"), re.MULTILINE))
    assert {target for line in code_lines(path) for target in re.findall(r"(?:^|\s)make ([a-z-]+)", line)} <= targets


@each_document
def test_flags_exist(path: Path) -> None:
    known = flags_doc.flags_of(make_parser(), watchdog_parser(), *bench_parsers()) | ALL_FLAGS | OTHER_TOOLS_FLAGS
    assert set(FLAG.findall(read(path))) - known == set()


@each_document
def test_commands_use_their_own_flags(path: Path) -> None:
    commands = subcommands(make_parser())
    for line in code_lines(path):
        if match := re.match(r"(?:\S*/|\$ )?elastic-daemon ([a-z][a-z-]*)", line):
            allowed = flags_doc.flags_of(commands[match[1]]) | (ALL_FLAGS if match[1] == "serve" else set())
            assert set(FLAG.findall(line.partition("#")[0])) <= allowed, line


@each_document
def test_environment_variables_exist(path: Path) -> None:
    # Journal fields such as ELASTIC_EVENT are in the source too.
    source = "".join(
        read(file) for package in ("elastic_daemon", "watchdog") for file in (ROOT / package).rglob("*.py")
    )
    settings = {f"ELASTIC_{name.upper()}" for name in Settings.model_fields}
    named = set(re.findall(r"\bELASTIC_[A-Z_]+[A-Z]\b", read(path)))
    assert [name for name in named - settings if name not in source] == []


def test_configuration_covers_every_flag_of_serve() -> None:
    assert flags_doc.serve_flags() - {"-h", "--help", "--print-config"} <= set(spans(CONFIGURATION))


def test_runbook_covers_every_state_and_verdict() -> None:
    assert {*Status, *RankState, *Verdict} <= set(re.findall(r"^\| `([a-z-]+)` \|", read(OPERATIONS), re.MULTILINE))


def test_runbook_covers_every_alert() -> None:
    alerts = re.findall(r"- alert: (\w+)", read(ROOT / "deploy" / "prometheus" / "alerts.yml"))
    assert alerts
    assert {re.sub(r"(?<!^)(?=[A-Z])", "-", name).lower() for name in alerts} <= anchors(OPERATIONS)


def test_runbook_covers_every_exit_status() -> None:
    rows = set(re.findall(r"^\| `?([\w -]+)`? \| (\d) \|", read(OPERATIONS), re.MULTILINE))
    common = {status for command, status in rows if command.startswith("all")}
    checked = set()
    for program in (make_parser(), watchdog_parser()):
        for name, parser in subcommands(program).items():
            command = name if program.prog == "elastic-daemon" else f"{program.prog} {name}"
            command = "operations" if name in OPERATION_COMMANDS else command
            statuses = re.findall(r"\b([1-9])(?= |,)", (parser.epilog or "").lower().partition("exit status")[2])
            checked |= {(command, status) for status in statuses if status not in common}
    assert checked
    assert checked <= rows


def json_keys(value: object) -> Iterator[str]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield key
            yield from json_keys(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from json_keys(inner)


def test_api_covers_every_health_field() -> None:
    report = RecoveryReport(
        1, RecoveryKind.SHRINK, (2,), "", dict.fromkeys(RecoveryPhase, 0.0), RequestCounts(0, 0, 0, 0)
    )
    ranks = (RankHealth(0, RankState.ACTIVE, 0.0, None, 1),)
    snapshot = HealthSnapshot(Status.OK, "", "", 1, 4, 4, 1, 2, ranks, report, report, None, True)
    body = HealthView(snapshot, "m", 4, 0, {}, {}, 0.0).to_json()
    # A key may be part of a span, as in `seconds.fence` or `ranks[].gpu`.
    documented = {word for span in spans(API) for word in re.findall(r"\w+", span)}
    assert {*json_keys(body), *Status, *RankState, *RecoveryKind} - documented == set()


def test_api_covers_every_control_route() -> None:
    assert set(spans(API)) >= CONTROL_PATHS


def test_api_covers_the_runtime_files() -> None:
    assert {*SOCKET_NAMES, "daemon.lock", "scratch/", "experts/"} <= set(spans(API))


def test_every_metric_is_documented() -> None:
    rows = {name: row for row in prose(METRICS).splitlines() for name in re.findall(r"^\| `(elastic_\w+)` \|", row)}
    assert rows.keys() == {*EXPORTED, SANDBOX_QUEUE}
    for name, (type_, labels) in EXPORTED.items():
        _, _, documented_type, documented_labels, _, _ = rows[name].split("|")
        assert documented_type.strip() == type_, name
        assert set(labels) <= set(re.findall(r"`(\w+)`", documented_labels)), name


def test_named_metrics_exist() -> None:
    named = {name for path in DOCUMENTS for name in re.findall(r"\belastic_[a-z_]+\b(?![./])", prose(path))}
    of_gateway = set(GATEWAY_EXPORTED)
    assert of_gateway <= named
    others = named - of_gateway - {"elastic_daemon"}
    assert {name.removesuffix("_bucket").removesuffix("_count") for name in others} <= {*EXPORTED, SANDBOX_QUEUE}


def test_every_event_is_documented() -> None:
    sources = [read(file) for file in (ROOT / "elastic_daemon").rglob("*.py")]
    recorders = r"(?:core|state|roster|self)\.record_event|events\.record|self\._record"
    recorded = rf'(?:{recorders})\(\s*"(\w+)"|StartTarget\(\w+, "(\w+)"'
    events = {name for source in sources for match in re.findall(recorded, source) for name in match if name}
    rows = re.findall(r"^\| (`.+?`) \|", prose(EVENTS), re.MULTILINE)
    assert len(rows) > 15
    assert {name for row in rows for name in re.findall(r"`(\w+)`", row)} == events


def render_phase_diagram() -> str:
    """Return the Mermaid diagram for docs/architecture.md. It omits terminal phases, which can follow any phase."""
    arrows = [
        f"    {source} --> {target}"
        for source, targets in NEXT_PHASES.items()
        for target in Phase
        if target in targets - TERMINAL_PHASES
    ]
    return "\n".join(["stateDiagram-v2", f"    [*] --> {Phase.STARTING}", *arrows, f"    {Phase.STOPPING} --> [*]"])


def test_the_phase_diagram_matches_the_controller() -> None:
    assert f"```mermaid\n{render_phase_diagram()}\n```" in read(ARCHITECTURE)


def test_the_redundancy_table_is_correct() -> None:
    rows = re.findall(r"^\|" + r" (\d+)%? \|" * 8 + "$", prose(PLANNING), re.MULTILINE)
    assert len(rows) > 5
    for row in rows:
        experts, ranks, losses, slots, total, percent, survivable, safety = map(int, row)
        assert slots == slots_per_rank(experts, ranks, losses), row
        assert (total, percent) == (ranks * slots, round(100 * (ranks * slots / experts - 1))), row
        assert survivable == survivable_losses(experts, ranks, slots), row
        assert safety == expert_safety(initial(experts, 1, range(ranks), slots)), row
