"""The layout of a heartbeat page (version 1), its snapshot and its errors.

A page is a file of 4096 bytes (one memory page, so that a GPU can map it), of which 64 words are used. Each field is an
aligned, unsigned 64-bit word in native byte order. A word keeps its position within a version, and a reserved one may
be put to use if 0 then means "unknown".

    word   bytes    field            written by
       0   0        magic            creator, before the file gets its name; never changes
       1   8        version          "
       2   16       size             "  bytes of the file
       3   24       rank             "
       4   32       incarnation      "
       5   40       pid              "
       6   48       pid start time   "  clock ticks after boot, field 22 of /proc/PID/stat
       7   56       granularity      "  0 per collective, 1 per step, 2 per collective by a device
       8   64       sequence         main thread: odd during an update
       9   72       epoch            main thread
      10   80       step             "
      11   88       phase            "  see Phase
      12   96       phase since      "  CLOCK_MONOTONIC, ns
      13   104      last beat        "  CLOCK_MONOTONIC, ns
      14   112      last entered     "  CLOCK_MONOTONIC, ns
      15   120      last completed   "  CLOCK_MONOTONIC, ns
      16   128      entered          main thread or device: 4 counters (dispatch, combine, sync, step), one cache line
      20   160      completed        "  4 counters
      24   192      worked           main thread: ns outside collectives, within steps
      25   200      waited           "  ns inside collectives
      26   208      timed            "  collectives (on a device, MoE layers) that `worked` is the sum of
      27   216      starved          "  ns of `worked` in which a device may have waited for its host
      28   224      remote state     a worker node's agent, in its copy: `ProcessState.code`; 0 for a local process
      29   232      allowance        main thread: extra ns that the steps in flight may take between two collectives
      30   240      reserved, 0
      32   256      async error      any one other thread: NCCL's code, 0 for none
      33   264      async error at   "  CLOCK_MONOTONIC, ns
      34   272      reserved, 0
      40   320      TP workers       main thread: up to 24 pids, then 0

Counters restart at 0 in each epoch, so that all ranks of the epoch have comparable values.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum, StrEnum


class HeartbeatError(Exception):
    """Base class of heartbeat page errors. The message names the file."""


class PageNotCreated(HeartbeatError):
    """The page could not be created, for lack of a directory, permission or space."""


class PageMissing(HeartbeatError):
    """The file does not exist."""


class PageInvalid(HeartbeatError):
    """The file has the wrong size, type, owner or magic number."""


class PageVersionMismatch(HeartbeatError):
    """The page has another layout version."""


class PageCorrupt(HeartbeatError):
    """The page has contents that no writer of this version produces."""


MAGIC = int.from_bytes(b"ELASTHB\n", "little")
VERSION = 1
PAGE_BYTES = 4096
USED_BYTES = 512
HEADER_BYTES = 64
DIRECTORY_NAME = "heartbeats"

WORD_MASK = (1 << 64) - 1

RANK, INCARNATION, PID, PID_START, GRANULARITY = 3, 4, 5, 6, 7
SEQUENCE, EPOCH, STEP, PHASE, PHASE_SINCE = 8, 9, 10, 11, 12
LAST_BEAT, LAST_ENTERED, LAST_COMPLETED = 13, 14, 15
ENTERED, COMPLETED = 16, 20
WORKED, WAITED, TIMED, STARVED = 24, 25, 26, 27
REMOTE_STATE, ALLOWANCE = 28, 29
ASYNC_ERROR, ASYNC_ERROR_AT = 32, 33
TP_WORKER_PIDS = 40

PAGE_STRUCT = struct.Struct("@64Q")


class Collective(IntEnum):
    DISPATCH = 0
    COMBINE = 1
    SYNC = 2
    STEP = 3  # one for each whole step, with `Granularity.STEP`


class Granularity(IntEnum):
    """What the counters count, and who writes them."""

    COLLECTIVE = 0  # by the host, for each collective
    STEP = 1  # by the host, for each step of a device; the times include waits for the device and are not comparable
    DEVICE = 2  # by the device, for each collective in stream order; the times are sampled on the device


class Phase(IntEnum):
    """The activity of a rank's main thread. The values are part of the layout."""

    STARTING = 0
    LOADING = 1
    COMPILING = 2
    PARKED = 3
    REGROUPING = 4
    IDLE = 5
    PREFILL = 6
    DECODE = 7
    STOPPED = 8

    @property
    def serving(self) -> bool:
        """True if the rank is a working member of its group, so that its counters are comparable with its peers'."""
        return self in (Phase.IDLE, Phase.PREFILL, Phase.DECODE, Phase.COMPILING)


class ProcessState(StrEnum):
    """The kernel's view of a rank's main thread. The order is part of the layout."""

    RUNNING = "running"
    STOPPED = "stopped"  # by SIGSTOP or a debugger (state T or t)
    UNINTERRUPTIBLE = "uninterruptible"  # state D, often in a driver, where even SIGKILL has no effect
    GONE = "gone"  # exited, a zombie, or the pid has been reused
    TP_WORKER_STOPPED = "follower stopped"
    COMPILING = "compiling"  # the rank or one of its TP workers is waiting for a kernel compiler
    UNREACHABLE = "unheard"  # on a node that does not respond, so the page is stale

    @property
    def code(self) -> int:
        """The value of this state in the remote state word."""
        return 1 + PROCESS_STATES.index(self)


PROCESS_STATES = tuple(ProcessState)


@dataclass(frozen=True, slots=True)
class PageSnapshot:
    """One consistent reading of a page. `_ns` fields are durations, or the writer's CLOCK_MONOTONIC.

    `torn` means that every read met an unfinished update, perhaps because the writer died in one. The values are then
    those of the last consistent reading, or the raw words if there was none. `sequence` is always current.
    """

    rank: int
    incarnation: int
    pid: int
    pid_start: int = 0
    granularity: Granularity = Granularity.COLLECTIVE
    sequence: int = 0
    epoch: int = 0
    step: int = 0
    phase: Phase = Phase.STARTING
    phase_since_ns: int = 0
    last_beat_ns: int = 0
    last_entered_ns: int = 0
    last_completed_ns: int = 0
    entered: tuple[int, int, int, int] = (0, 0, 0, 0)
    completed: tuple[int, int, int, int] = (0, 0, 0, 0)
    worked_ns: int = 0
    waited_ns: int = 0
    timed: int = 0
    starved_ns: int = 0
    allowance_ns: int = 0
    async_error: int = 0
    async_error_ns: int = 0
    torn: bool = False
    process: ProcessState = ProcessState.RUNNING
    remote_state: ProcessState | None = None  # for a process on a worker node
    tp_worker_pids: tuple[int, ...] = ()

    @property
    def entered_total(self) -> int:
        return sum(self.entered) & WORD_MASK

    @property
    def completed_total(self) -> int:
        return sum(self.completed) & WORD_MASK

    @property
    def in_collective(self) -> bool:
        return self.entered_total != self.completed_total

    @property
    def collective(self) -> Collective | None:
        """The collective that the rank is in, if any."""
        return next((kind for kind in Collective if self.entered[kind] != self.completed[kind]), None)

    @property
    def blocking_collective(self) -> Collective | None:
        """The collective that the main thread is in. The host can sync while the device is in another collective."""
        syncing = self.entered[Collective.SYNC] != self.completed[Collective.SYNC]
        return Collective.SYNC if syncing else self.collective


def counter_diff(counter: int, other: int) -> int:
    """Return how far `counter` is ahead of `other`, negative if it is behind. Counters wrap around at 2**64."""
    distance = (counter - other) & WORD_MASK
    return distance - (1 << 64) if distance >> 63 else distance
