"""The protocol fingerprint follows the structure of messages and snapshots, not the names or places of classes."""

import pickletools
import subprocess
import sys
from dataclasses import make_dataclass
from datetime import date
from enum import Enum
from pathlib import Path
from typing import get_args

import pytest
from pydantic import BaseModel

from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import SaveSnapshot
from elastic_daemon.head.supervisor.fingerprint import PROTOCOL_TYPES, protocol_fingerprint
from elastic_daemon.head.supervisor.takeover import SupervisorSnapshot, load_snapshot, save_snapshot
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.node.watchdog.gpus import GpuAllowList
from elastic_daemon.node.watchdog.handler import HandlerSnapshot
from elastic_daemon.node.watchdog.link import WatchdogSnapshot
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire import node_messages, shim_messages
from elastic_daemon.wire.codec import wire_tag
from elastic_daemon.wire.structure import describe_type

Inner = make_dataclass("Inner", [("color", Enum("Color", {"RED": 1}))])


def message(name="Message", tag="Message", **types):
    return make_dataclass(name, types.items(), namespace={"wire_tag": tag})


@pytest.mark.parametrize(
    "other",
    [
        message(rank=int, inner=Inner, more=int),
        message(rank=str, inner=Inner),
        message(number=int, inner=Inner),
        message(inner=Inner, rank=int),
        message(rank=int, inner=tuple[Inner, ...]),
        message(rank=int, inner=make_dataclass("Inner", [("color", Enum("Color", {"RED": 2}))])),
        message(tag="Other", rank=int, inner=Inner),
    ],
)
def test_another_structure_changes_the_description(other):
    assert describe_type(message(rank=int, inner=Inner)) != describe_type(other)


def test_moving_classes_keeps_the_description():
    inner = make_dataclass("Inner", [("color", Enum("Shade", {"CRIMSON": 1}))])
    renamed = message("Renamed", rank=int, inner=dict[str, inner])
    inner.__module__ = renamed.__module__ = "elastic_daemon.errors"
    assert describe_type(renamed) == describe_type(message(rank=int, inner=dict[str, Inner]))


def test_private_attributes_count():
    class Before(BaseModel):
        rank: int

    class After(Before):
        _seen: bool = False

    assert describe_type(Before) != describe_type(After)


def test_messages_and_snapshots_are_covered():
    description = "".join(map(describe_type, PROTOCOL_TYPES))
    for part in (
        "Fence(rank:int,epoch:int)",
        "barred_on_disk:",
        "hold_timeout:float",
        "evicts:int",
        "_visible_devices:",
    ):
        assert part in description
    assert "elastic_daemon" not in description


def test_another_process_computes_the_same_fingerprint():
    code = "from elastic_daemon.head.supervisor.fingerprint import protocol_fingerprint as f; print(f())"
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60)
    assert output.strip() == protocol_fingerprint()


@pytest.mark.parametrize("union", [*PROTOCOL_TYPES, shim_messages.FromShim, shim_messages.ToShim])
def test_tags_are_unique_in_each_direction(union):
    tags = [wire_tag(type_) for type_ in get_args(union)]
    assert len(tags) == len(set(tags))


def test_messages_that_cross_versions_keep_the_tags_of_the_release():
    """These are exchanged before, or without, a comparison of fingerprints."""
    types = (
        *get_args(shim_messages.FromShim | shim_messages.ToShim),
        *(node_messages.OpenConnection, node_messages.AgentHello, node_messages.JoinRejected),
    )
    released = "LetGo Renew Circumstances Notify OnItsOwn Unfit Ended Open AgentHello Unwelcome"
    assert [type_.wire_tag for type_ in types] == released.split()


def test_snapshot_round_trips_without_naming_our_classes():
    actions = Controller(Policy(target=4, experts=16, slots=8, max_ranks=4), 0.0).start(0.0)
    controller = next(action.snapshot for action in actions if isinstance(action, SaveSnapshot))
    settings = Settings(
        model="/models/not-utf8-\udcff",
        admin_key="secret",
        api_key=("a", "b"),
        state_dir=Path("/var/lib/x"),
        restore="off",
        engine_flags=("--seed", "1"),
        vllm={"revision": date(2026, 1, 2), "overrides": {"a": [1, None]}},
    ).with_consumed_flags(frozenset({"--nnodes"}))
    watchdog = WatchdogSnapshot(
        ("GPU-a",), GpuAllowList("0,1", _allowed_ids={"GPU-a"}), HandlerSnapshot({"GPU-a": 1.5}, {})
    )
    record = SharedRecord()
    assert load_snapshot(record) is None

    save_snapshot(record, SupervisorSnapshot(controller, settings, watchdog, {"GPU-b": "failed"}, {}))
    loaded = load_snapshot(record)

    assert (loaded.controller, loaded.settings, loaded.barred) == (controller, settings, {"GPU-b": "failed"})
    assert loaded.settings.model_fields_set == settings.model_fields_set
    assert (vars(loaded.watchdog.allowed), loaded.watchdog.handler) == (vars(watchdog.allowed), watchdog.handler)
    assert not [arg for _, arg, _ in pickletools.genops(record.read()) if str(arg).startswith("elastic_daemon.")]
