"""The next supervisor reads exactly what the previous one saved."""

from dataclasses import replace

from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import SaveSnapshot
from elastic_daemon.head.supervisor.state.snapshot import SupervisorSnapshot, load_snapshot, save_snapshot
from elastic_daemon.node.kv_pool.manager import PoolSnapshot
from elastic_daemon.node.kv_pool.sizing import Demand
from elastic_daemon.node.node import NodeSnapshot
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.node.watchdog.gpus import GpuAllowList
from elastic_daemon.node.watchdog.handler import GpuRecords
from elastic_daemon.settings.schema import Settings


def test_snapshot_round_trips():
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
    gpus = GpuRecords(GpuAllowList("0,1", _allowed_ids={"GPU-a"}), ("GPU-a",), {"GPU-a": 1.5})
    node = NodeSnapshot(gpus, PoolSnapshot(4096, Demand(4)))
    record = SharedRecord()
    assert load_snapshot(record) is None

    save_snapshot(record, SupervisorSnapshot(controller, settings, node, {"GPU-b": "failed"}, {}))
    loaded = load_snapshot(record)

    assert (loaded.controller, loaded.barred) == (controller, {"GPU-b": "failed"})
    restored = loaded.settings
    assert restored == settings and restored.model_fields_set == settings.model_fields_set
    assert list(map(type, dict(restored).values())) == list(map(type, dict(settings).values()))
    assert vars(loaded.node.gpus.allowed) == vars(gpus.allowed)
    assert replace(loaded.node, gpus=replace(loaded.node.gpus, allowed=gpus.allowed)) == node
