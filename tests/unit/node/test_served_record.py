"""The record of the served shards outlives a daemon."""

import asyncio

from elastic_daemon.node.served_weights import ShardRecord, load_shards

SHARDS = {"1.safetensors": "a", "2.safetensors": "b"}


async def test_each_location_has_a_record(tmp_path):
    await ShardRecord(tmp_path, "/a", {}).store(SHARDS)
    await ShardRecord(tmp_path, "s3://b", {}).store({"x": "y"})
    assert [load_shards(tmp_path, one) for one in ("/a", "s3://b", "/c")] == [SHARDS, {"x": "y"}, {}]


async def test_a_failed_write_is_retried(tmp_path):
    (state_dir := tmp_path / "state").touch()
    storing = asyncio.create_task(ShardRecord(state_dir, "/a", {}).store(SHARDS, 0.01))
    await asyncio.wait([storing], timeout=0.1)
    assert not storing.done() and load_shards(state_dir, "/a") == {}
    state_dir.unlink()
    await storing
    assert load_shards(state_dir, "/a") == SHARDS
