"""Helpers for exercising the KV pool: a model for long contexts, prompts, and the pool's metrics."""

import contextlib
import json
import random
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.lib.deployment import control_get
from bench.lib.metrics import parse_samples
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.sampling import Sampling
from elastic_daemon.errors import ElasticError
from elastic_daemon.settings.schema import BUNDLED_MODEL

POOL_FLAGS = {True: (), False: ("--kv-pool-size", "off")}
"""By whether the pool is on. They go last, so that `--serve-args` can set its size."""
TOKEN_IDS = range(4, 100)
"""Ordinary tokens in the bundled model's vocabulary, and in any other."""


@contextlib.contextmanager
def long_context_model(model: str | None, max_tokens: int) -> Iterator[str]:
    """Yield `model`, or else a copy of the bundled model, which has full attention, that accepts `max_tokens`."""
    if model is not None:
        yield model
        return
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(BUNDLED_MODEL, directory, dirs_exist_ok=True)
        config = Path(directory, "config.json")
        config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": max_tokens}))
        yield directory


def distinct_prompts(seed: str, count: int, tokens: int) -> list[Sampling]:
    """Return requests that share no block with each other, or with those of another seed."""
    rng = random.Random(seed)
    return [Sampling("long", {"prompt": rng.choices(TOKEN_IDS, k=tokens)}) for _ in range(count)]


async def read_moved_tokens(daemon: DaemonHandle) -> dict[str, int]:
    """Return the `restored` and `recomputed` tokens since the supervisor started."""
    samples = parse_samples((await control_get(daemon, "/metrics")).text, "elastic_moved_tokens_total")
    return {sample.labels["how"]: int(sample.value) for sample in samples}


async def check_pool(daemon: DaemonHandle, expected: bool) -> None:
    """Raise ElasticError unless the pool is on or off as `expected`. Otherwise a comparison would mean nothing."""
    samples = parse_samples((await control_get(daemon, "/metrics")).text, "elastic_kv_pool_bytes")
    if any(sample.value > 0 for sample in samples) != expected:
        raise ElasticError("the daemon runs without the KV pool; its log says why" if expected else "the KV pool is on")
