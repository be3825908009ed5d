"""Saves what must outlive a supervisor: its snapshot, the state files, and the copy on the worker nodes."""

from collections.abc import Mapping
from dataclasses import replace

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.links.build import Links
from elastic_daemon.head.supervisor.state.snapshot import SupervisorSnapshot, save_snapshot
from elastic_daemon.head.supervisor.state.writer import StateWriter, StoreAction, StoreIncidents
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.node.runtime.state_files import BARRED_FILE_NAME, INCIDENTS_FILE_NAME, load_barred, load_incidents
from elastic_daemon.settings.schema import Device, Settings, WatchdogMode
from watchdog.policy.state import STATE_FILE_NAME


class Persistence:
    def __init__(self, links: Links, record: SharedRecord, predecessor: SupervisorSnapshot | None) -> None:
        self._links = links
        self._record = record
        self._controller_snapshot: p.ControllerSnapshot | None = None
        self._inherited_barred = {} if predecessor is None else predecessor.barred
        on_disk = {} if predecessor is None else predecessor.barred_on_disk
        self.writer = StateWriter(links.get_settings(), self.save_snapshot, on_disk)
        self.incidents: tuple[p.Incident, ...] = ()
        """As last stored. They count against a GPU for a week, which spans many rollouts."""
        self._corrupt_gpus = frozenset[str | None]()
        links.adapters.save_snapshot = self.save_snapshot

    @property
    def barred(self) -> dict[str, str]:
        """The barred GPUs, with the reasons."""
        controller = self._links.loop.controller
        return dict(self._inherited_barred if controller is None else controller.capacity.gpus.barred)

    async def load_barred(self) -> None:
        """Read the GPUs that an earlier daemon barred. Only the first supervisor does, because storage may hang."""
        settings = self._links.get_settings()
        if settings.watchdog is WatchdogMode.OFF:
            return
        clear_simulated_state(settings)
        self.inherit_barred(await run_in_daemon_thread(lambda: load_barred(settings)))
        self.incidents = await run_in_daemon_thread(lambda: load_incidents(settings))
        if self._inherited_barred:
            self._links.events.record("gpus_still_barred", {"gpus": self._inherited_barred})

    def inherit_barred(self, barred: Mapping[str, str]) -> None:
        """Add GPUs that were barred before this daemon started. They are written only with a later change."""
        self._inherited_barred = {**self._inherited_barred, **barred}
        self.writer.barred_on_disk = dict(self._inherited_barred)

    def on_controller_snapshot(self, snapshot: p.ControllerSnapshot) -> None:
        self._controller_snapshot = snapshot
        self.save_snapshot()
        incidents = tuple(replace(one, repaired=True, excluded=False) for one in snapshot.incidents if one.gpu)
        if incidents != self.incidents:
            self._corrupt_gpus |= {one.gpu for one in (*incidents, *self.incidents)}
            self.incidents = incidents
            self._links.tasks.spawn(self.writer.store(StoreIncidents(incidents, self._corrupt_gpus)))

    def save_snapshot(self) -> None:
        if (controller := self._controller_snapshot) is not None:
            links, barred = self._links, self.barred
            state = controller, links.get_settings(), links.head_node.snapshot, barred, self.writer.barred_on_disk
            save_snapshot(self._record, SupervisorSnapshot(*state, links.head.saved_state, links.adapters.saved))
            links.head.replicate(controller, barred, links.adapters.saved)

    def store(self, action: StoreAction) -> None:
        self.save_snapshot()  # the barred GPUs can change without a new controller snapshot
        self._links.tasks.spawn(self.writer.store(action))


def clear_simulated_state(settings: Settings) -> None:
    """Delete the history of simulated GPUs, which always start healthy, unless `--state-dir` was given."""
    if settings.device is Device.CPU and settings.state_dir is None:
        for name in (STATE_FILE_NAME, BARRED_FILE_NAME, INCIDENTS_FILE_NAME):
            (settings.simulated_state_dir / name).unlink(missing_ok=True)
