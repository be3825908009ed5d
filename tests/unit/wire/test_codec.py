"""Every message type survives encoding and decoding, and invalid lines are rejected."""

import asyncio
from typing import Any, get_args

import numpy as np
import pytest
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.nodes.head_failover import ReplicatedState
from elastic_daemon.controller.placement import Placement, SlotLoad, Source
from elastic_daemon.settings.schema import Device
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.wire import agent_messages as a
from elastic_daemon.wire import frontend_messages as f
from elastic_daemon.wire import node_messages as n
from elastic_daemon.wire import rank_messages as r
from elastic_daemon.wire import zygote_messages as z
from elastic_daemon.wire.codec import Decoder, InvalidMessage, encode

PLACEMENT = Placement(3, {0: np.array([[0, 1]]), 2: np.array([[2, -1]])})
LOADS = (SlotLoad(2, 0, 1, 0, -1, Source.HOST), SlotLoad(2, 0, 0, 2, 1, Source.PEER))
EXPERT_MAP = r.to_expert_map(PLACEMENT.expert_maps[2])
SETTINGS = f.FrontendSettings(("one", "two"), None, True, 60.0, "info", 10, 5.0, 4096, 20.0, None, False)

SNAPSHOT = p.ControllerSnapshot(
    3, 7, (p.RankSnapshot(2, 7, 1, ("GPU-2@b",), True),), {0: "lost"}, (0, 2), {}, (), True, 1, None, True, None, None
)

EXAMPLES: dict[Any, tuple[object, ...]] = {
    r.FromRank: (
        r.RankHello(2, 7, "/run/lifeline-7"),
        r.EngineHandshake("aGVsbG8="),
        p.RankReading(2, 7),
        p.RankLoaded(2, 7),
        p.RankReady(2, 7, 1, EXPERT_MAP, "GPU-1"),
        p.RankFailed(2, 7, "no such\nfile: “é”", by_device=False, refused=True),
        p.RankFault(2, 7, 4, "a peer is gone", 3),
        p.PairTested(2, 7, 4, 1, None),
        p.RankQuiesced(2, 7, 4),
        p.RankBusy(2, 7, 5, 12.5),
        p.RankFenced(2, 7, 5, EXPERT_MAP),
        p.RankRegrouped(2, 7, 5, {"group": 0.5, "repair": 2.0}, {Source.HOST: (10, 0.25)}, ((0, 1),)),
        p.RegroupFailed(2, 7, 5, "timed out"),
        p.RankRespread(2, 7, 5, 9, EXPERT_MAP, 0.5, 1 << 40),
        p.RankStored(2, 7, 5, ((0, 0), (0, 2)), 0.5, 100),
        p.LoadCounted(2, 7, 5, EXPERT_MAP, (0.25, 0.0)),
        p.ExpertMapChanged(2, 7, 5, EXPERT_MAP),
        p.RankChecked(2, 7, 5, 0, 4.5, 0.01, ((0.5, -1e30), (0.25, 2.0))),
        p.RankCorrupted(2, 7, 5, 1, 0, ("layers.0.experts.w2_weight",), ((0, 1),), False, 1.8e9),
        r.Reply(3, [[0, 1, 2]], None),
    ),
    r.ToRank: (
        p.Quiesce(2, 4),
        p.Fence(2, 5),
        p.ConnectPair(2, 5, 1, (0, 2), 3.0),
        p.Regroup(2, 5, (0, 2), PLACEMENT, LOADS, (0, 1), EXPERT_MAP, cache_generation=1),
        p.Resume(2, 5),
        p.Respread(2, 5, 9, PLACEMENT),
        p.StoreExperts(2, 5, ((0, 1, 0), (0, 0, 2))),
        p.CheckIntegrity(2, 5, 1),
        r.Call(3, "wrong_slots"),
        r.SetLogLevel("debug"),
        r.Rendezvous("127.0.0.1", 5000, "1f"),
    ),
    f.FromFrontend: (
        f.FrontendHello(),
        p.FrontendReady(),
        p.FrontendSynced(5, 1, 2, 3, 4, 5),
        f.RequestsMoved(2, 3),
        p.FrontendMoved(5, (7, 8)),
        p.CheckRequested(1),
        p.GroupProgress(0.5, 100, 3),
        f.SettingsApplied(),
        f.FrontendStats(3, {0: 1, 2: 2}, 4, "the queue is full", ((0.25, 1), (1.0, 3))),
        f.FrontendStats(9, {0: 9}, 0, None, (), load=p.LoadSampled(1, 4, 9, 4, 5, 1, 0.5, 0.25, 1.5, 0.02)),
        f.RequestsLost(2, "no capacity"),
        f.ResponsesListed(1, 2, ("cmpl-a",), complete=True),
        f.Drained(),
    ),
    f.ToFrontend: (
        f.Membership(5, True, True, "", {7: 2}, {7: "aGVsbG8="}, frozenset({7})),
        SETTINGS,
        f.RankExitCause(7, crashed=True),
        f.Drain(5.0),
        p.CheckFinished(1),
        f.ListResponses(1, 1e9),
    ),
    z.ToZygote: (
        z.Configure(("--model", "m"), 4, 6, 2, Device.CPU, 1),
        z.CheckAccess("/proc/12/fd/7"),
        z.ForkRank(2, 7, (0, 2), 4, 1, ("GPU-1",), "info", "c", "f", "s", "h", None, "ipc://i", "ipc://o"),
        z.ForkFrontend("c", "h", (5, 6), SETTINGS, TlsConfig("cert.pem"), "ipc://i", "ipc://o"),
        z.Reap(123),
        z.ForkAdapterReader("sql", "./sql", "/run/incoming", "/run/incoming.json"),
        z.ListChildren("1f"),
    ),
    z.FromZygote: (
        z.ModelInfo("m", 16, 8),
        z.DownloadProgress("acme/model", 1, 2),
        z.AccessResult(False),
        z.Forked(123),
        z.Reaped("killed by SIGKILL"),
        z.ChildList("1f", z.ModelInfo("m", 16, 8), (z.ChildInfo(123), z.ChildInfo(124, 2, 7))),
        z.ZygoteError("--port: no", 2),
    ),
    a.FromAgent: (
        a.AgentHello("b", "0.1.0", ("cpu-0",), (a.RunningRank(2, 7, (123,)),), "12-345", 4711),
        a.AgentReady(z.ModelInfo("m", 16, 8), ("GPU-1",)),
        z.DownloadProgress("acme/model", 1, 2),
        a.AgentFailed("no such model"),
        n.RankForked(2, 7, (123, 124)),
        p.Standstill(5, "no rank progresses", 0.0),
        n.RankForkFailed(2, 7, "no memory"),
        n.RankExited(2, 7, "killed by SIGKILL"),
        n.RankReaped(2, 7, "killed by SIGKILL"),
        n.EpochFenced(5),
        n.NodeGpus((p.GpuSeen("GPU-1", False, "xid 79"),)),
        n.NodeVerdict({"id": "5f-3", "gpu": "GPU-1", "act": True, "evidence": [{"count": 1}]}),
        a.NodeWatchdogStatus("the watchdog exited with status 3", True),
        a.AgentHeartbeat({7: "aGVsbG8="}),
        a.AgentLeaving(30.0),
        n.CheckpointStatus("a file is missing"),
        n.AdapterFileReply("1f", frozenset({"ab"}), b"\n\xff", 2),
        p.CopiesListed(((0, 3),)),
        p.CopiesDropped(((0, 3),), 4096),
        p.LinksProbed(1, ("c",)),
        p.NetworkChanged(((2, 7),)),
        n.NodeAddress("10.0.0.3", 4000),
    ),
    a.ToAgent: (
        a.JoinConfig("12-345", z.Configure(("--model", "m"), 4, 6, 2, Device.CPU, 1)),
        a.JoinRejected("another release", final=True),
        n.StartRank(2, 7, (0, 1, 2), 8, ("GPU-1",), "info", host_copies=True),
        n.KillRank(2, 7, dump_stacks=True),
        n.WatchLifeline(2, 7, "/run/lifeline-7"),
        n.FenceEpoch(5),
        n.ProbePeers(1, {"c": ("10.0.0.3", 4000)}),
        n.PeerAddresses(("10.0.0.3",)),
        n.ReleaseGpu("GPU-1"),
        n.RecordShards({"model.safetensors": "ab"}),
        a.JoinAccepted(),
        n.KeepAdapterFiles("1f", frozenset({"ab"})),
        n.ReadAdapterFile("1f", "ab", 0),
        n.WriteAdapterFile("1f", "ab", 0, b"\n\xff", 2),
        n.PrefetchCheckpoint(),
        a.ShutdownStarted(4.5),
        a.Shutdown(keep_ranks=True),
        a.HeadHeartbeat("rank 2 is not active", client_policy=a.ClientPolicy(False, True, False, 1 << 20)),
        a.LeaveRejected("too few ranks would remain"),
        n.KnownCopies(needed=((0, 3),)),
        ReplicatedState("config", "head", 1, 2, SNAPSHOT, {"GPU-1@b": "it failed to start"}),
    ),
}


@pytest.mark.parametrize(
    "union",
    EXAMPLES,
    ids=[
        "from rank",
        "to rank",
        "from front end",
        "to front end",
        "to zygote",
        "from zygote",
        "from agent",
        "to agent",
    ],
)
def test_round_trip(union: Any) -> None:
    assert {type(message) for message in EXAMPLES[union]} == set(get_args(union)), "every type needs an example"
    decoder = Decoder[Any](union)
    for message in EXAMPLES[union]:
        line = encode(message)
        assert line.endswith(b"\n") and line.count(b"\n") == 1
        assert decoder.decode(line) == message


TO_RANK: Decoder[r.ToRank] = Decoder(r.ToRank)


@pytest.mark.parametrize(
    ("line", "pattern"),
    [
        (b"", "truncated"),
        (b"[", "truncated"),
        (b"null", "Expected `array`"),
        (b'{"type": "Fence", "rank": 2, "epoch": 5}', "Expected `array`"),
        (b'["Fence"]', "length 2"),
        (b'["Fence", {"rank": 2}]', "Fence: .* missing required field `epoch`"),
        (b'["Fence", {"rank": 2, "epoch": "5"}]', r"Fence: Expected `int`, got `str` - at `\$.epoch`"),
        (b'["Respread", {"rank": 2, "epoch": 5, "serial": 1, "placement": {"experts": 3, "expert_maps": {}}}]', "rank"),
        (b"\xff", "malformed"),
    ],
)
def test_invalid_line_is_rejected_and_logged(line: bytes, pattern: str) -> None:
    with capture_logs() as logs, pytest.raises(InvalidMessage, match=pattern):
        TO_RANK.decode(line)
    assert [(entry["event"], entry["log_level"]) for entry in logs] == [("message_refused", "error")]


def test_message_of_another_direction_is_skipped_and_logged() -> None:
    with capture_logs() as logs:
        assert TO_RANK.decode(encode(p.RankLoaded(2, 7))) is None
    assert logs == [{"event": "message_unknown", "type": "RankLoaded", "log_level": "error"}]


async def test_truncated_last_line_is_dropped() -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(encode(p.Fence(2, 5)) + encode(p.RankLoaded(2, 7)) + encode(p.Resume(2, 5)) + b'["Fence",{"ra')
    reader.feed_eof()
    assert [message async for message in TO_RANK.messages(reader)] == [p.Fence(2, 5), p.Resume(2, 5)]


def test_invalid_utf8_is_replaced() -> None:
    line = encode(p.RankFailed(2, 7, "no /models/\udcff", by_device=False))
    assert Decoder[Any](r.FromRank).decode(line) == p.RankFailed(2, 7, "no /models/?", by_device=False)


def test_invalid_utf8_is_replaced_in_a_field_that_is_encoded_once() -> None:
    absent = {2: "no /models/\udcff"}
    snapshot = p.ControllerSnapshot(1, 1, (), absent, (), {}, (), True, None, None, True, None, None)
    state = a.STATE_DECODER.decode(encode(ReplicatedState("config", "lineage", 0, 0, snapshot, {})))
    assert state is not None
    assert state.controller.absent == {2: "no /models/?"}
