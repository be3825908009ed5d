"""The list of daemons: the URLs of the command line, and those of a file that a reload reads again."""

import math
from collections.abc import Mapping
from pathlib import Path

import msgspec
import structlog

from elastic_daemon.errors import ConfigError
from elastic_daemon.gateway.config import GatewayConfig, Target
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.settings.values import parse_number
from watchdog.system.text_files import TextFileError, read_text

log = structlog.get_logger(__name__)

Weights = Mapping[Target, float]


def parse_upstreams(text: str) -> dict[Target, float]:
    """Parse lines such as `http://10.0.0.1:8000 weight=9`. Raise TextFileError."""
    weights: dict[Target, float] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if not (words := line.partition("#")[0].split()):
            continue
        try:
            if (target := Target.parse(words[0])) in weights:
                raise ConfigError("this daemon is already listed")
            weights[target] = _parse_weight(" ".join(words[1:]))
        except ConfigError as error:
            raise TextFileError(f"line {number}: {error}", number) from None
    return weights


def _parse_weight(option: str) -> float:
    name, _, value = (option or "weight=1").partition("=")
    try:
        weight = float(parse_number(value))
    except ValueError:
        weight = math.nan
    if name.strip() != "weight" or not 0 <= weight < math.inf:
        raise ConfigError("expected a URL, and optionally weight=N with a number of at least 0")
    return weight


def read_upstreams(config: GatewayConfig) -> Weights:
    """Raise ConfigError."""
    weights, path = dict.fromkeys(config.targets, 1.0), config.upstreams_file
    if path is not None:
        try:
            weights |= parse_upstreams(read_text(Path(path)))
        except (OSError, TextFileError) as error:
            raise ConfigError(f"--upstreams: {path}: {getattr(error, 'strerror', error)}") from None
        if not any(weights.values()):  # an editor may have truncated the file
            raise ConfigError(f"--upstreams: {path}: list at least one daemon with a weight above 0")
    return weights


class Listing(msgspec.Struct, frozen=True):
    """`error` is why the reload with this `serial` has kept the previous `weights`."""

    serial: int
    weights: list[tuple[Target, float]]
    error: str | None = None


class UpstreamList:
    """The main process writes it, and the workers read it. The constructor raises ConfigError."""

    def __init__(self, config: GatewayConfig) -> None:
        self._config, self._record = config, SharedRecord()
        self._record.write(msgspec.msgpack.encode(Listing(0, list(read_upstreams(config).items()))))

    def read(self) -> Listing:
        return msgspec.msgpack.decode(self._record.read() or b"", type=Listing)

    def reload(self) -> None:
        previous = self.read()
        try:
            listing = Listing(previous.serial + 1, list(read_upstreams(self._config).items()))
            log.info("reloaded", upstreams={target.url: weight for target, weight in listing.weights})
        except ConfigError as error:
            listing = Listing(previous.serial + 1, previous.weights, str(error))
            log.error("reload_refused", reason=listing.error)
        self._record.write(msgspec.msgpack.encode(listing))
