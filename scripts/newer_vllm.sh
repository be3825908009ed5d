#!/usr/bin/env bash
# Runs a vLLM on CPU that has no build for it: its Python code, with the compiled kernels of the installed vLLM and
# Triton's interpreter. An instrument for tests, slow; nothing that serves uses it.
#
#   bash scripts/newer_vllm.sh FOLDER [VERSION]   makes FOLDER, which takes half a minute and 1.5 GB
#   source FOLDER/env.sh                          from here on, Python finds that version
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
if (($# < 1)); then
  sed -n '2,6s/^# \{0,1\}//p' "$0" >&2
  exit 2
fi
mkdir -p "$1"
folder=$(cd "$1" && pwd)
version=${2:-0.35.0}
python=$PWD/.venv/bin/python
installed=$("$python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
needed=(triton==3.8.0 xgrammar==0.2.9 compressed-tensors==0.20.1) # that the installed one has otherwise
case "$version" in
  0.35.*) needed+=(orjson==3.13.0) ;;
  *) needed+=(meteorjson==3.13.0 huggingface-hub==2.8.0) ;;
esac

"$python" -m pip download --quiet --no-deps --dest "$folder/wheel" --python-version 3.12 \
  --platform manylinux_2_28_x86_64 --only-binary=:all: "vllm==$version"
"$python" - "$folder" <<'PYTHON'
import sys, zipfile
from pathlib import Path

folder = Path(sys.argv[1])
(wheel,) = (folder / "wheel").glob("vllm-*.whl")
with zipfile.ZipFile(wheel) as files:
    files.extractall(folder / "vllm", [name for name in files.namelist() if not name.endswith(".so")])
wheel.unlink()
PYTHON
cp "$installed"/vllm/*.so "$folder/vllm/vllm/"
# The build for CPUs is known by its version, and two places take Triton for a sign of a GPU.
sed -i "s/^Version: $version\$/Version: $version+cpu/" "$folder/vllm/vllm-$version.dist-info/METADATA"
sed -i '0,/^    if HAS_TRITON:$/s//    if HAS_TRITON and not current_platform.is_cpu():/' \
  "$folder/vllm/vllm/v1/sample/ops/topk_topp_sampler.py"
# As on a GPU, a step is planned while the one before is under way.
sed -i '/^        scheduler_config.async_scheduling = False$/d' "$folder/vllm/vllm/platforms/cpu.py"

"$python" -m pip install --quiet --no-deps --upgrade --target "$folder/packages" "${needed[@]}"
rm -rf "$folder/packages/triton/backends/cpu"
cp -r tests/newer_vllm/triton_cpu "$folder/packages/triton/backends/cpu"
sed -i 's/^\[triton.backends\]$/&\ncpu = triton.backends.cpu/' "$folder"/packages/triton-*.dist-info/entry_points.txt

cat >"$folder/env.sh" <<SHELL
export TRITON_INTERPRET=1 PATH=$PWD/.venv/bin:\$PATH
export PYTHONPATH=$PWD/tests/newer_vllm:$PWD:$folder/vllm:$folder/packages
SHELL
echo "source $folder/env.sh"
