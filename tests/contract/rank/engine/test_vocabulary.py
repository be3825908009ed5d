"""Grammar libraries read the vocabulary before a rank serves, and once for all ranks where forks can share that."""

import threading

import pytest
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import init_none_hash
from vllm.v1.structured_output import backend_outlines, backend_xgrammar, utils

from elastic_daemon.rank.engine import structured_output
from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.rank.engine.test_resumed_grammars import BLOCK, GRAMMAR, Bench

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.fixture
def config(monkeypatch):
    monkeypatch.setattr(structured_output, "_preloaded_backends", None)
    init_none_hash(sha256)
    return EngineArgs(str(BUNDLED_MODEL), block_size=BLOCK, max_model_len=512).create_engine_config()


def too_late(*_):
    raise AssertionError("the vocabulary is read for a request")


@pytest.mark.parametrize("library", ["xgrammar", "outlines"])
def test_no_request_has_it_read(config, monkeypatch, library):
    bench = Bench(config, ElasticScheduler, library)
    monkeypatch.setattr(backend_xgrammar.XgrammarBackend, "__post_init__", too_late)
    monkeypatch.setattr(utils, "_reduced_vocabulary", too_late)
    assert bench.allows(bench.admit(GRAMMAR)) == "0123456789"


def test_libraries_that_do_not_know_the_tokenizer_or_open_files_are_left_out(config):
    assert list(structured_output.get_grammar_backends(config)) == ["xgrammar"]


def test_only_the_library_that_a_flag_names_reads_it(config, monkeypatch):
    read = []
    monkeypatch.setattr(backend_outlines, "get_outlines_vocabulary", read.append)
    config.structured_outputs_config.backend = "xgrammar"
    assert (list(structured_output.get_grammar_backends(config)), read) == (["xgrammar"], [])


def test_ranks_take_what_the_zygote_has_read(config):
    structured_output.preload_grammar_backends(config)
    one, other = (structured_output.get_grammar_backends(config)["xgrammar"] for _ in range(2))
    assert one is other


def hang():
    threading.Event().wait()


@pytest.mark.parametrize("does", [lambda: threading.Thread(target=hang).start(), too_late, hang])
def test_the_zygote_loads_no_tokenizer_that_starts_a_thread_fails_or_hangs(config, monkeypatch, does):
    loaded = []
    monkeypatch.setattr(structured_output, "TOKENIZER_CHECK_TIMEOUT_S", 1)
    monkeypatch.setattr(structured_output, "cached_tokenizer_from_config", lambda _: loaded.append(does()))
    structured_output.preload_grammar_backends(config)
    assert (loaded, structured_output._preloaded_backends) == ([], None)
