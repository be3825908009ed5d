#!/usr/bin/env bash
# Runs the static checks and every test suite, with all model families and weight formats. Continues after a failure.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1

rm -rf .test-reports
failed=()
bash scripts/check.sh || failed+=(checks)
for suite in fast long slow; do
  SIM_SCHEDULES=1000 ALL_FAMILIES=1 ALL_FORMATS=1 bash scripts/test.sh --keep-going "$suite" || failed+=("$suite")
done
bash scripts/test.sh --keep-going multimodal || failed+=(multimodal)
bash scripts/test_oldest_python.sh || failed+=(oldest-python)
bash scripts/test_newer.sh || failed+=(newer-vllm)
bash scripts/test_cuda_build.sh || failed+=(cuda-build)
bash scripts/test.sh --keep-going serial || failed+=(serial)

.venv/bin/python -m tests.support.junit_summary .test-reports/*
if ((${#failed[@]})); then
  printf '[test-all] FAILED after %d s: %s\n' "$SECONDS" "${failed[*]}" >&2
  exit 1
fi
printf '[test-all] passed in %d s\n' "$SECONDS"
