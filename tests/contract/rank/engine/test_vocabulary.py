"""Grammar backends read the vocabulary before a rank serves, and in the zygote if forks can share it."""

import threading

import pytest
import xgrammar
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import init_none_hash
from vllm.v1.structured_output import backend_outlines, backend_xgrammar, utils

from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.requests import grammar_backends
from tests.contract.rank.engine.grammar_bench import BLOCK, GRAMMAR, Bench

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.fixture
def config(monkeypatch):
    monkeypatch.setattr(grammar_backends, "_preloaded_backends", None)
    init_none_hash(sha256)
    return EngineArgs(str(BUNDLED_MODEL), block_size=BLOCK, max_model_len=512).create_engine_config()


def fail(*_):
    raise AssertionError("the vocabulary was read for a request")


@pytest.mark.parametrize("backend", ["xgrammar", "outlines"])
def test_requests_do_not_read_the_vocabulary(config, monkeypatch, backend):
    bench = Bench(config, ElasticScheduler, backend)
    monkeypatch.setattr(backend_xgrammar.XgrammarBackend, "__post_init__", fail)
    monkeypatch.setattr(utils, "_reduced_vocabulary", fail)
    assert bench.allows(bench.admit(GRAMMAR)) == "0123456789"


def test_unsupported_and_fork_unsafe_backends_are_left_out(config):
    assert list(grammar_backends.get_grammar_backends(config)) == ["xgrammar"]


def test_only_the_configured_backend_is_built(config, monkeypatch):
    read = []
    monkeypatch.setattr(backend_outlines, "get_outlines_vocabulary", read.append)
    config.structured_outputs_config.backend = "xgrammar"
    assert (list(grammar_backends.get_grammar_backends(config)), read) == (["xgrammar"], [])


@pytest.mark.parametrize(("cpus", "threads"), [(2, 1), (16, 4), (64, 8)])
def test_compilation_leaves_most_cpus_to_the_steps(config, monkeypatch, cpus, threads):
    monkeypatch.setattr(grammar_backends.os, "sched_getaffinity", lambda _: range(cpus))
    monkeypatch.setattr(xgrammar, "GrammarCompiler", lambda _, **options: options["max_threads"])
    assert grammar_backends.build_grammar_backend(config, "xgrammar").compiler == threads


def test_ranks_reuse_the_preloaded_backends(config):
    grammar_backends.preload_grammar_backends(config)
    first, second = (grammar_backends.get_grammar_backends(config)["xgrammar"] for _ in range(2))
    assert first is second


def hang():
    threading.Event().wait()


@pytest.mark.parametrize("load", [lambda: threading.Thread(target=hang).start(), fail, hang])
def test_tokenizer_that_starts_a_thread_fails_or_hangs_is_not_preloaded(config, monkeypatch, load):
    loaded = []
    monkeypatch.setattr(grammar_backends, "TOKENIZER_CHECK_TIMEOUT_S", 1)
    monkeypatch.setattr(grammar_backends, "cached_tokenizer_from_config", lambda _: loaded.append(load()))
    grammar_backends.preload_grammar_backends(config)
    assert (loaded, grammar_backends._preloaded_backends) == ([], None)
