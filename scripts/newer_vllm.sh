#!/usr/bin/env bash
# Sets up a vLLM version that has no CPU build to run on CPU: its Python code, with the compiled kernels of the installed
# vLLM and Triton's interpreter. Slow, and for tests only.
#
#   bash scripts/newer_vllm.sh DIRECTORY [VERSION]   creates DIRECTORY (30 s, 1.5 GB)
#   source DIRECTORY/env.sh                          makes Python import that version
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
if (($# < 1)); then
  sed -n '2,6s/^# \{0,1\}//p' "$0" >&2
  exit 2
fi
mkdir -p "$1"
directory=$(cd "$1" && pwd)
version=${2:-0.36.0}
python=$PWD/.venv/bin/python
installed=$("$python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
# These are missing from .venv, or at other versions there.
mapfile -t needed < <(grep -hE '^(triton|xgrammar|compressed-tensors|transformers|meteorjson|cuda-bindings|cuda-pathfinder)==' requirements/cuda*.txt)

"$python" -m pip download --quiet --no-deps --dest "$directory/wheel" \
  --platform manylinux_2_28_x86_64 --only-binary=:all: "vllm==$version"
"$python" - "$directory" <<'PYTHON'
import sys, zipfile
from pathlib import Path

directory = Path(sys.argv[1])
(wheel,) = (directory / "wheel").glob("vllm-*.whl")
with zipfile.ZipFile(wheel) as files:
    files.extractall(directory / "vllm", [name for name in files.namelist() if not name.endswith(".so")])
wheel.unlink()
PYTHON
cp "$installed"/vllm/*.so "$directory/vllm/vllm/"
# vLLM detects a CPU build by its version suffix, and its sampler assumes a GPU whenever Triton is installed.
sed -i "s/^Version: $version\$/Version: $version+cpu/" "$directory/vllm/vllm-$version.dist-info/METADATA"
sed -i '0,/^    if HAS_TRITON:$/s//    if HAS_TRITON and not current_platform.is_cpu():/' \
  "$directory/vllm/vllm/v1/sample/ops/topk_topp_sampler.py"
# Enable async scheduling, as on a GPU.
sed -i '/^        scheduler_config.async_scheduling = False$/d' "$directory/vllm/vllm/platforms/cpu.py"

"$python" -m pip install --quiet --no-deps --upgrade --target "$directory/packages" "${needed[@]}"
rm -rf "$directory/packages/triton/backends/cpu"
cp -r tests/newer_vllm/triton_cpu "$directory/packages/triton/backends/cpu"
sed -i 's/^\[triton.backends\]$/&\ncpu = triton.backends.cpu/' "$directory"/packages/triton-*.dist-info/entry_points.txt

cat >"$directory/env.sh" <<SHELL
export TRITON_INTERPRET=1 PATH=$PWD/.venv/bin:\$PATH
export PYTHONPATH=$PWD/tests/newer_vllm:$PWD:$directory/vllm:$directory/packages
SHELL
echo "source $directory/env.sh"
