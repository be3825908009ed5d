"""Any change of a tensor changes the digest of its file, and each copy of a file is read only once."""

import os
import random
import shutil

import pytest

from elastic_daemon.checkpoint.safetensors_io import read_safetensors_header
from elastic_daemon.checkpoint.versions import VersionCheck
from elastic_daemon.controller.experts.weights import describe_difference, list_shards
from elastic_daemon.node import weight_digests
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.node.weight_digests import DigestCache, hash_weight_file
from elastic_daemon.node.weight_hashing import WeightHasher
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.support.checkpoints import damage_tensor

NAME = "model.safetensors"


@pytest.fixture
def weights(tmp_path):
    (tmp_path / "model").mkdir()
    return shutil.copyfile(BUNDLED_MODEL / NAME, tmp_path / "model" / NAME)


def test_a_file_that_is_half_overwritten_in_place_is_refused(weights):
    def overwrite(end):
        with open(weights, "r+b") as file:
            file.seek(start := weights.stat().st_size // 4)
            file.write(random.randbytes(end - start))
        return list_shards([hash_weight_file(str(weights))])

    check, size = VersionCheck("/m", (list_shards([hash_weight_file(str(weights))]),)), weights.stat().st_size
    assert check.find_refusal(overwrite(size // 2))
    assert check.find_refusal(overwrite(size)) is None


@pytest.fixture
def reads(monkeypatch):
    paths = []
    monkeypatch.setattr(
        weight_digests, "hash_weight_file", lambda path, _: paths.append(path) or hash_weight_file(path)
    )
    return paths


@pytest.mark.parametrize("seed", range(5))
def test_one_changed_byte_is_found_and_its_tensor_named(weights, tmp_path, seed):
    cache, rng = DigestCache(tmp_path), random.Random(seed)
    before = cache.get(str(weights))
    assert before == hash_weight_file(str(BUNDLED_MODEL / NAME))
    name, tensor = rng.choice(sorted(read_safetensors_header(str(weights)).items()))
    damage_tensor(weights, name, rng.randrange(tensor.extent.size))
    assert describe_difference([before], [cache.get(str(weights))]) == f"tensor {name} of {NAME}"


def test_file_is_read_once_and_again_after_a_write(weights, tmp_path, reads):
    first = DigestCache(tmp_path).get(str(weights))
    assert DigestCache(tmp_path).get(str(weights)) == first and len(reads) == 1
    os.utime(weights, (1, 1))
    assert DigestCache(tmp_path).get(str(weights)) == first and len(reads) == 2


async def test_node_reads_its_own_copy_but_not_a_file_that_another_has_read(weights, tmp_path, reads):
    known = [hash_weight_file(str(weights))]
    await WeightHasher().prepare(DigestCache(tmp_path), [weights], known)
    assert not reads
    await WeightHasher().prepare(DigestCache(tmp_path), [copy := tmp_path / NAME], known)
    shutil.copy2(weights, copy)
    await WeightHasher().prepare(DigestCache(tmp_path), [copy], known)
    assert str(copy) in reads and str(weights) not in reads


async def test_node_reports_other_contents_until_they_are_restored(weights, tmp_path):
    cache, hasher = DigestCache(tmp_path), WeightHasher()
    await hasher.prepare(cache, [weights], ())
    damage_tensor(weights, "lm_head.weight")
    assert NAME in await hasher.find_error(cache, weights.parent)
    os.truncate(weights, 100_000)
    assert "truncated" in await hasher.find_error(cache, weights.parent)
    shutil.copyfile(BUNDLED_MODEL / NAME, weights)
    assert await hasher.find_error(cache, weights.parent) is None


def test_stopped_daemon_leaves_no_digests(weights, socket_dir):
    runtime = RuntimeDir(socket_dir / "run")
    runtime.initialize()
    before = set(os.listdir(runtime.scratch))
    DigestCache(runtime.scratch).get(str(weights))
    assert set(os.listdir(runtime.scratch)) > before
    runtime.close()
    assert not list(socket_dir.iterdir())
