"""The protocol fingerprint follows the structure of messages, not the names or places of classes."""

import subprocess
import sys
from dataclasses import make_dataclass
from enum import Enum
from typing import NamedTuple, get_args

import pytest

from elastic_daemon.cluster.compatibility import node_protocol
from elastic_daemon.wire import agent_messages, frontend_messages, master_messages, rank_messages, zygote_messages
from elastic_daemon.wire.codec import wire_tag
from elastic_daemon.wire.structure import describe_messages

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


def test_another_process_computes_the_same_fingerprint():
    code = "from elastic_daemon.cluster.compatibility import node_protocol as f; print(f())"
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60)
    assert output.strip() == node_protocol()


@pytest.mark.parametrize(
    "union",
    [
        *(rank_messages.FromRank, rank_messages.ToRank, frontend_messages.FromFrontend, frontend_messages.ToFrontend),
        *(zygote_messages.FromZygote, zygote_messages.ToZygote, agent_messages.FromAgent, agent_messages.ToAgent),
        master_messages.FromSupervisor,
    ],
)
def test_tags_are_unique_in_each_direction(union):
    tags = [wire_tag(type_) for type_ in get_args(union)]
    assert len(tags) == len(set(tags))


def test_messages_that_cross_versions_keep_the_tags_of_the_release():
    """These are exchanged before, or without, a comparison of fingerprints."""
    types = agent_messages.OpenConnection, agent_messages.AgentHello, agent_messages.JoinRejected
    assert list(map(wire_tag, types)) == ["Open", "AgentHello", "Unwelcome"]
