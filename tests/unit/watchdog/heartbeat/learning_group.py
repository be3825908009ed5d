"""A simulated group whose step times the hang detector learns."""

from dataclasses import dataclass, field, replace

from watchdog.heartbeat.hang_detector import FailureDetector, FindingKind
from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase, ProcessState

RANKS, VICTIM = 4, 2
PERIOD_S = 0.1


@dataclass
class Group:
    """Four ranks that take one step for each observation."""

    granularity: Granularity
    detector: FailureDetector = field(default_factory=FailureDetector)
    now: float = 1000.0
    epoch: int = 1
    step: int = 0
    beats: int = 0

    def __post_init__(self) -> None:
        self.pages = [self._page(rank) for rank in range(RANKS)]

    def work(self, seconds: float) -> None:
        for _ in range(round(seconds / PERIOD_S)):
            self.step += 1
            self.pages = [self._page(rank) for rank in range(RANKS)]
            assert not self._observe(), "a healthy rank was blamed"

    def hang(self, seconds: float, stopped: bool) -> float:
        """Hang the victim before the collective that its peers wait in, and return the time to detect it."""
        self.step += 1
        process = ProcessState.STOPPED if stopped else ProcessState.RUNNING
        waiting = [self._page(rank, waits=True) for rank in range(RANKS)]
        self.pages = [replace(self.pages[VICTIM], process=process) if r == VICTIM else waiting[r] for r in range(RANKS)]
        started, detected_after = self.now, None
        while self.now - started < seconds:
            if self.granularity is Granularity.COLLECTIVE:  # its peers beat while they wait
                self.beats += 1
                self.pages = [
                    page if page.rank == VICTIM else replace(page, sequence=page.sequence + self.beats * 2)
                    for page in self.pages
                ]
            if VICTIM in self._observe() and detected_after is None:
                detected_after = self.now - started
        assert detected_after is not None, f"not detected within {seconds} s"
        return detected_after

    def regroup(self, seconds: float) -> None:
        for phase, share in ((Phase.PARKED, 0.5), (Phase.REGROUPING, 0.5)):
            self.pages = [replace(page, phase=phase, sequence=page.sequence + 2) for page in self.pages]
            for _ in range(round(seconds * share / PERIOD_S)):
                self._observe()
        self.epoch, self.step = self.epoch + 1, 0

    def _page(self, rank: int, waits: bool = False) -> PageSnapshot:
        kind = Collective.STEP if self.granularity is Granularity.STEP else Collective.DISPATCH
        completed = [0, 0, 0, 0]
        completed[kind] = self.step - waits
        entered = [0, 0, 0, 0]
        entered[kind] = self.step
        return PageSnapshot(
            rank,
            10 + rank,
            100 + rank,
            granularity=self.granularity,
            sequence=(self.epoch * 100_000 + self.step) * 10,
            epoch=self.epoch,
            step=self.step,
            phase=Phase.DECODE,
            entered=(entered[0], entered[1], entered[2], entered[3]),
            completed=(completed[0], completed[1], completed[2], completed[3]),
        )

    def _observe(self) -> set[int | None]:
        """Return the ranks that are confirmed as hung."""
        self.now += PERIOD_S
        findings = self.detector.observe(self.now, self.pages, self.epoch)
        return {finding.rank for finding in findings if finding.confirmed and finding.kind is FindingKind.HUNG}
