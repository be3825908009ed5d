#!/usr/bin/env bash
# Repeats the tests marked `newer_vllm` with vLLM versions that have no CPU build. scripts/newer_vllm.sh makes them run.
#
#   scripts/test_newer.sh [VERSION...]   default: 0.35.0 0.36.0
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if (($# == 0)); then set -- 0.35.0 0.36.0; fi
bash scripts/torchvision_for_tests.sh

# Contract tests that belong to this suite but have no marker yet. Remove this function once they are all marked.
run_unmarked_tests() {
  if [[ " ${STAGES:-contract} " != *" contract "* ]]; then return; fi
  local pytest_args
  read -ra pytest_args <<<"${PYTEST_ARGS:-}"
  python -m tests.warm_pytest --junit-xml=".test-reports/vllm-$version/contract-unmarked.xml" -n 2 --dist loadfile \
    -m "not newer_vllm" "${pytest_args[@]}" \
    'tests/contract/test_void_steps.py::test_requests_go_on_behind_what_is_no_number[mtp]' \
    'tests/contract/test_compilers.py::test_it_is_announced_and_stacks_are_still_shown[triton]' \
    'tests/contract/test_kernel_view.py::test_a_kernel_is_right_in_each_place_of_smaller_and_larger_groups[2-noting]' \
    tests/contract/test_api_processes.py::test_each_client_gets_its_own_logprobs \
    tests/contract/test_{asked_logs,balancing,kernel_cache,runner_limits,vocabulary}.py \
    tests/contract/test_{gpu_invariance,graph_modes,graph_pieces,implied,invariant_encoders,invariant_sampling,rank_config}.py \
    tests/contract/test_{engine_client,recurrent_states,replayed_requests,step_state,vllm_arity,vllm_flags}.py \
    tests/contract/test_{by_version,engine_fence,offloading,remote_blocks,retired_options,schedulers,step_cost,step_graphs,workspace}.py \
    tests/contract/test_{sorting,trtllm}_kernels.py || (($? == 5))
}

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
    bash scripts/test.sh --keep-going "vllm-$version" && run_unmarked_tests
  ) || status=1
done
exit "$status"
