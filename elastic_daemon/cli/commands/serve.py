"""`elastic-daemon serve` on the head node: the command becomes the master process, which forks supervisors."""

import asyncio
from contextlib import closing

import structlog

from elastic_daemon.cli.process_setup import export_log_settings, prepare_process, warn_if_loopback_in_container
from elastic_daemon.cluster import compatibility
from elastic_daemon.cluster.ray.sidecar import reserve_head_gpus
from elastic_daemon.errors import ConfigError, explain_import_errors
from elastic_daemon.head.master.process import SupervisorResources
from elastic_daemon.head.master.startup import create_master
from elastic_daemon.node.processes.startup import reserve_title_space
from elastic_daemon.settings.resolve import add_config_locations
from elastic_daemon.settings.sources import LoadedSettings, SettingsSources
from elastic_daemon.telemetry.logs import configure_logging

log = structlog.get_logger(__name__)


def run_serve(sources: SettingsSources, loaded: LoadedSettings) -> int:
    settings = loaded.settings

    @explain_import_errors()
    def supervise(resources: SupervisorResources) -> int:
        try:
            return asyncio.run(run_supervisor(resources, settings, sources))
        except ConfigError as error:
            raise ConfigError(add_config_locations(str(error), loaded.explicit)) from error

    reserve_title_space()
    prepare_process(settings.runtime_dir)
    export_log_settings(settings)
    _start_logging(loaded)
    reserve_head_gpus(settings)
    if settings.hosts_listen is not None:
        compatibility.describe_running()  # a later supervisor could find another version on disk
    with closing(create_master(settings, supervise)) as master:
        # While the zygote imports vLLM, and before any fork, so that each supervisor starts at once.
        from elastic_daemon.head.supervisor.process import run_supervisor

        warn_if_loopback_in_container(settings, sources.environ)
        return master.run()


def _start_logging(loaded: LoadedSettings) -> None:
    """Start the log relay, and log the warnings from loading the settings."""
    configure_logging()
    for warning in loaded.exposed_key_warnings:
        log.warning("key_exposed", reason=warning)
    for warning in loaded.ambiguities:
        log.warning("setting_ambiguous", reason=warning)
    for label in loaded.quoted_keys:
        log.warning("key_in_quotes", reason=f"{label}: the surrounding quotes count as part of the key; remove them")
