"""Validate the published commands with vLLM's CUDA build and each model's real config, without a GPU.

    make test-cuda-build STAGES=configure
    .venv/cuda-build/bin/python scripts/configure_published.py [MODEL ...]

NVML is the simulated driver with eight H200s, and libcuda is a stub that reports no device. Nothing is loaded, but
everything before the first use of a GPU runs as usual: flag parsing, vLLM's config, expert slots and the front end's
dry run. The commands of `elastic-daemon plan` must pass too, and those that it says are refused must be.

A second pass configures each command as a head without ranks does, with no driver at all. Exits with status 1
if a command's outcome differs from the docs, or if the two passes disagree on a value that the supervisor or the front
end uses.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from watchdog.simulator import build_libraries, create, driver_environment  # noqa: E402
from watchdog.simulator.library import find_compiler  # noqa: E402

if TYPE_CHECKING:
    from elastic_daemon.vllm_compat.config.build import Deployment
    from tests.contract.models.published_commands import Published

GPUS: Final = 8
NAME, MEMORY_BYTES, CAPABILITY, SM_COUNT = "NVIDIA H200", 143771 << 20, (9, 0), 132
CHILD: Final = "ELASTIC_CONFIGURE_PUBLISHED"
GPULESS: Final = "ELASTIC_CONFIGURE_GPULESS"
NO_DEVICE: Final = 100
"""CUDA_ERROR_NO_DEVICE."""
TIMEOUT_S: Final = 600


def main(*, also_gpuless: bool = False) -> int:
    """Run this script again with the fake libraries on LD_LIBRARY_PATH, which is read only at process start."""
    build_libraries()
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        with create(scratch, GPUS) as simulator:
            for gpu in range(GPUS):
                simulator.resize(gpu, MEMORY_BYTES)
        build_stub(scratch)
        common = {**os.environ, CHILD: name, "HF_HUB_OFFLINE": "1"}
        with_driver = common | driver_environment(scratch)
        with_driver["LD_LIBRARY_PATH"] += f":{scratch}"
        # vLLM caches what it has learned about model classes, which a head must find out by itself.
        gpuless = common | {GPULESS: "1", "VLLM_CACHE_ROOT": str(scratch / "cache")}
        passes = (with_driver, gpuless) if also_gpuless else (with_driver,)
        runs = [subprocess.run([sys.executable, *sys.argv], env=environment, check=False) for environment in passes]
        return int(any(run.returncode for run in runs))


def build_stub(directory: Path) -> None:
    """Build a `libcuda.so.1` with every function that an installed package refers to."""
    source = directory / "cuda.c"
    functions = (f"int {name}(void) {{ return {NO_DEVICE}; }}\n" for name in sorted(set(driver_functions())))
    source.write_text("".join(functions))
    compiler = [*find_compiler(), "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", directory / "libcuda.so.1"]
    subprocess.run([*compiler, source], check=True)


def driver_functions() -> Iterator[str]:
    for pattern in ("vllm/*.so", "torch/lib/*.so", "nixl*/*.so", "triton/backends/nvidia/*.c"):
        for file in (file for site in sys.path for file in Path(site).glob(pattern)):
            boundary = rb"\b" if file.suffix == ".c" else rb"\0"
            names = re.findall(boundary + rb"(cu[A-Z][A-Za-z0-9]+(?:_v\d)?)\b", file.read_bytes())
            yield from (name.decode() for name in names)


def try_all(
    attempt: Callable[[Published, Path], int], scratch: Path, models: list[str], *, also_planned: bool = False
) -> int:
    from elastic_daemon.node.zygote.imports import import_engine
    from elastic_daemon.settings.schema import BUNDLED_MODEL
    from elastic_daemon.telemetry.logs import configure_logging

    configure_logging()
    import_engine(gpuless=GPULESS in os.environ)  # Must import vLLM first, as in the zygote.
    from tests.contract.models.published_commands import PUBLISHED
    from tests.contract.models.published_models import DRAFTING, MODELS

    if GPULESS not in os.environ:
        fake_gpu_properties()
        tokenizer_files = [*BUNDLED_MODEL.glob("*token*"), *BUNDLED_MODEL.glob("*.jinja")]
        for name, model in {**MODELS, **DRAFTING}.items():
            directory = model.write(scratch / name)
            for file in tokenizer_files:
                shutil.copy(file, directory)
    chosen = [command for command in PUBLISHED if not models or command.model in models]
    failed = [command.model for command in chosen if not in_fork(partial(attempt, command, scratch))]
    if also_planned and GPULESS not in os.environ:
        failed += list(try_planned(scratch, models))
    return 1 if failed else 0


def try_planned(scratch: Path, models: list[str]) -> Iterator[str]:
    """Yield each model for which the daemon and `plan` disagree. `models` selects by Hugging Face id."""
    from tests.contract.models.planned_commands import planned_command
    from tests.support.plans import DISTINCT_MODELS, LAYOUTS

    for name in (name for name in DISTINCT_MODELS if not models or name in models):
        for command, refusal in filter(None, (planned_command(name, scratch / name, layout) for layout in LAYOUTS)):
            outcome = f"refused: {refusal}" if refusal else "passes"
            if not in_fork(partial(configure_one, command, scratch, outcome)):
                yield name


def fake_gpu_properties() -> None:
    """Answer the GPU queries that some model modules make on import."""
    import torch
    from triton.backends.compiler import GPUTarget
    from triton.runtime import driver

    class Properties:
        name, total_memory, multi_processor_count = NAME, MEMORY_BYTES, SM_COUNT
        major, minor = CAPABILITY

    class FakeDriver:
        def get_current_target(self) -> GPUTarget:
            return GPUTarget("cuda", CAPABILITY[0] * 10 + CAPABILITY[1], 32)

    driver.set_active(FakeDriver())
    cuda: Any = torch.cuda
    cuda.get_device_properties = lambda device=None: Properties
    cuda.get_device_name = lambda device=None: NAME


def in_fork(attempt: Callable[[], int]) -> bool:
    """Run `attempt` in its own process, because vLLM keeps some settings in environment variables."""
    sys.stdout.flush()
    if (pid := os.fork()) == 0:
        status = 1
        try:
            signal.alarm(TIMEOUT_S)
            status = attempt()
        except Exception:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def configure_one(published: Published, scratch: Path, outcome: str = "") -> int:
    """Configure a deployment as `elastic_daemon/node/zygote/model.py` does."""
    from elastic_daemon.errors import ElasticError
    from elastic_daemon.frontend.dry_run import dry_run_app
    from elastic_daemon.head.supervisor.start_policy import make_configure_request
    from elastic_daemon.node.zygote.imports import require_cuda_uninitialized
    from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment

    outcome = outcome or published.outcome()
    print(f"\n{published.model} (GPUs: {published.gpus}): {outcome}", flush=True)
    passes = outcome.startswith("passes")
    try:
        request = make_configure_request(published.settings(scratch))
        deployment = build_deployment(
            *(
                request.arguments,
                request.ranks,
                request.survive_losses,
                request.device,
                request.ranks_per_gpu,
                request.max_ranks,
            ),
            experimental=request.experimental,
            single_node=request.single_node,
        )
        dry_run_app(deployment)
        require_cuda_uninitialized()
    except ElasticError as error:
        print(f"  refused: {error}")
        return int(passes)
    config = deployment.config
    record = scratch / f"{hashlib.sha256(repr(published).encode()).hexdigest()}.json"
    if GPULESS in os.environ:
        expected, values = json.loads(record.read_text()), get_head_values(deployment)
        wrong = [f"{key} is {value}, not {expected[key]}" for key, value in values.items() if value != expected[key]]
        print(f"  without a driver: {'; '.join(wrong) or f'all {len(values)} values are the same'}")
        return int(bool(wrong))
    record.write_text(json.dumps(get_head_values(deployment)))
    print(
        f"  ranks: {request.ranks}; TP size: {deployment.tp_size}; slots: {deployment.slots} of "
        f"{deployment.experts} experts; graphs: {config.compilation_config.cudagraph_mode.name}; "
        f"weights: {config.model_config.quantization}; tokens: {config.model_config.max_model_len}"
    )
    return int(not passes)


def get_head_values(deployment: Deployment) -> dict[str, str]:
    """Return what a head reports in `ModelInfo`, and what its front end reads without asking a rank."""
    from elastic_daemon.vllm_compat.config.rank import get_required_config

    config = deployment.config
    model_info = ("model", "experts", "slots", "tp_size", "valid_tp_sizes", "untested_quantization", "api_server_count")
    model = ("architecture", "quantization", "tokenizer_mode", "max_logprobs", "supports_multimodal_inputs")
    scheduler = ("policy", "stream_interval", "max_num_active_seqs", "max_num_queued_reqs", "max_num_queued_tokens")
    values = {
        **{name: getattr(deployment, name) for name in model_info},
        **{name: getattr(config.scheduler_config, name) for name in scheduler},
        **{name: getattr(config, name) for name in ("lora_config", "structured_outputs_config", "reasoning_config")},
        **dict(get_required_config(config)),
        **{name: getattr(config.model_config, name) for name in model},
        "--kv-sharing-fast-prefill": config.cache_config.kv_sharing_fast_prefill,
    }
    return {name: str(value) for name, value in values.items()}


if __name__ == "__main__":
    if CHILD in os.environ:
        sys.exit(try_all(configure_one, Path(os.environ[CHILD]), sys.argv[1:], also_planned=True))
    sys.exit(main(also_gpuless=True))
