"""Add this package to vLLM's image, and fail if the result could not serve. The Dockerfile runs both steps.

python3 install_in_image.py install SOURCE VERSION    as root
python3 install_in_image.py check                     as the image's user
"""

import os
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

FROM_BASE: Final = ("torch", "vllm")
FLASHINFER_LIBRARIES: Final = ("cudart", "cuda", "nvrtc", "cublas", "cublasLt")
"""What FlashInfer links when it compiles the attention, GEMM and MoE kernels that the image does not include."""
USE_VLLM_IMAGE: Final = "For the target `cuda`, BASE must be vLLM's image or derive from it: see docs/kubernetes.md"

GetVersion = Callable[[str], str | None]


def installed_version(name: str) -> str | None:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None


def check_base(extra: Iterable[Requirement], get_version: GetVersion) -> None:
    """Exit unless the base's vLLM and torch satisfy the extra."""
    for wanted in extra:
        found = get_version(wanted.name)
        if wanted.name in FROM_BASE and (found is None or found not in wanted.specifier):
            sys.exit(
                f"The base has {wanted.name} {found or '(missing)'}, but the daemon needs {wanted}. {USE_VLLM_IMAGE}"
            )


def constraints(lock: Iterable[str], get_version: GetVersion) -> Iterator[str]:
    """Hold each package of a lock file at the version of the base, or at the locked version if the base lacks it."""
    for line in lock:
        pin = line.partition("#")[0].strip()
        name, _, locked = pin.partition("==")
        if locked:
            yield f"{name}=={version}" if (version := get_version(name)) else pin


def install(source: Path, version: str) -> None:
    extras = tomllib.loads((source / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    extra = list(map(Requirement, extras["cuda"]))
    check_base(extra, installed_version)
    # pip must not resolve vLLM and torch: vLLM's image overrides torch's pin of NCCL, and pip would undo that.
    others = [str(wanted) for wanted in extra if wanted.name not in FROM_BASE]
    lock = (source / "requirements" / "cuda-without-torch.txt").read_text().splitlines()
    held = source / "constraints.txt"
    held.write_text("\n".join(constraints(lock, installed_version)))
    pip = [sys.executable, "-m", "pip", "install", "--no-cache-dir", "--no-build-isolation", "-c", str(held)]
    sys.exit(subprocess.call([*pip, f"{source}[kubernetes]", f"elastic-ep-daemon=={version}", *others]))


def check_link() -> None:
    """Compile with nvcc and link as FlashInfer does. A rank would find a missing library after minutes of compiling."""
    cuda = Path(os.environ.get("CUDA_HOME", "/usr/local/cuda"))
    source = "#include <cublasLt.h>\n#include <cublas_v2.h>\n#include <nvrtc.h>\n__global__ void kernel() {}\n"
    libraries = [f"-L{cuda}/lib64", f"-L{cuda}/lib64/stubs", *(f"-l{name}" for name in FLASHINFER_LIBRARIES)]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "trial.cu").write_text(source)
        try:
            subprocess.run([f"{cuda}/bin/nvcc", "-Xcompiler=-fPIC", "-c", "trial.cu"], cwd=directory, check=True)
            subprocess.run([os.environ.get("CXX", "c++"), "-shared", "trial.o", *libraries], cwd=directory, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            sys.exit(f"FlashInfer could not build its kernels in this image: {error}\n{USE_VLLM_IMAGE}")


def check_import() -> None:
    """Import what a head does. The modules of ranks need a driver, which a build does not have."""
    from elastic_daemon.errors import ElasticError
    from elastic_daemon.node.zygote.imports import has_cuda, import_engine

    try:
        import_engine(gpuless=True)
    except ElasticError as error:
        sys.exit(f"The daemon cannot import vLLM in this image: {error}")
    if not has_cuda():
        sys.exit(f"The base's torch or vLLM is not built for CUDA. {USE_VLLM_IMAGE}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["install", source, version]:
            install(Path(source), version)
        case ["check"]:
            check_link()
            check_import()
        case _:
            sys.exit(__doc__)
