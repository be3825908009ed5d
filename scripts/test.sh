#!/usr/bin/env bash
# Runs the test stages in order and stops at the first that fails. A stage is a
# folder of tests/; the files that lie in tests/ itself belong to the first one.
#
#   STAGES="unit contract" scripts/test.sh   only these stages
#   PYTEST_ARGS="-x -k drain" scripts/test.sh
#   REQUIRE_TOOLS=1 scripts/test.sh         fail where a program that tests use is missing
#   scripts/test.sh --with-checks            scripts/check.sh too, beside the first stage
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

ALL_STAGES=(unit contract e2e chaos gpu)
read -ra stages <<<"${STAGES:-${ALL_STAGES[*]}}"
read -ra pytest_args <<<"${PYTEST_ARGS:-}"

# How many tests at once: more where many of them wait for a time to pass. A file stays with one process where its tests
# share what they have started.
declare -A HOW=(
  [unit]="-n 2 --dist worksteal"
  [contract]="-n 3 --dist loadfile"
  [e2e]="-n 2 --dist loadfile"
  [chaos]="-n 2 --dist loadfile"
  [gpu]=""
)

# Importing vLLM takes 11 s: all processes of pytest fork one that has done it (tests/nursery.py).
if [[ " ${stages[*]} " =~ \ (contract|e2e|chaos)\  ]]; then
  nursery_dir="$(mktemp -d)"
  export TESTS_NURSERY="$nursery_dir/socket"
  .venv/bin/python -m tests.nursery "$TESTS_NURSERY" "$$" &
  nursery=$!
  trap 'kill "$nursery" 2>/dev/null || true; rm -rf "$nursery_dir"' EXIT
fi

# The type checker takes one core for half a minute.
checking="" checked=""
if [[ "${1:-}" == --with-checks ]]; then
  checked="$(mktemp)"
  bash scripts/check.sh >"$checked" 2>&1 &
  checking=$!
fi
end_checks() {
  if [[ -z "$checking" ]]; then return; fi
  local status=0
  wait "$checking" || status=$?
  checking=""
  cat "$checked"
  rm -f "$checked"
  if ((status)); then exit "$status"; fi
}

# pytest ends with 0 too where it has skipped every test, as those for GPUs on a machine without one.
all_skipped() {
  grep -qE '<testsuite [^>]*skipped="([0-9]+)" tests="\1"' "$1"
}

passed=() skipped=()
for stage in "${stages[@]}"; do
  paths=()
  if [[ -d "tests/$stage" && -n "$(find "tests/$stage" -name 'test_*.py' -print -quit)" ]]; then
    paths+=("tests/$stage")
  fi
  if [[ "$stage" == "${ALL_STAGES[0]}" ]]; then
    for file in tests/test_*.py; do
      if [[ -f "$file" ]]; then paths+=("$file"); fi
    done
  fi
  if ((${#paths[@]} == 0)); then
    printf '[test] stage %s: no tests, skipped\n' "$stage"
    skipped+=("$stage")
    continue
  fi
  printf '[test] stage %s: pytest %s\n' "$stage" "${paths[*]} ${pytest_args[*]}"
  start=$SECONDS status=0
  read -ra how <<<"${HOW[$stage]}"
  pytest=pytest
  if [[ "$stage" == contract ]]; then pytest=tests.warm_pytest; fi # its tests import vLLM themselves
  report="$(mktemp)"
  .venv/bin/python -m "$pytest" --junit-xml="$report" "${how[@]}" "${paths[@]}" "${pytest_args[@]}" || status=$?
  if ((status == 0)) && all_skipped "$report"; then status=5; fi
  rm -f "$report"
  end_checks
  case "$status" in
    0)
      printf '[test] stage %s: passed in %d s\n' "$stage" "$((SECONDS - start))"
      passed+=("$stage")
      ;;
    5)
      printf '[test] stage %s: no test has run, skipped\n' "$stage"
      skipped+=("$stage")
      ;;
    *)
      printf '[test] stage %s: FAILED after %d s\n' "$stage" "$((SECONDS - start))" >&2
      exit "$status"
      ;;
  esac
done
end_checks

# A folder of tests that no stage runs would go unnoticed.
for folder in tests/*/; do
  name="$(basename "$folder")"
  if [[ " ${ALL_STAGES[*]} " != *" $name "* && -n "$(find "$folder" -name 'test_*.py' -print -quit)" ]]; then
    printf '[test] note: tests/%s belongs to no stage and was not run\n' "$name"
  fi
done
# What was skipped for want of a program must not go unnoticed either. tests/tools.py has the packages.
missing=()
for tool in systemd-analyze chromium chromedriver zsh fish curl jq openssl watch ip dbus-daemon; do
  if ! command -v "$tool" >/dev/null 2>&1; then missing+=("$tool"); fi
done
if ((${#missing[@]})); then
  printf '[test] note: not here, and tests that need them skipped: %s (REQUIRE_TOOLS=1 fails them)\n' "${missing[*]}"
fi
printf '[test] passed: %s; skipped: %s; %d s in all\n' "${passed[*]:-none}" "${skipped[*]:-none}" "$SECONDS"
