"""The protocol fingerprint follows the structure of messages and snapshots, not the names or places of classes."""

import pickletools
import subprocess
import sys
from dataclasses import make_dataclass, replace
from enum import Enum
from typing import NamedTuple, get_args

import pytest

from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import SaveSnapshot
from elastic_daemon.head.supervisor.fingerprint import INHERITED_STATE, MESSAGES, protocol_fingerprint
from elastic_daemon.head.supervisor.stored_settings import StoredSettings
from elastic_daemon.head.supervisor.takeover import SupervisorSnapshot, load_snapshot, save_snapshot
from elastic_daemon.node.kv_pool.manager import PoolSnapshot
from elastic_daemon.node.kv_pool.sizing import Demand
from elastic_daemon.node.node import NodeSnapshot
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.node.watchdog.gpus import GpuAllowList
from elastic_daemon.node.watchdog.handler import GpuRecords
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire import agent_messages, shim_messages
from elastic_daemon.wire.codec import wire_tag
from elastic_daemon.wire.structure import describe_messages, describe_type

Color = Enum("Color", {"RED": 1})
Inner = make_dataclass("Inner", [("color", Color)])


class InnerTuple(NamedTuple):
    color: Color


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
        message(rank=int, inner=InnerTuple),
        message(tag="Other", rank=int, inner=Inner),
    ],
)
def test_another_structure_changes_the_description(other):
    assert describe_messages(message(rank=int, inner=Inner)) != describe_messages(other)


def test_names_that_are_not_on_the_wire_do_not_count():
    inner = make_dataclass("Nested", [("color", Enum("Shade", {"CRIMSON": 1}))])
    renamed = message("Renamed", rank=int, inner=dict[str, inner])
    inner.__module__ = renamed.__module__ = "elastic_daemon.errors"
    assert describe_messages(renamed) == describe_messages(message(rank=int, inner=dict[str, Inner]))


def test_class_name_counts_if_it_is_the_tag():
    assert describe_messages(Inner) != describe_messages(make_dataclass("Renamed", [("color", Color)]))


def test_messages_and_snapshots_are_covered_but_not_the_names_of_settings():
    description = "".join([*map(describe_messages, MESSAGES), *map(describe_type, INHERITED_STATE)])
    assert "Fence{rank:int,epoch:int}" in description and "barred_on_disk:" in description
    assert "elastic_daemon" not in description and "ssl_ciphers" not in description


def test_another_process_computes_the_same_fingerprint():
    code = "from elastic_daemon.head.supervisor.fingerprint import protocol_fingerprint as f; print(f())"
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60)
    assert output.strip() == protocol_fingerprint()


@pytest.mark.parametrize("union", [*MESSAGES, shim_messages.FromShim, shim_messages.ToShim])
def test_tags_are_unique_in_each_direction(union):
    tags = [wire_tag(type_) for type_ in get_args(union)]
    assert len(tags) == len(set(tags))


def test_messages_that_cross_versions_keep_the_tags_of_the_release():
    """These are exchanged before, or without, a comparison of fingerprints."""
    types = (
        *get_args(shim_messages.FromShim | shim_messages.ToShim),
        *(agent_messages.OpenConnection, agent_messages.AgentHello, agent_messages.JoinRejected),
    )
    released = "LetGo Renew Circumstances Notify OnItsOwn Unfit Ended Open AgentHello Unwelcome"
    assert list(map(wire_tag, types)) == released.split()


def test_snapshot_round_trips_without_naming_our_classes():
    actions = Controller(Policy(target=4, experts=16, slots=8, max_ranks=4), 0.0).start(0.0)
    controller = next(action.snapshot for action in actions if isinstance(action, SaveSnapshot))
    settings = Settings(
        model="/models/not-utf8-\udcff",
        admin_key="secret",
        api_key=("a", "b"),
        state_dir="/var/lib/x",
        restore="off",
        kv_pool_size=0.5,
        experimental=True,
        engine_flags=("--seed", "1"),
        vllm={"overrides": {"a": [1, None]}},
    ).with_consumed_flags(frozenset({"--nnodes"}))
    stored = StoredSettings.from_settings(settings)
    gpus = GpuRecords(GpuAllowList("0,1", _allowed_ids={"GPU-a"}), ("GPU-a",), {"GPU-a": 1.5})
    node = NodeSnapshot(gpus, PoolSnapshot(4096, Demand(4)))
    record = SharedRecord()
    assert load_snapshot(record) is None

    save_snapshot(record, SupervisorSnapshot(controller, stored, node, {"GPU-b": "failed"}, {}))
    loaded = load_snapshot(record)

    assert (loaded.controller, loaded.barred) == (controller, {"GPU-b": "failed"})
    restored = loaded.settings.restore()
    assert restored == settings and restored.model_fields_set == settings.model_fields_set
    assert list(map(type, dict(restored).values())) == list(map(type, dict(settings).values()))
    assert vars(loaded.node.gpus.allowed) == vars(gpus.allowed)
    assert replace(loaded.node, gpus=replace(loaded.node.gpus, allowed=gpus.allowed)) == node
    assert not [arg for _, arg, _ in pickletools.genops(record.read()) if str(arg).startswith("elastic_daemon.")]
