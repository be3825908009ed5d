"""The `gateway` command."""

import argparse
import ssl

import structlog

from elastic_daemon.api.listeners import bind_listener, local_url
from elastic_daemon.cli.process_setup import raise_file_limit, reset_signals
from elastic_daemon.errors import ConfigError
from elastic_daemon.gateway.config import GatewayConfig, Target
from elastic_daemon.gateway.process import run_gateway
from elastic_daemon.gateway.upstream_list import UpstreamList
from elastic_daemon.node.processes.startup import reserve_title_space, set_process_title
from elastic_daemon.settings.key_file import read_gateway_key
from elastic_daemon.settings.tls import TlsConfig, describe_os_error
from elastic_daemon.telemetry.logs import configure_logging
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

log = structlog.get_logger(__name__)


def run_gateway_command(args: argparse.Namespace) -> int:
    reserve_title_space()
    if not args.urls and args.upstreams is None:
        raise ConfigError("give the URL of a daemon, or a file of them with --upstreams")
    config = GatewayConfig(
        targets=tuple(dict.fromkeys(map(Target.parse, args.urls))),
        key="" if args.check else read_gateway_key(args.gateway_key, "--gateway-key"),  # ExecReload= may lack it
        upstreams_file=args.upstreams and str(args.upstreams),
        hold_timeout_s=args.hold_timeout,
        silence_timeout_s=args.silence_timeout,
        shutdown_timeout_s=args.shutdown_timeout,
        max_body_bytes=args.max_body_size,
        max_memory_bytes=args.max_memory,
        tls=_load_server_tls(args),
        upstream_tls=_load_upstream_tls(args),
    )
    if config.max_memory_bytes < 2 * config.max_body_bytes:
        raise ConfigError("--max-memory must be at least twice --max-body-size")
    upstreams = UpstreamList(config)
    if args.check:
        return 0
    notifier = SystemdNotifier(NotifyConfig.pop_from_env())
    listener = bind_listener(args.host, args.port)
    reset_signals()
    raise_file_limit()
    configure_logging()
    set_process_title("gateway")
    url = local_url(args.host, listener.getsockname()[1], secure=config.tls is not None)
    log.info("gateway_serving", url=url, workers=args.workers)
    return run_gateway(config, upstreams, [listener], args.workers, notifier)


def _load_server_tls(args: argparse.Namespace) -> TlsConfig | None:
    if args.ssl_certfile is None:
        if args.ssl_keyfile is not None:
            raise ConfigError("--ssl-keyfile requires --ssl-certfile")
        return None
    tls = TlsConfig(str(args.ssl_certfile), args.ssl_keyfile and str(args.ssl_keyfile))
    tls.check()
    return tls


def _load_upstream_tls(args: argparse.Namespace) -> ssl.SSLContext | None:
    if args.upstreams is None and not any(url.lower().startswith("https:") for url in args.urls):
        return None
    try:
        return ssl.create_default_context(cafile=args.cacert)
    except OSError as error:
        raise ConfigError(f"--cacert: {args.cacert}: {describe_os_error(error)}") from error
