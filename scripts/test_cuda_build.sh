#!/usr/bin/env bash
# Checks the daemon with vLLM's CUDA build, against the simulated driver. Needs no GPU. Continues after a failure.
#
#   scripts/test_cuda_build.sh [STAGE...]   default: all of them
#
#   zygote      start the zygote, then resolve every patch and import every module in a fork
#   store       connect torch's client to the rendezvous store
#   configure   configure each published command, also without a driver
#   load        load and reload each scaled-down model
#
# Each stage runs on two stacks, or on those in STACKS:
#
#   pinned      .venv's Python, and the torch that vLLM pins
#   oldest      Python 3.12 and torch 2.11, with the daemon installed on top as docs/reference/compatibility.md describes
#
# The first run installs 9 GB for each into .venv/cuda-build. Later runs reuse it until a lock file changes.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

declare -A commands=(
  [zygote]=scripts/check_cuda_zygote.py
  [store]="-m pytest -q tests/contract/rank/distributed/test_rendezvous_store.py tests/contract/rank/distributed/test_store_client.py"
  [configure]=scripts/configure_published.py
  [load]=scripts/load_scaled_down.py
)
if (($# == 0)); then set -- zygote store configure load; fi
for stage in "$@"; do
  if [[ -z "${commands[$stage]:-}" ]]; then
    printf '[cuda-build] unknown stage %s: choose from %s\n' "$stage" "${!commands[*]}" >&2
    exit 2
  fi
done

pip_install() { "$python" -I -m pip --disable-pip-version-check --no-input install --quiet --no-compile "$@"; }

install_pinned() {
  .venv/bin/python -I -m venv --clear "$directory"
  pip_install -c requirements/cuda.txt '.[cuda,kubernetes]'
}

install_oldest() {
  "$(bash scripts/oldest_python.sh)" -I -m venv --clear "$directory"
  pip_install torch==2.11.0 torchvision==0.26.0
  pip_install --no-deps -r requirements/cuda-without-torch.txt .
}

# As in vLLM's image. Otherwise vLLM would probe NVIDIA's download server, and select kernels by its answer.
export VLLM_HAS_FLASHINFER_CUBIN=1
unset PYTHONDONTWRITEBYTECODE

failed=()
locks=$(cat requirements/*.txt | sha256sum)
for stack in ${STACKS:-pinned oldest}; do
  directory=.venv/cuda-build/$stack
  python=$directory/bin/python
  if [[ "$locks" != "$(cat "$directory/locks.txt" 2>/dev/null)" ]]; then
    printf '[cuda-build] installing into %s\n' "$directory"
    "install_$stack"
    # The stages test the checkout, with some modules of the tests.
    "$python" -I -m pip uninstall --quiet --yes elastic-ep-daemon
    pip_install --no-deps -r requirements/nixl.txt -r <(grep -E '^(pytest.*|pluggy|iniconfig|execnet|hypothesis|sortedcontainers)==' requirements/dev.txt)
    printf '%s\n' "$locks" >"$directory/locks.txt"
  fi
  for stage in "$@"; do
    start=$SECONDS
    read -ra command <<<"${commands[$stage]}"
    "$python" "${command[@]}" || failed+=("$stack:$stage")
    printf '[cuda-build] %s: %s took %d s\n' "$stack" "$stage" $((SECONDS - start))
  done
done
if ((${#failed[@]})); then
  printf '[cuda-build] FAILED: %s\n' "${failed[*]}" >&2
  exit 1
fi
printf '[cuda-build] passed in %d s\n' "$SECONDS"
