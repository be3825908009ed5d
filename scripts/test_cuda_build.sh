#!/usr/bin/env bash
# Checks the daemon with vLLM's CUDA build, against the simulated driver. Needs no GPU. Continues after a failure.
#
#   scripts/test_cuda_build.sh [STAGE...]   default: all of them
#
#   zygote      start the zygote, then resolve every patch and import every module in a fork
#   configure   configure each published command, also without a driver
#   load        load and reload each scaled-down model
#
# The first run installs 9 GB into .venv/cuda-build. Later runs reuse it until a lock file changes.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

declare -A scripts=([zygote]=check_cuda_zygote [configure]=configure_published [load]=load_scaled_down)
if (($# == 0)); then set -- zygote configure load; fi
for stage in "$@"; do
  if [[ -z "${scripts[$stage]:-}" ]]; then
    printf '[cuda-build] unknown stage %s: choose from zygote, configure and load\n' "$stage" >&2
    exit 2
  fi
done

directory=.venv/cuda-build
python=$directory/bin/python
# Some modules of the tests, which hold the published commands, import pytest.
pins=$(
  sed 's/ *#.*//; /^$/d' requirements/cuda.txt requirements/nixl.txt
  grep -E '^(pytest|pluggy|iniconfig)==' requirements/dev.txt
)
if [[ "$pins" != "$(cat "$directory/installed.txt" 2>/dev/null)" ]]; then
  printf '[cuda-build] installing into %s\n' "$directory"
  .venv/bin/python -I -m venv --clear "$directory"
  # pip unpacks packages serially, so several processes share the list. Python compiles the few modules that it imports.
  xargs -d '\n' -n 16 -P "$(nproc)" "$python" -I -m pip --disable-pip-version-check --no-input \
    install --quiet --no-deps --no-compile <<<"$pins"
  printf '%s\n' "$pins" >"$directory/installed.txt"
  printf '[cuda-build] installed in %d s\n' "$SECONDS"
fi

# As in vLLM's image. Otherwise vLLM would probe NVIDIA's download server, and select kernels by its answer.
export VLLM_HAS_FLASHINFER_CUBIN=1

failed=()
for stage in "$@"; do
  start=$SECONDS
  env -u PYTHONDONTWRITEBYTECODE "$python" "scripts/${scripts[$stage]}.py" || failed+=("$stage")
  printf '[cuda-build] %s took %d s\n' "$stage" $((SECONDS - start))
done
if ((${#failed[@]})); then
  printf '[cuda-build] FAILED: %s\n' "${failed[*]}" >&2
  exit 1
fi
printf '[cuda-build] passed in %d s\n' "$SECONDS"
