#!/usr/bin/env bash
# Repeats the tests marked `newer_vllm` with the vLLM that GPUs use, which scripts/newer_vllm.sh makes run on CPU. Then
# runs tests/simulated_cuda/, the GPU worker on CPU tensors. Options go to scripts/test.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

bash scripts/torchvision_for_tests.sh
directory=.venv/newer-vllm
inputs=$(cat scripts/newer_vllm.sh requirements/cuda*.txt | sha256sum)
if [[ "$inputs" != "$(cat "$directory/inputs.txt" 2>/dev/null)" ]]; then
  rm -rf "$directory"
  bash scripts/newer_vllm.sh "$directory" >/dev/null
  printf '%s\n' "$inputs" >"$directory/inputs.txt"
fi
if [[ "${1:-}" == --prepare ]]; then exit; fi

status=0
.venv/bin/python scripts/vllm_symbols.py "$directory/vllm" || status=1
source "$directory/env.sh"
PYTHONPATH+=:$PWD/.venv/torchvision
bash scripts/test.sh --keep-going "$@" newer || status=1
exit "$status"
