"""`elastic-daemon serve` on the head node. Each `run_` function is the whole life of one process:

    run_serve         the command. Under systemd it is the shim, and forks the master process; otherwise it becomes it
    run_master        the master process, which forks supervisors
    run_successor     a supervisor from newly installed code, which the master process starts for a live upgrade

The master process and the supervisor are imported on use, because the shim needs neither.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import structlog

from elastic_daemon.cli.commands.file_digests import digest_referenced_files
from elastic_daemon.cli.process_setup import export_log_settings, prepare_process, warn_if_loopback_in_container
from elastic_daemon.errors import ConfigError, explain_import_errors
from elastic_daemon.head.master.shim_link import ShimLink
from elastic_daemon.head.master.systemd_shim import find_service_context, run_shim
from elastic_daemon.node.processes.startup import reserve_title_space
from elastic_daemon.settings.resolve import add_config_locations
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import LoadedSettings, SettingsSources
from elastic_daemon.telemetry.logs import configure_logging

if TYPE_CHECKING:
    from elastic_daemon.head.master.process import SupervisorResources

log = structlog.get_logger(__name__)


def run_serve(sources: SettingsSources) -> int:
    loaded = _set_up_process(sources)
    if (service := find_service_context(sources.environ)) is None:
        return run_master(sources, loaded)
    settings = loaded.settings
    configure_logging(settings.log_level)
    # A reload can neither revoke a CA nor change the hosts or gateway key, so these files need a full restart too.
    trusted = (str(path) for path in (settings.ssl_ca_certs, settings.hosts_key, settings.gateway_key) if path)
    files = digest_referenced_files((*settings.vllm_flags, *trusted))
    return run_shim(service, sources.environ, files, partial(run_master, sources, loaded))


@explain_import_errors()
def run_master(sources: SettingsSources, loaded: LoadedSettings, shim: ShimLink | None = None) -> int:
    from elastic_daemon.head.master.startup import create_master

    run_supervisor = _import_supervisor(sources, loaded)  # before any fork, so that a replacement starts at once
    _start_logging(loaded)
    master = create_master(loaded.settings, sources.environ, run_supervisor, shim)
    warn_if_loopback_in_container(loaded.settings, sources.environ)
    return master.run()


def run_successor(take_over: Callable[[Settings], SupervisorResources], sources: SettingsSources) -> int:
    """`take_over` returns once the previous supervisor has exited."""
    loaded = _set_up_process(sources)
    run_supervisor = _import_supervisor(sources, loaded)  # while the previous supervisor still runs
    _start_logging(loaded)
    return run_supervisor(take_over(loaded.settings))


def _set_up_process(sources: SettingsSources) -> LoadedSettings:
    reserve_title_space()
    loaded = sources.load()
    prepare_process(loaded.settings.runtime_dir)
    export_log_settings(loaded.settings)
    return loaded


def _import_supervisor(sources: SettingsSources, loaded: LoadedSettings) -> Callable[[SupervisorResources], int]:
    """Return the function that runs a supervisor."""
    from elastic_daemon.head.supervisor.process import run_supervisor

    @explain_import_errors()
    def run(resources: SupervisorResources) -> int:
        try:
            return asyncio.run(run_supervisor(resources, loaded.settings, sources))
        except ConfigError as error:
            raise ConfigError(add_config_locations(str(error), loaded.explicit)) from error

    return run


def _start_logging(loaded: LoadedSettings) -> None:
    """Start the log relay, and log the warnings from loading the settings."""
    configure_logging()
    for warning in loaded.exposed_key_warnings:
        log.warning("key_exposed", reason=warning)
    for warning in loaded.ambiguities:
        log.warning("setting_ambiguous", reason=warning)
    for label in loaded.quoted_keys:
        log.warning("key_in_quotes", reason=f"{label}: the surrounding quotes count as part of the key; remove them")
