"""What a supervisor does with the weights that the first group has chosen."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.adapters import Adapter, AdapterCatalog, Withheld
from elastic_daemon.controller.experts.weights import digest_files
from elastic_daemon.node.served_weights import load_shards
from elastic_daemon.wire.zygote_messages import ModelInfo
from tests.unit.head.supervisor.harness import execute, start_recording

GOOD, BAD = ((p.WeightFile("model.safetensors", digest, b""),) for digest in ("good", "bad"))


@pytest.fixture
async def supervisor(clean_environment, supervisors):
    supervisor = supervisors.make(device="cpu")
    node, model = supervisor.links.head_node, ModelInfo("m", 16, 8, location="/m")
    node.zygote.list_children = AsyncMock(return_value=Mock(model_info=model))
    await node.restore(Mock(), 1.0)
    return supervisor


def elect(supervisor, files):
    weights = supervisor.links.loop.controller.core.weights
    weights.check(0, files, "")
    weights.elect({0: ""})
    execute(supervisor)


@pytest.mark.parametrize(("first", "elected"), [(BAD, GOOD), (GOOD, BAD)])
async def test_an_outvoted_rank_decides_nothing_about_adapters(supervisor, first, elected):
    links, ready = supervisor.links, asyncio.Event()
    adapter = Adapter("sql", "/sql", "d", digest_files(GOOD)[:12], links.adapters._config)
    links.adapters.saved = AdapterCatalog(withheld=(Withheld(adapter),))
    start_recording(supervisor, lambda _: ready.set())
    links.ranks.on_ready(p.RankReady(0, 1, 1, (), weights=first))
    await ready.wait()
    elect(supervisor, elected)
    assert links.frontend.adapters.served == ((adapter,) if elected is GOOD else ())
    assert bool(links.adapters.warning) is (elected is BAD)


async def test_the_elected_weights_are_recorded(supervisor):
    start_recording(supervisor)
    elect(supervisor, GOOD)
    await supervisor.links.head_node._tasks.drain(30.0)
    assert load_shards(supervisor.settings.effective_state_dir, "/m") == {"model.safetensors": "good"}
