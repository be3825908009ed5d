"""Doubted chunks are replaced through vLLM 0.36's interface too. `test_doubted_blocks.py` runs the real one."""

import pytest
from vllm.v1.kv_offload.base import LookupResult, ReqContext
from vllm.v1.kv_offload.cpu.manager import CPUOffloadingManager

from elastic_daemon.vllm_compat.by_version import Vllm036
from elastic_daemon.vllm_compat.kv_transfer import stamped_offloads
from elastic_daemon.vllm_compat.kv_transfer.provenance import Provenance

pytestmark = pytest.mark.contract

KEY = b"chunk"


class Manager036(CPUOffloadingManager):
    """vLLM 0.32's manager with the signature that `tests/contract/vllm_symbols/offloading.py` requires of 0.36."""

    def _free_chunk(self, key, chunk):
        assert key == KEY
        super()._free_chunk(chunk)


class Request:
    request_id = "request"


def test_doubted_chunk_gives_its_memory_to_its_replacement(monkeypatch, undo_patches):
    monkeypatch.setattr(stamped_offloads, "VLLM", object.__new__(Vllm036))  # its constructor imports 0.36
    manager, provenance, request, context = Manager036(num_chunks=1), Provenance(), Request(), ReqContext("request")
    stamped_offloads.StampedOffloads(manager, provenance, lambda _: request)

    def store():
        assert list(manager.prepare_store([KEY], context).keys_to_store) == [KEY]
        manager.complete_store([KEY], context)
        assert manager.lookup(KEY, context) is LookupResult.HIT

    store()
    provenance.step, provenance.doubted = 5, ((0, 5),)
    provenance.admit(request)
    assert manager.lookup(KEY, context) is LookupResult.MISS
    store()
