"""The request bodies of the watchdog protocol (docs/watchdog.md)."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict, Field, model_validator

from elastic_daemon.controller import protocol as p

NOT_CONFIGURED = "the daemon is not configured yet; retry later"


class _Body(BaseModel):
    model_config = ConfigDict(frozen=True, extra="ignore")


class VerdictBody(_Body):
    """A verdict on a `gpu`, or on a `rank` and `incarnation`."""

    id: str = Field(min_length=1, max_length=200)
    gpu: str | None = Field(None, min_length=1, max_length=200)
    rank: int | None = None
    incarnation: int | None = None
    epoch: int
    verdict: p.VerdictKind
    signal: str | None = Field(None, max_length=100)
    reason: str = Field("", max_length=2000)
    act: bool
    of_host: bool | None = None
    held: str | None = Field(None, max_length=1000)
    at: float
    evidence: tuple[dict[str, Any], ...] = ()

    @model_validator(mode="after")
    def _check_single_target(self) -> VerdictBody:
        if (self.gpu is None) == (self.rank is None) or (self.rank is None) != (self.incarnation is None):
            raise ValueError("expected either gpu, or rank and incarnation")
        if self.of_host and self.gpu is None:
            raise ValueError("of_host requires gpu")
        return self

    @property
    def subject(self) -> str:
        return self.gpu if self.gpu is not None else f"rank {self.rank}, incarnation {self.incarnation}"

    @property
    def lost_share(self) -> float:
        details = (item.get("detail", {}) for item in self.evidence if item.get("active"))
        return 1 - 1 / max([1.0, *(float(detail.get("slowdown", 1.0)) for detail in details)])

    @property
    def description(self) -> str:
        """A summary such as "xid 79: GPU has fallen off the bus"."""
        text = ": ".join(filter(None, ((self.signal or "").replace(":", " "), self.reason))) or self.verdict.value
        return f"{text} [{self.held}]" if self.held else text


class GpuBody(_Body):
    uuid: str = Field(min_length=1, max_length=200)
    index: int | None = Field(None, ge=0)
    slot: str | None = Field(None, min_length=1, max_length=100)
    serial: str | None = Field(None, max_length=100)
    fit: bool
    reason: str = Field("", max_length=2000)
    verdict: p.VerdictKind
    needs_reboot: bool = False


class GpusBody(_Body):
    gpus: tuple[GpuBody, ...] = Field(max_length=1024)

    @model_validator(mode="after")
    def _check_unique_uuids(self) -> GpusBody:
        if len({gpu.uuid for gpu in self.gpus}) < len(self.gpus):
            raise ValueError("a uuid is listed twice")
        return self


class StandstillBody(_Body):
    epoch: int
    reason: str = Field(min_length=1, max_length=2000)
    patience_s: float = Field(default=0.0, ge=0, allow_inf_nan=False)


class ReportRejected(Exception):
    """A report is refused with the HTTP `status`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
