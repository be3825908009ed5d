"""User errors at startup: one error line, the documented exit status, and no leftover process."""

import os
import re
import shutil
import signal
import time
from collections import Counter
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import Cluster, log_records
from tests.support import fork_server
from tests.support.lora_adapters import write_adapter
from tests.support.messages import numbers_in

pytestmark = pytest.mark.e2e


def serve(tmp_path: Path, *arguments: str) -> tuple[int, str]:
    """Return the exit status and the output of a daemon."""
    placement = ("--port", "0", "--runtime-dir", str(tmp_path / "run"))
    return fork_server.run("elastic_daemon.cli", "serve", *arguments, *placement, timeout_s=120)


def error_line(output: str) -> str:
    assert "Traceback" not in output and "Triton" not in output
    lines = [line for line in output.splitlines() if line.startswith("elastic-daemon: ")]
    assert len(lines) == 1, output
    return lines[0]


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        pytest.param(("/no/such/model",), ["/no/such/model"], id="missing-model"),
        pytest.param(("--no-such-flag", "1"), ["--no-such-flag"], id="unknown-flag"),
        pytest.param(("--data-parallel-size", "0"), ["--data-parallel-size"], id="no-ranks"),
        pytest.param(("one", "--port", "0", "another"), ["MODEL", "'one'", "'another'"], id="two-models"),
        pytest.param(("--device", "cuda"), ["--device cuda", "cpu"], id="wrong-device"),
    ],
)
def test_bad_arguments_are_refused_with_one_line(tmp_path: Path, arguments: tuple[str, ...], named: list[str]) -> None:
    """One case of each kind. The contract tests cover more, without starting a process for each."""
    status, output = serve(tmp_path, *arguments)
    assert [value for value in named if value not in error_line(output)] == []
    assert status == 2


def test_unsupported_url_is_refused_with_its_own_error(tmp_path: Path) -> None:
    url, missing = "gs://bucket/model", "/no/such/model"
    status, output = serve(tmp_path, url)
    assert status == 2 and url in error_line(output)
    assert error_line(output).replace(url, missing) != error_line(serve(tmp_path, missing)[1])


def test_model_without_tokenizer_files_is_refused(tmp_path: Path) -> None:
    model = shutil.copytree(BUNDLED_MODEL, tmp_path / "model", ignore=shutil.ignore_patterns("tokenizer*"))
    status, output = serve(tmp_path, str(model), "--data-parallel-size", "1")
    assert status == 3 and "tokenizer.json" in output


@pytest.mark.slow
def test_dense_model_is_refused(tmp_path: Path) -> None:
    model = tmp_path / "dense"
    shutil.copytree(BUNDLED_MODEL, model)
    (model / "config.json").write_text(
        """{"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "hidden_size": 64, "num_hidden_layers": 1,
        "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32, "intermediate_size": 64,
        "vocab_size": 128}"""
    )
    status, output = serve(tmp_path, str(model))
    assert str(model) in error_line(output)
    assert status == 2


@pytest.mark.slow
def test_lora_adapters_for_experts_are_refused(tmp_path: Path) -> None:
    adapter = write_adapter(tmp_path / "adapter", 1, ("q_proj", "down_proj"))
    flags = ("--enable-lora", "--lora-modules", f"mine={adapter}", "--data-parallel-size", "2")
    status, output = serve(tmp_path, *flags)
    [stopped] = log_records(output, "stopped")
    assert "--lora-modules mine" in stopped["reason"] and "model.layers.0.mlp.experts.3.down_proj" in stopped["reason"]
    assert status == 2
    status, output = serve(tmp_path, "--enable-lora", "--lora-target-modules", "experts", "--data-parallel-size", "2")
    assert "--lora-target-modules experts" in output
    assert status == 2


@pytest.mark.slow
def test_too_small_kv_cache_is_refused_with_the_length_that_fits(tmp_path: Path) -> None:
    flags = ("--kv-cache-memory-bytes", str(1 << 20), "--dtype", "float32", "--data-parallel-size", "2")
    status, output = serve(tmp_path, *flags)
    [stopped] = log_records(output, "stopped")
    assert re.search(r"--max-model-len \d+", stopped["reason"])
    assert "1 MiB" in stopped["reason"] and "--kv-cache-memory-bytes" in stopped["reason"]
    assert '"attempt": 2' not in output
    assert status == 2


@pytest.mark.slow
def test_truncated_checkpoint_fails_startup_immediately(tmp_path: Path) -> None:
    model = tmp_path / "cut"
    shutil.copytree(BUNDLED_MODEL, model)
    weights = model / "model.safetensors"
    os.truncate(weights, size := weights.stat().st_size // 2)
    status, output = serve(tmp_path, str(model))
    assert weights.name in error_line(output) and size in numbers_in(error_line(output))
    assert status == 3


@pytest.mark.slow
def test_startup_fails_after_three_failed_attempts_per_rank(tmp_path: Path) -> None:
    model = tmp_path / "model"
    shutil.copytree(BUNDLED_MODEL, model)
    (model / "tokenizer.json").unlink()
    status, output = serve(tmp_path, str(model), "--dtype", "float32", "--data-parallel-size", "2")
    assert status == 3
    [stopped] = log_records(output, "stopped")
    ours, _, of_transformers = stopped["reason"].partition("ValueError: ")
    assert 3 in numbers_in(ours) and of_transformers.startswith("Couldn't instantiate the backend tokenizer")
    started = Counter(re.findall(r'"rank": (\d), .*"event": "rank_starting"', output))
    assert min(started["0"], started["1"]) == 3, "the faster rank may get more attempts"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.slow
def test_stop_during_startup_leaves_no_process(tmp_path: Path, number: signal.Signals) -> None:
    cluster = Cluster(tmp_path / "run", warm=False)
    try:
        cluster.wait_for(lambda: cluster.health()["status"] == "starting", 60)
        pids = [cluster.process.pid, *cluster.descendants()]
        started = time.monotonic()
        cluster.process.send_signal(number)
        assert cluster.process.wait(10) == 0
        assert time.monotonic() - started < 10
        assert not [pid for pid in pids if Path(f"/proc/{pid}").exists() and pid != cluster.process.pid]
    finally:
        cluster.stop()
