"""The arguments of a drill."""

from __future__ import annotations

import argparse
import random
from dataclasses import dataclass
from urllib.parse import urlsplit

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.drill.daemon import KillTrigger
from elastic_daemon.errors import ConfigError
from elastic_daemon.wire.corruption_fault import Corruption


@dataclass(frozen=True)
class DrillOptions:
    """The command's arguments. An empty `kill` selects a random rank, and `corruption` replaces the kill.

    `ranks`, `integrity_checks` and `port` only apply to a temporary daemon.
    """

    endpoint: DaemonEndpoint
    streams: int
    tokens: int
    kill: tuple[int, ...]
    at: KillTrigger
    ranks: int | None
    seed: int
    corruption: Corruption | None = None
    integrity_checks: str | None = None
    port: int | None = None

    @classmethod
    def parse(cls, args: argparse.Namespace) -> DrillOptions:
        """Validate the arguments. Raises ConfigError."""
        for name in ("streams", "tokens", "ranks"):
            if (count := getattr(args, name)) is not None and count < 1:
                raise ConfigError(f"--{name}: expected at least 1, got {count}")
        if args.ranks is not None and args.url is not None:
            raise ConfigError("--ranks: only applies to a temporary daemon, but --url selects a running one")
        if args.url is not None and not urlsplit(args.url).scheme.startswith("http"):
            raise ConfigError(f"--url: expected a URL such as http://127.0.0.1:8000, got {args.url}")
        kill = parse_ranks(args.kill) if args.kill is not None else ()
        return cls(
            endpoint=DaemonEndpoint.from_arguments(args),
            streams=args.streams,
            tokens=args.tokens,
            kill=kill,
            at=KillTrigger.parse(args.at),
            ranks=args.ranks,
            seed=args.seed if args.seed is not None else random.randrange(10**6),
            corruption=_parse_corruption(args, kill),
            integrity_checks=args.integrity_checks,
            port=args.port,
        )


def _parse_corruption(args: argparse.Namespace, ranks: tuple[int, ...]) -> Corruption | None:
    if args.fault != "corrupt":
        for name in ("damage", "target", "port"):
            if getattr(args, name) is not None:
                raise ConfigError(f"--{name}: only applies to --fault corrupt")
        return None
    if args.integrity_checks == "off":
        raise ConfigError("--integrity-checks off: --fault corrupt tests these checks; nothing else finds the damage")
    if args.url is not None:
        raise ConfigError("--url: --fault corrupt causes wrong answers, so it always starts a temporary daemon")
    if len(ranks) > 1:
        raise ConfigError(f"--kill: --fault corrupt damages one rank, got {args.kill}")
    if args.damage == "arithmetic" and args.target is not None:
        raise ConfigError("--target: --damage arithmetic changes no weights")
    return Corruption(args.damage or "nan", args.target or "expert")


def parse_ranks(text: str) -> tuple[int, ...]:
    """Parse the value of `--kill`. Raises ConfigError."""
    try:
        ranks = tuple(int(part) for part in text.split(","))
    except ValueError as error:
        raise ConfigError(f"--kill: expected ranks such as 2 or 0,3, got {text}") from error
    if len(set(ranks)) < len(ranks):
        raise ConfigError(f"--kill: a rank is listed twice: {text}")
    return ranks
