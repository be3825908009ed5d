"""`elastic-daemon bundle`: one archive for a bug report or a GPU's vendor, from a daemon that may be down.

It takes only files and routes that have neither keys nor prompts. Logs and the environment may have both.
"""

import argparse
import io
import json
import os
import platform
import socket
import subprocess
import tarfile
import time
import zipfile
from collections.abc import Iterator, Mapping
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from elastic_daemon import __version__
from elastic_daemon.cli.client import DaemonEndpoint, error_message
from elastic_daemon.cli.stored_history import find_sources, find_state_dirs
from elastic_daemon.controller.health_report import iso_time
from elastic_daemon.errors import ConfigError, DaemonUnreachable
from elastic_daemon.node.runtime.history_files import HISTORY_PREFIX
from elastic_daemon.node.runtime.state_files import BARRED_FILE_NAME, TARGET_FILE_NAME
from elastic_daemon.settings.environment import admin_key_header
from elastic_daemon.settings.reference import mask_settings
from watchdog.policy.state import STATE_FILE_NAME
from watchdog.status import STATUS_FILE_NAME
from watchdog.system.terminal import escape_controls, print_error

ROUTES: Final = {
    "status.json": "/health",
    "diagnostics.json": "/diagnostics",
    "events.json": "/events",
    "recoveries.json": "/recoveries",
    "operations.json": "/operations",
    "totals.json": "/totals",
    "placement.json": "/placement",
}
STATE_PATTERNS: Final = (STATE_FILE_NAME, BARRED_FILE_NAME, TARGET_FILE_NAME, f"{HISTORY_PREFIX}*/*.json")
SETTINGS_FILE: Final = "configured-settings.json"
NVIDIA_SMI_TIMEOUT_S: Final = 20.0


class Bundle:
    """The files by name, and why others are `missing`."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.missing: dict[str, str] = {}

    def add_json(self, name: str, value: Any) -> None:
        self.files[name] = json.dumps(value, indent=2, default=str).encode()

    def add_file(self, name: str, path: Path) -> None:
        try:
            self.files[name] = path.read_bytes()
        except OSError as error:
            self.missing[name] = f"{path}: {error.strerror}"


def run_bundle(args: argparse.Namespace) -> int:
    endpoint, bundle = DaemonEndpoint.from_arguments(args), Bundle()
    bundle.add_json("versions.json", _describe_installation())
    settings = _add_routes(bundle, endpoint).get("settings", {})
    if endpoint.url is None:  # else this machine's files may be another daemon's
        bundle.add_file(STATUS_FILE_NAME, endpoint.runtime_dir / STATUS_FILE_NAME)
        _add_configured_settings(bundle, endpoint)
        state_dir = args.state_dir or (Path(settings["state_dir"]) if settings.get("state_dir") else None)
        _add_state(bundle, find_state_dirs(state_dir, endpoint))
        _add_nvidia_smi(bundle)
    bundle.add_json("missing.json", bundle.missing)
    try:
        with open(args.output, "wb", opener=partial(os.open, mode=0o600)) as file:
            file.write(_archive(bundle.files, as_zip=args.output.suffix.lower() == ".zip"))
    except OSError as error:
        raise ConfigError(f"--output {args.output}: {error.strerror}") from error
    for name, reason in bundle.missing.items():
        print_error(f"elastic-daemon: without {name}: {reason}")
    print(escape_controls(f"wrote {len(bundle.files)} files to {args.output}"))
    return ConfigError.exit_code if SETTINGS_FILE in bundle.missing else 0


def _describe_installation() -> dict[str, Any]:
    return {
        "elastic-daemon": __version__,
        "time": iso_time(time.time()),
        "host": socket.gethostname(),
        "system": platform.platform(),
        "python": platform.python_version(),
        "packages": dict(sorted((str(package.name), package.version) for package in metadata.distributions())),
    }


def _add_routes(bundle: Bundle, endpoint: DaemonEndpoint) -> Mapping[str, Any]:
    """Return the body of `/diagnostics`, or nothing."""
    bodies: dict[str, dict[str, Any]] = {}
    for name, path in ROUTES.items():
        try:
            response, body = endpoint.request("GET", path, headers=admin_key_header())
        except DaemonUnreachable as error:
            bundle.missing["the running daemon's state"] = str(error).partition("; ")[0]
            break
        if response.is_success or path == "/health":
            bundle.add_json(name, bodies.setdefault(path, body))
        else:
            bundle.missing[name] = error_message(body, response.status_code)
    return bodies.get("/diagnostics", {})


def _add_configured_settings(bundle: Bundle, endpoint: DaemonEndpoint) -> None:
    """Add the settings that the next start would take from the environment and the configuration file."""
    try:
        bundle.add_json(SETTINGS_FILE, mask_settings(find_sources(endpoint).load().settings))
    except ConfigError:  # its message may quote a key
        bundle.missing[SETTINGS_FILE] = "they are invalid; `elastic-daemon config` says why"


def _add_state(bundle: Bundle, candidates: Iterator[Path]) -> None:
    """Add the first of the directories that has any state."""
    found = {one: [path for pattern in STATE_PATTERNS for path in one.glob(pattern)] for one in candidates}
    if not any(found.values()):
        bundle.missing["state"] = f"nothing readable in {' or '.join(map(str, found))}; pass --state-dir, or use sudo"
        return
    directory = next(one for one, paths in found.items() if paths)
    for path in found[directory]:
        bundle.add_file(f"state/{path.relative_to(directory)}", path)


def _add_nvidia_smi(bundle: Bundle) -> None:
    """The driver's own report, which vendors ask for. It hangs on some faults, and cannot always be killed then."""
    try:
        process = subprocess.Popen(("nvidia-smi", "-q"), stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    except OSError:  # this node has no GPUs
        return
    try:
        bundle.files["nvidia-smi.txt"] = process.communicate(timeout=NVIDIA_SMI_TIMEOUT_S)[0]
    except subprocess.TimeoutExpired:
        process.kill()
        bundle.missing["nvidia-smi.txt"] = f"nvidia-smi did not finish in {NVIDIA_SMI_TIMEOUT_S:g} s"


def _archive(files: Mapping[str, bytes], *, as_zip: bool) -> bytes:
    buffer, root = io.BytesIO(), f"elastic-daemon-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
    if as_zip:
        with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
            for name, contents in files.items():
                archive.writestr(f"{root}/{name}", contents)
        return buffer.getvalue()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        for name, contents in files.items():
            entry = tarfile.TarInfo(f"{root}/{name}")
            entry.size, entry.mtime = len(contents), int(time.time())
            tar.addfile(entry, io.BytesIO(contents))
    return buffer.getvalue()
