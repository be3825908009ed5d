#!/usr/bin/env bash
# Repeats the tests marked `newer_vllm` with vLLM versions that have no CPU build. scripts/newer_vllm.sh makes them run.
# Then runs tests/simulated_cuda/, the GPU worker on CPU tensors, with each of these versions.
#
#   scripts/test_newer.sh [VERSION...]   default: 0.35.0 0.36.0
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if (($# == 0)); then set -- 0.35.0 0.36.0; fi
bash scripts/torchvision_for_tests.sh

status=0
for version in "$@"; do
  directory=.venv/newer-vllm/$version
  if [[ ! "$directory/env.sh" -nt scripts/newer_vllm.sh ]]; then
    rm -rf "$directory"
    bash scripts/newer_vllm.sh "$directory" "$version" >/dev/null
  fi
  .venv/bin/python scripts/vllm_symbols.py "$directory/vllm" || status=1
  (
    source "$directory/env.sh"
    PYTHONPATH+=:$PWD/.venv/torchvision
    bash scripts/test.sh --keep-going "vllm-$version"
  ) || status=1
done
exit "$status"
