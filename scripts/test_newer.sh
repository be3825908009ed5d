#!/usr/bin/env bash
# Tests what the daemon does otherwise with the versions of vLLM that have no build for CPUs: scripts/newer_vllm.sh
# makes them run. Arguments name some of the versions.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if (($# == 0)); then set -- 0.35.0 0.36.0; fi
read -ra pytest_args <<<"${PYTEST_ARGS:-}"
bash scripts/torchvision_for_tests.sh

for version in "$@"; do (
  folder=.venv/newer-vllm/$version
  if [[ ! "$folder/env.sh" -nt scripts/newer_vllm.sh ]]; then
    rm -rf "$folder"
    bash scripts/newer_vllm.sh "$folder" "$version" >/dev/null
  fi
  .venv/bin/python scripts/vllm_symbols.py "$folder/vllm"
  source "$folder/env.sh"
  PYTHONPATH+=:$PWD/.venv/torchvision

  python -m tests.warm_pytest -n 2 --dist loadfile "${pytest_args[@]}" \
    tests/chaos/test_drafting.py::test_a_head_drafts_while_blocks_are_offloaded \
    'tests/contract/test_void_steps.py::test_requests_go_on_behind_what_is_no_number[mtp]' \
    'tests/contract/test_compilers.py::test_it_is_announced_and_stacks_are_still_shown[triton]' \
    'tests/contract/test_kernel_view.py::test_a_kernel_is_right_in_each_place_of_smaller_and_larger_groups[2-noting]' \
    tests/chaos/test_pictures.py::test_pictures_that_only_the_first_rank_has_seen_reach_those_that_come_later \
    tests/contract/test_api_processes.py::test_each_client_gets_its_own_logprobs \
    tests/chaos/test_adapters.py::test_each_prompt_is_scored_with_its_own_adapter \
    tests/e2e/test_{kv_events,large_parameters,named_ranks}.py tests/chaos/test_given_up.py \
    tests/contract/test_{asked_logs,balancing,kernel_cache,runner_limits,vocabulary}.py \
    tests/contract/test_{gpu_invariance,graph_modes,graph_pieces,implied,invariant_encoders,invariant_sampling,rank_config}.py \
    tests/contract/test_{engine_client,recurrent_states,replayed_requests,step_state,vllm_arity,vllm_flags}.py \
    tests/contract/test_{by_version,engine_fence,offloading,remote_blocks,retired_options,schedulers,step_cost,step_graphs,workspace}.py \
    tests/contract/test_{sorting,trtllm}_kernels.py 'tests/chaos/test_joins.py::test_requests_go_on_as_they_are[offloaded]'
) done
