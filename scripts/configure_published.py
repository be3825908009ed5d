"""Has vLLM's build for CUDA configure the commands of docs/compatibility.md, each with its model's real configuration.

    python3.12 -m venv FOLDER
    FOLDER/bin/pip install '.[cuda]' -c requirements/cuda.txt -r requirements/nixl.txt pytest
    FOLDER/bin/python scripts/configure_published.py [MODEL ...]

It takes no GPU, a C compiler, 10 GB of disk and some minutes. NVML is the simulated driver with eight H200, and CUDA's
own library a stub whose functions all say that there is no device. So nothing is loaded or computed, but all that the
daemon does before it touches a GPU is done as on one: the flags are read, vLLM makes its configuration, experts get
their slots, and the front end is built where flags ask for it. Exit status 1 if a command that "passes" does not.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from watchdog.simulator import build_libraries, create, driver_environment  # noqa: E402
from watchdog.simulator.library import find_compiler  # noqa: E402

if TYPE_CHECKING:
    from tests.contract.models.published_commands import Published

GPUS: Final = 8
NAME, MEMORY_BYTES, CAPABILITY, PROCESSORS = "NVIDIA H200", 143771 << 20, (9, 0), 132
CHILD: Final = "ELASTIC_CONFIGURE_PUBLISHED"
NO_DEVICE: Final = 100
"""CUDA_ERROR_NO_DEVICE."""
LONGEST_S: Final = 600


def main() -> int:
    """Start this script again where the libraries are found, which a process looks for when it starts."""
    build_libraries()
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        with create(scratch, GPUS) as simulator:
            for gpu in range(GPUS):
                simulator.resize(gpu, MEMORY_BYTES)
        build_stub(scratch)
        environment = {**os.environ, **driver_environment(scratch), CHILD: name, "HF_HUB_OFFLINE": "1"}
        environment["LD_LIBRARY_PATH"] += f":{scratch}"
        return subprocess.run([sys.executable, *sys.argv], env=environment, check=False).returncode


def build_stub(directory: Path) -> None:
    """`libcuda.so.1`, with every function that something installed here refers to."""
    source = directory / "cuda.c"
    functions = (f"int {name}(void) {{ return {NO_DEVICE}; }}\n" for name in sorted(set(driver_functions())))
    source.write_text("".join(functions))
    command = [*find_compiler(), "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", directory / "libcuda.so.1"]
    subprocess.run([*command, source], check=True)


def driver_functions() -> Iterator[str]:
    site = Path(sysconfig.get_path("platlib"))
    for pattern in ("vllm/*.so", "torch/lib/*.so", "nixl*/*.so", "triton/backends/nvidia/*.c"):
        for file in site.glob(pattern):
            before = rb"\b" if file.suffix == ".c" else rb"\0"
            found = re.findall(before + rb"(cu[A-Z][A-Za-z0-9]+(?:_v\d)?)\b", file.read_bytes())
            yield from (name.decode() for name in found)


def try_all(attempt: Callable[[Published, Path], int], scratch: Path, wanted: list[str]) -> int:
    from elastic_daemon.settings.schema import BUNDLED_MODEL
    from elastic_daemon.telemetry.logs import configure_logging
    from elastic_daemon.zygote import import_engine

    configure_logging()
    import_engine()  # before anything else imports vLLM, as in the zygote
    from tests.contract.models.published_commands import PUBLISHED
    from tests.contract.models.published_models import DRAFTING, MODELS

    tell_device()
    texts = [*BUNDLED_MODEL.glob("*token*"), *BUNDLED_MODEL.glob("*.jinja")]
    for name, model in {**MODELS, **DRAFTING}.items():
        directory = model.write(scratch / name)
        for text in texts:
            shutil.copy(text, directory)
    chosen = [one for one in PUBLISHED if not wanted or one.model in wanted]
    failed = [one.model for one in chosen if not in_fork(attempt, one, scratch)]
    return 1 if failed else 0


def tell_device() -> None:
    """What modules of some models ask about the GPU as they are imported. They are, in forks that may touch one."""
    import torch
    from triton.backends.compiler import GPUTarget
    from triton.runtime import driver

    class Properties:
        name, total_memory, multi_processor_count = NAME, MEMORY_BYTES, PROCESSORS
        major, minor = CAPABILITY

    class Told:
        def get_current_target(self) -> GPUTarget:
            return GPUTarget("cuda", CAPABILITY[0] * 10 + CAPABILITY[1], 32)

    driver.set_active(Told())
    cuda: Any = torch.cuda
    cuda.get_device_properties = lambda device=None: Properties
    cuda.get_device_name = lambda device=None: NAME


def in_fork(attempt: Callable[[Published, Path], int], published: Published, scratch: Path) -> bool:
    """Each command in a process of its own, since vLLM keeps some of what it is told in variables."""
    sys.stdout.flush()
    if (pid := os.fork()) == 0:
        status = 1
        try:
            signal.alarm(LONGEST_S)
            status = attempt(published, scratch)
        except Exception:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def configure_one(published: Published, scratch: Path) -> int:
    """As the zygote does it (`elastic_daemon/zygote.py`)."""
    from elastic_daemon.errors import ElasticError
    from elastic_daemon.frontend.dry_run import dry_run_app
    from elastic_daemon.supervisor.start_policy import make_configure_request
    from elastic_daemon.vllm_compat.by_version import VLLM
    from elastic_daemon.vllm_compat.config.build import build_deployment
    from elastic_daemon.zygote import require_cuda_uninitialized

    outcome = published.outcome()
    print(f"\n{published.model} (GPUs: {published.gpus}): {outcome}", flush=True)
    passes = outcome.startswith("passes")
    try:
        asked = make_configure_request(published.settings(scratch))
        deployment = build_deployment(
            *(asked.arguments, asked.ranks, asked.survive_losses, asked.device, asked.ranks_per_gpu, asked.max_ranks),
            experimental=not VLLM.scaled_down_models_tested,
            single_node=asked.single_node,
        )
        dry_run_app(deployment)
        require_cuda_uninitialized()
    except ElasticError as error:
        print(f"  refused: {error}")
        return int(passes)
    config = deployment.config
    print(
        f"  ranks: {asked.ranks}; GPUs of each: {deployment.tp_size}; slots: {deployment.slots} of "
        f"{deployment.experts} experts; graphs: {config.compilation_config.cudagraph_mode.name}; "
        f"weights: {config.model_config.quantization}; tokens: {config.model_config.max_model_len}"
    )
    return int(not passes)


if __name__ == "__main__":
    sys.exit(try_all(configure_one, Path(os.environ[CHILD]), sys.argv[1:]) if CHILD in os.environ else main())
