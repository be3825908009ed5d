"""Why a process of a rank cannot go on."""

from __future__ import annotations

from dataclasses import dataclass

from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.rank.device_errors import one_line


@dataclass(frozen=True)
class Failure:
    """What `RankFailed` tells the supervisor."""

    error: str
    by_device: bool
    refused: bool = False
    shard: int = 0

    @classmethod
    def of(cls, error: Exception, by_device: bool) -> Failure:
        if isinstance(error, ElasticError):
            return cls(str(error), by_device, isinstance(error, ConfigError), error.shard)
        return cls(one_line(error), by_device)
