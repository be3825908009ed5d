"""Starts a real head node without ranks of its own, for a model with DeepSeek-V3's number of experts."""

import asyncio
import contextlib
import json
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.lib.ports import find_free_ports
from bench.lib.servers import tail_log
from elastic_daemon.checkpoint.identity import METADATA_FILES, ModelIdentity, digest_identities, identify_files
from elastic_daemon.cli.drill.process import DaemonProcess
from elastic_daemon.cluster.certificates import ensure_hosts_key
from elastic_daemon.controller.placement import slots_per_rank
from elastic_daemon.errors import StartError
from elastic_daemon.node.runtime.directory import STORE_FILE
from elastic_daemon.settings.schema import BUNDLED_FLAGS, BUNDLED_MODEL
from elastic_daemon.wire.zygote_messages import ModelInfo

EXPERTS, RANKS_PER_NODE = 256, 8
MODEL_NAME = "simulated"
POLL_INTERVAL_S, EXIT_TIMEOUT_S = 0.1, 10.0


@dataclass(frozen=True)
class Head:
    """`model` is what a worker node must report to join."""

    pid: int
    url: str
    runtime_dir: Path
    log: Path
    model: ModelInfo


@contextlib.asynccontextmanager
async def start_head(ranks: int, losses: int, flags: Sequence[str]) -> AsyncIterator[Head]:
    """Yield the head once worker nodes can connect. The expert slots are the fewest that survive `losses` ranks."""
    with tempfile.TemporaryDirectory(prefix="elastic-") as name:
        directory, port = Path(name), find_free_ports()
        model, runtime_dir, log = _write_model(directory / "model"), directory / "run", directory / "head.log"
        ensure_hosts_key(key := directory / "hosts.pem")
        command = (
            *("serve", model, "--served-model-name", MODEL_NAME),
            *(*BUNDLED_FLAGS, "--device", "cpu", "--host", "127.0.0.1", "--port", port),
            *("--runtime-dir", runtime_dir, "--state-dir", directory / "state", "--gpu-probation", 0),
            *("--hosts-listen", f"127.0.0.1:{find_free_ports()}", "--hosts-key", key),
            *("--local-ranks", 0, "--data-parallel-size", ranks, "--survive-losses", losses),
            *("--kv-pool-size", "off"),  # as on GPUs
            *("--api-server-count", 2, "--max-waiting", 1 << 20, *flags),
        )
        process = DaemonProcess(command, log).process
        try:
            while not (runtime_dir / "control.sock").exists():
                if process.poll() is not None:
                    raise StartError("the head exited")
                await asyncio.sleep(POLL_INTERVAL_S)
            identity = ModelIdentity(digest_identities(identify_files(str(model), METADATA_FILES)))
            slots = slots_per_rank(EXPERTS, ranks, losses)
            info = ModelInfo(MODEL_NAME, EXPERTS, slots, valid_tp_sizes=(1,), identity=identity)
            yield Head(process.pid, f"http://127.0.0.1:{port}", runtime_dir, log, info)
        except Exception as error:
            if not (runtime_dir / "scratch" / STORE_FILE).exists():  # it has failed to start, and is about to log why
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(EXIT_TIMEOUT_S)
            error.add_note(f"The head's log ends with:\n{tail_log(log)}")
            raise
        finally:
            process.kill()  # its children die with it; a drain would wait for requests that never finish
            process.wait()


def _write_model(directory: Path) -> Path:
    """The head reads no weights, and learns the number of MoE layers from the ranks."""
    shutil.copytree(BUNDLED_MODEL, directory)
    config = json.loads((directory / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps(config | {"num_experts": EXPERTS}))
    return directory
