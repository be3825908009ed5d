"""Grammar libraries read the vocabulary before a rank serves, and once for all ranks where forks can share that."""

import threading

import pytest
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import init_none_hash
from vllm.v1.structured_output import backend_outlines, backend_xgrammar, utils

from elastic_daemon.rank import vocabulary
from elastic_daemon.rank.scheduler import ElasticScheduler
from elastic_daemon.settings.settings import BUNDLED_MODEL
from tests.contract.test_resumed_grammars import BLOCK, GRAMMAR, Bench

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.fixture
def config(monkeypatch):
    monkeypatch.setattr(vocabulary, "_inherited", None)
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
    assert list(vocabulary.grammar_libraries(config)) == ["xgrammar"]


def test_only_the_library_that_a_flag_names_reads_it(config, monkeypatch):
    read = []
    monkeypatch.setattr(backend_outlines, "get_outlines_vocabulary", read.append)
    config.structured_outputs_config.backend = "xgrammar"
    assert (list(vocabulary.grammar_libraries(config)), read) == (["xgrammar"], [])


def test_ranks_take_what_the_zygote_has_read(config):
    vocabulary.read_for_forks(config)
    one, other = (vocabulary.grammar_libraries(config)["xgrammar"] for _ in range(2))
    assert one is other


def hang():
    threading.Event().wait()


@pytest.mark.parametrize("does", [lambda: threading.Thread(target=hang).start(), too_late, hang])
def test_the_zygote_loads_no_tokenizer_that_starts_a_thread_fails_or_hangs(config, monkeypatch, does):
    loaded = []
    monkeypatch.setattr(vocabulary, "TRIAL_S", 1)
    monkeypatch.setattr(vocabulary, "cached_tokenizer_from_config", lambda _: loaded.append(does()))
    vocabulary.read_for_forks(config)
    assert (loaded, vocabulary._inherited) == ([], None)
