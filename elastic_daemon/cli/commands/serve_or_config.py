"""Reads the command line of `serve` and `config`, which also accept vLLM's flags, and starts a head or a worker."""

import argparse
import os
import socket
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from elastic_daemon.cli.client_arguments import SERVICE_CONFIG
from elastic_daemon.cli.commands.config import show_config
from elastic_daemon.cli.commands.serve_argv import daemon_flags, find_help_query, parse_serve_argv, show_help
from elastic_daemon.cli.commands.serve_multinode import MultiNodeArgs, multinode_flags, parse_multinode_flags
from elastic_daemon.cluster.ray.discovery import RayNode, find_ray_node
from elastic_daemon.cluster.ray.variables import RayVariables
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import partition_flags, peek_flag, peek_tp_size, select_devices
from elastic_daemon.settings.resolve import add_config_locations
from elastic_daemon.settings.schema import Device
from elastic_daemon.settings.sources import SettingsSources
from watchdog.policy.state import default_state_dir
from watchdog.system.terminal import print_error

NON_SETTING_ARGS = ("command", "print_config", "json")

HEAD_ONLY_SETTINGS = frozenset(
    {"survive_hosts", "agents", "accelerator_type", "ranks_per_host", "leader_lease", "evict_workers", "health_port"}
)


def run_serve_or_config(parser: argparse.ArgumentParser, argv: list[str]) -> int:
    """Run one of the two commands that also accept vLLM's flags."""
    command, *words = argv
    if command == "config" and set(words) <= {"--json"} and _means_service():
        print_error(f"elastic-daemon: checking the system service's {SERVICE_CONFIG}")
        words += "--config", str(SERVICE_CONFIG)
    own_flags = daemon_flags(parser, command)
    if (query := find_help_query(words)) is not None:
        return show_help(query, own_flags.values())
    parsed = parse_serve_argv(words, own_flags)
    args, engine_flags = parser.parse_known_args([command, *parsed.flags])
    if parsed.model is not None:
        args.model = parsed.model
    elif (index := parsed.model_candidate) is not None and not _build_sources(args, engine_flags).names_model:
        return run_serve_or_config(parser, [command, words[index], *words[:index], *words[index + 1 :]])
    show_only = command == "config" or "print_config" in args
    device_flags = _build_sources(args, engine_flags).find_vllm_flags(("--device-ids",))
    if (device_ids := peek_flag(device_flags, "--device-ids")) is not None:
        os.environ["CUDA_VISIBLE_DEVICES"] = select_devices(device_ids, os.environ.get("CUDA_VISIBLE_DEVICES"))
    sources = _build_sources(args, engine_flags)
    if (multinode := _apply_multinode_flags(args, engine_flags, create_key=not show_only)) is not None:
        sources = replace(_build_sources(args, multinode.other_flags), consumed_flags=multinode_flags())
    loaded = sources.load()
    if loaded.settings.agents is not None:
        RayVariables.from_environ(os.environ)  # refuse them now, and not in the agent pool
    if show_only:
        return show_config(loaded, as_json="json" in args)
    if multinode is not None and multinode.is_worker:
        return run_worker_node(multinode, args)
    from elastic_daemon.cli.commands.serve import run_serve

    return run_serve(sources, loaded)


def _means_service() -> bool:
    return os.path.exists(SERVICE_CONFIG) and not os.environ.get("ELASTIC_CONFIG")


def run_worker_node(multinode: MultiNodeArgs, args: argparse.Namespace) -> int:
    """Run `serve` as an agent. The head node supplies the model and the engine flags."""
    from elastic_daemon.cli.commands.agent import AgentOptions, join_head_node

    loaded = _build_sources(args).load()
    settings, name, lb = loaded.settings, socket.gethostname(), multinode.external_lb
    if settings.hosts_key is None:
        raise ConfigError("a worker node requires the head node's --hosts-key to authenticate. See docs/hosts.md")
    assert multinode.head_address is not None
    if lb is not None and lb.rank is not None:  # other ranks' agents may run on the same machine
        name = f"{name}-rank{lb.rank}"
        if "runtime_dir" not in loaded.explicit and "RUNTIME_DIRECTORY" not in os.environ:
            runtime_dir = settings.runtime_dir.with_name(f"{settings.runtime_dir.name}-rank{lb.rank}")
            settings = settings.model_copy(update={"runtime_dir": runtime_dir})
    ports = () if lb is None else (settings.port, *settings.more_ports)
    options = AgentOptions(head_timeout_s=settings.head_timeout if "head_timeout" in loaded.explicit else None)
    return join_head_node(settings, multinode.head_address, multinode.local_ranks, name, ports, options)


def _build_sources(args: argparse.Namespace, engine_flags: Sequence[str] = ()) -> SettingsSources:
    flags = {name: value for name, value in vars(args).items() if name not in NON_SETTING_ARGS}
    return SettingsSources({**flags, "engine_flags": tuple(engine_flags)} if engine_flags else flags)


def _apply_multinode_flags(
    args: argparse.Namespace, engine_flags: Sequence[str], *, create_key: bool
) -> MultiNodeArgs | None:
    """Translate vLLM's multi-node flags from all sources into settings in `args`. Raises ConfigError."""
    sources = _build_sources(args, engine_flags)
    loaded = sources.load_partial("data_parallel_size")
    explicit = loaded.explicit
    ranks = loaded.settings.data_parallel_size if "data_parallel_size" in explicit else None
    flags = (*_build_sources(args).find_vllm_flags(multinode_flags()), *engine_flags)
    on_command_line, _ = partition_flags(engine_flags, multinode_flags())
    try:
        multinode = parse_multinode_flags(
            flags,
            ranks,
            has_key="hosts_key" in explicit,
            from_config=not on_command_line,
            find_ray_node=partial(_find_ray_node, sources),
        )
    except ConfigError as error:
        raise ConfigError(add_config_locations(str(error), explicit)) from error
    if multinode is None:
        return None
    if multinode.external_lb is not None:
        settings = sources.load_partial("port", "more_ports").settings
        if "host" not in explicit:
            args.host = "0.0.0.0"  # the load balancer is remote and expects vLLM's default
        if "ignore_rank_header" not in explicit:
            args.ignore_rank_header = True  # the load balancer numbers each server's ranks from 0
        if more_ports := multinode.external_lb.more_ports(settings.port):
            args.more_ports = ",".join(map(str, dict.fromkeys((*more_ports, *settings.more_ports))))
    if multinode.is_worker:  # unset head node settings, which are invalid without --hosts-listen
        vars(args).update(dict.fromkeys(explicit.keys() & HEAD_ONLY_SETTINGS))
    elif multinode.head_address is not None:
        derived = {"hosts_listen": multinode.head_address, "local_ranks": multinode.local_ranks}
        if multinode.ray_node_ranks is not None:
            derived |= {"agents": "ray"} | (
                {} if "ranks_per_host" in explicit else {"ranks_per_host": multinode.ray_node_ranks}
            )
        # The daemon's own flags take precedence over vLLM flags from the file or the environment.
        vars(args).update(derived if on_command_line else derived | vars(args))
    if "hosts_key" not in explicit and (multinode.ray_node_ranks is not None or _is_on_one_machine(multinode)):
        args.hosts_key = str(_default_hosts_key(sources, create=create_key))
    return multinode


def _is_on_one_machine(multinode: MultiNodeArgs) -> bool:
    if multinode.head_address is None:
        return False
    try:
        return socket.gethostbyname(multinode.head_address.rpartition(":")[0]).startswith("127.")
    except (OSError, UnicodeError):
        return False


def _find_ray_node(sources: SettingsSources) -> RayNode | None:
    settings = sources.load_partial("device", "data_parallel_size", "max_ranks").settings
    tp_size = peek_tp_size(sources.find_vllm_flags(("--tensor-parallel-size", "-tp")))
    return find_ray_node(
        settings.device, tp_size if settings.device is Device.CUDA else 1, settings.effective_max_ranks
    )


def _default_hosts_key(sources: SettingsSources, *, create: bool) -> Path:
    """Return this user's own key, which serves where no other machine needs a copy."""
    settings = sources.load_partial("state_dir", "runtime_dir").settings
    path = (settings.state_dir or default_state_dir(settings.runtime_dir)).expanduser() / "hosts.pem"
    if create:
        from elastic_daemon.cluster.certificates import ensure_hosts_key  # cryptography is slow to import

        ensure_hosts_key(path)
    return path
