"""The real watchdog with the daemon's real routes: GPU fitness, the allow list, quarantine and release."""

import asyncio
import contextlib
import dataclasses
import os
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import uvicorn
from fastapi import FastAPI

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import REASON_NOT_LISTED
from elastic_daemon.node.watchdog.gpus import GpuAllowList, query_gpus
from elastic_daemon.node.watchdog.handler import WatchdogHandler
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from tests.contract.watchdog.fake_daemon import DaemonRoutes, Watchdog, until, watching
from tests.unit.node.watchdog.fake_supervisor import FakeSupervisor
from watchdog.policy.signals import load_signal_table
from watchdog.simulator import create, driver_environment
from watchdog.status import render_status

pytestmark = pytest.mark.contract

STALL_REASONS = [load_signal_table().rule(signal).name for signal in ("driver_slow", "driver_late")]


class Harness:
    """A handler with a fake supervisor of two ranks, and a watchdog with four GPUs."""

    def __init__(self, supervisor: FakeSupervisor, handler: WatchdogHandler, watchdog: Watchdog) -> None:
        self.supervisor, self.handler, self.watchdog = supervisor, handler, watchdog

    def seen(self) -> dict[str, p.GpuSeen]:
        """Return the latest GPU list."""
        lists = [event for event in list(self.supervisor.dispatched) if isinstance(event, p.GpusSeen)]
        return {gpu.uuid: gpu for gpu in lists[-1].gpus} if lists else {}

    def verdicts(self, gpu: str) -> list[p.VerdictKind]:
        """Return the GPU's verdicts, without the `suspect` and `ok` that a stall of the test machine causes."""
        kinds: list[p.VerdictKind] = []
        stalled = False
        for event in list(self.supervisor.dispatched):
            if not isinstance(event, p.TelemetryVerdict) or event.subject != gpu:
                continue
            was_fine = not kinds or kinds[-1] is p.VerdictKind.OK
            suspect = was_fine and event.verdict is p.VerdictKind.SUSPECT
            stalls = suspect and any(name in event.reason for name in STALL_REASONS)
            if not stalls and not (stalled and event.verdict is p.VerdictKind.OK):
                kinds.append(event.verdict)
            stalled = stalls
        return kinds

    def foreign_gpus(self) -> list[str]:
        return [event["gpu"] for event in self.supervisor.events.since(0) if event["event"] == "gpu_not_ours"]

    def until_fit(self, gpu: str, fit: bool = True) -> p.GpuSeen:
        def find() -> p.GpuSeen | None:
            seen = self.seen().get(gpu)
            return seen if seen is not None and seen.fit is fit else None

        gpu_seen = until(find, f"{gpu} as {'fit' if fit else 'unfit'}", 20, self.explain)
        assert gpu_seen is not None
        return gpu_seen

    def explain(self) -> str:
        return f"{self.supervisor.dispatched[-6:]}\n{self.watchdog.log.read_text()[-2000:]}"


@contextlib.contextmanager
def run_harness(directory: Path, *options: str, allowed: GpuAllowList | None = None) -> Iterator[Harness]:
    sim = create(directory, 4)
    supervisor = FakeSupervisor()
    handler = supervisor.make_handler(directory, allowed)
    app = build_watchdog_app(FastAPI(), handler)
    server = uvicorn.Server(uvicorn.Config(app, uds=str(directory / "http.sock"), log_level="warning"))
    thread = threading.Thread(target=server.run)
    thread.start()
    try:
        with watching(directory, sim, DaemonRoutes(directory / "http.sock"), *options) as watchdog:
            yield Harness(supervisor, handler, watchdog)
    finally:
        server.should_exit = True
        thread.join()


def test_daemon_learns_which_gpus_are_fit(tmp_path: Path) -> None:
    with run_harness(tmp_path) as harness:
        sim, gpus = harness.watchdog.sim, harness.watchdog.gpus
        for gpu in gpus:
            harness.until_fit(gpu)

        new = sim.replace(3)
        harness.until_fit(new)
        assert gpus[3] not in harness.seen()

        harness.watchdog.until_listening()
        sim.xid(gpus[1], 79)
        assert "xid 79" in harness.until_fit(gpus[1], False).reason
        assert harness.verdicts(gpus[1]) == [p.VerdictKind.EXCLUDE]
        unfit = next(
            number
            for number, event in enumerate(harness.supervisor.dispatched)
            if isinstance(event, p.GpusSeen) and any(gpu.uuid == gpus[1] and not gpu.fit for gpu in event.gpus)
        )
        verdict = next(
            n for n, event in enumerate(harness.supervisor.dispatched) if getattr(event, "subject", "") == gpus[1]
        )
        assert verdict < unfit, "the list came before the verdict"

        sim.lose(0)

        def is_gone() -> bool:
            gpu = harness.seen()[gpus[0]]
            return (gpu.fit, gpu.reason) == (False, REASON_NOT_LISTED)

        until(is_gone, "a report that the GPU is gone", 10, harness.explain)
        lists = len(harness.supervisor.dispatched)
        harness.handler._instance_id = "restarted"
        until(
            lambda: len(harness.supervisor.dispatched) > lists and is_gone(),
            "the resent reports",
            5,
            harness.explain,
        )


def test_quarantine_is_left_by_release_only(tmp_path: Path) -> None:
    with run_harness(tmp_path, "--quarantine-failures", "1", "--probation", "0.2") as harness:
        gpu = harness.watchdog.gpus[2]
        harness.until_fit(gpu)
        harness.watchdog.sim.xid(gpu, 79)
        until(
            lambda: harness.watchdog.gpu(gpu)["signal"] == "quarantine",
            "quarantine after probation",
            5,
            harness.explain,
        )
        assert not harness.seen()[gpu].fit
        assert p.VerdictKind.OK not in harness.verdicts(gpu)
        harness.handler.release_gpu(gpu)
        until(lambda: harness.verdicts(gpu)[-1] is p.VerdictKind.OK, "the end of quarantine", 5, harness.explain)
        harness.until_fit(gpu)
        until(
            lambda: harness.watchdog.gpu(gpu)["quarantined"] is None,
            "the status without quarantine",
            5,
            harness.explain,
        )

        harness.watchdog.sim.xid(gpu, 79)  # a release does not cover later failures
        harness.until_fit(gpu, False)
        assert harness.verdicts(gpu)[-1] is p.VerdictKind.EXCLUDE


@pytest.mark.slow
def test_allow_list_includes_a_gpu_that_was_wedged_at_startup(tmp_path: Path) -> None:
    with create(tmp_path, 4) as sim:
        gpus = [gpu.uuid for gpu in sim.list()]
        sim.hang(1)
        listing = asyncio.run(query_gpus({**os.environ, **driver_environment(tmp_path)}))
    allowed = GpuAllowList("0,1")
    assert allowed.initialize(listing.gpus) == (gpus[0],)
    with run_harness(tmp_path, allowed=allowed) as harness:  # this recreates the GPUs, which ends the hang
        harness.until_fit(gpus[1])
        assert harness.seen().keys() == set(gpus[:2])

        harness.watchdog.sim.lose(0)  # the others get other indices
        until(lambda: harness.seen()[gpus[0]].reason == REASON_NOT_LISTED, "the missing GPU", 10, harness.explain)
        assert harness.seen().keys() == set(gpus[:2])
        foreign = harness.watchdog.sim.replace(3)
        until(harness.foreign_gpus, "gpu_not_ours", 20, harness.explain)
        assert harness.foreign_gpus() == [foreign]
        new = harness.watchdog.sim.replace(0)
        harness.until_fit(new)
        assert harness.seen().keys() == {new, gpus[1]}


@pytest.mark.slow
def test_only_gpus_used_by_other_programs_are_unfit(tmp_path: Path) -> None:
    with run_harness(tmp_path) as harness:
        gpus, sim = harness.watchdog.gpus, harness.watchdog.sim
        for gpu in gpus:
            harness.until_fit(gpu)
        assert harness.supervisor.health is not None
        ranks = (
            dataclasses.replace(harness.supervisor.health.ranks[0], gpus=(gpus[0],)),
            *harness.supervisor.health.ranks[1:],
        )
        harness.supervisor.health = dataclasses.replace(harness.supervisor.health, ranks=ranks)
        until(lambda: harness.watchdog.gpu(gpus[0])["ranks"] == [0], "the binding", 5, harness.explain)

        sim.occupy(0, 999)  # a GPU that has a rank
        sim.occupy(1, 4712)  # the pid of rank 1, on whichever GPU
        sim.occupy(3, 999)
        assert "(pid 999)" in harness.until_fit(gpus[3], False).reason
        time.sleep(3.0)  # two more full polls
        assert {gpu: harness.seen()[gpu].fit for gpu in gpus} == dict.fromkeys(gpus[:3], True) | {gpus[3]: False}
        assert harness.verdicts(gpus[3]) == [], "the GPU itself is healthy"
        output = render_status({**harness.watchdog.status(), "age_s": 0.0})
        assert output.count(": pid 999") == 1
        sim.heal(3)
        harness.until_fit(gpus[3])


def test_hook_gets_only_resets_of_own_gpus_while_automation_is_on(socket_dir: Path) -> None:
    path = socket_dir / "hook.sock"
    with (
        socket.create_server(str(path), family=socket.AF_UNIX) as hook,
        run_harness(socket_dir, "--repair-socket", str(path), allowed=GpuAllowList("0,1,2")) as harness,
    ):
        sim, (own, lost, healthy, foreign) = harness.watchdog.sim, harness.watchdog.gpus
        harness.supervisor.automation = False
        harness.until_fit(own)
        harness.watchdog.until_listening()
        for gpu in (foreign, own):  # the older fault would be served first
            sim.xid(gpu, 95)
            until(lambda gpu=gpu: harness.watchdog.gpu(gpu)["let_go"], "a closed GPU", 30, harness.explain)
        sim.lose(lost)
        until(lambda: harness.seen()[lost].needs_reboot, "the need for a reboot", 30, harness.explain)
        assert not harness.seen()[own].needs_reboot and not harness.seen()[healthy].needs_reboot
        hook.settimeout(2)
        with pytest.raises(TimeoutError):
            hook.accept()

        harness.supervisor.automation = True
        hook.settimeout(30)
        with hook.accept()[0] as connection, connection.makefile() as request:
            assert request.readline() == f"reset {own}\n"
            connection.sendall(b"the reset could not be done\n")
        until(lambda: "could not be done" in harness.seen()[own].reason, "the failed reset", 30, harness.explain)
        assert not harness.seen()[own].fit
