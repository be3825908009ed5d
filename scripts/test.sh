#!/usr/bin/env bash
# Runs one test suite, stage by stage, and stops at the first stage that fails. A stage is a directory of tests/; a suite
# is a selection by pytest markers.
#
#   scripts/test.sh [OPTION...] [SUITE]
#
#   fast           unit and contract tests without the markers `long` and `slow`, and the `smoke` tests (default)
#   long           the other tests that CI runs with the installed vLLM
#   slow           all others, except those of the next two suites
#   multimodal     tests that need torchvision
#   serial         tests that need every core, one at a time
#   newer          tests marked `newer_vllm`, and the stage simulated_cuda; scripts/test_newer.sh sets up the environment
#
#   --ci           omit the cases of `serial` and `newer` that are slow, or that `long` runs
#   --keep-going   run the remaining stages after a failure
#
#   STAGES="unit contract"      run only these stages
#   PYTEST_ARGS="-x -k drain"   more pytest arguments; -m replaces the suite's selection
#   REQUIRE_TOOLS=1             fail tests whose external program is missing, instead of skipping them
#   TEST_TURN=2                 skip the tests of features that have another turn (tests/support/turns.py)
#
# JUnit reports are written to .test-reports/SUITE/STAGE.xml.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

unset PYTHONDONTWRITEBYTECODE # or every process would compile the tests again

ALL_STAGES=(unit contract e2e chaos gpu simulated_cuda)

# Contract tests spend much of their time waiting, so they get a third worker. `loadfile` keeps a file on one worker,
# because its tests share fixtures.
declare -A PARALLELISM=(
  [unit]="-n 2 --dist worksteal"
  [contract]="-n 3 --dist loadfile"
  [e2e]="-n 2 --dist loadfile"
  [chaos]="-n 2 --dist loadfile"
  [chaos+e2e]="-n 2 --dist loadfile"
  [gpu]=""
  [simulated_cuda]="-n 2 --dist loadfile"
)

suite=fast not_slow="" keep_going=""
for argument in "$@"; do
  case "$argument" in
    --ci) not_slow=" and not slow" ;;
    --keep-going) keep_going=1 ;;
    *) suite=$argument ;;
  esac
done

# `daemon_markers` selects in the stages that start whole daemons. tests/conftest.py rejects a marker in a stage that
# its suite does not run.
#
# The main test of a fault or feature has a plain `newer_vllm`, and CI runs it even if it is marked `slow`. Beyond `fast`,
# CI runs each test once. Triton's interpreter makes a daemon with the newer vLLM several times slower, so that version
# gets only the main tests of faults, and those that need its environment's torchvision.
main_test="newer_vllm and not newer_vllm(slow=True)"
newer_in_ci="$main_test and (multimodal or not (slow or feature))"
installed_in_ci="(not slow or ($main_test)) and not (smoke or serial or ($newer_in_ci))"
suite_stages="unit contract e2e chaos gpu" daemon_markers=""
case "$suite" in
  fast)
    markers="not long and not slow" daemon_markers=smoke suite_stages="unit contract e2e"
    export SIM_SCHEDULES=${SIM_SCHEDULES:-100}
    ;;
  long) markers="(long or gpu) and not (slow or newer_vllm)" daemon_markers=$installed_in_ci ;;
  slow) markers="slow or (long and newer_vllm)" daemon_markers="not (smoke or multimodal or serial or ($installed_in_ci))" ;;
  multimodal)
    markers=multimodal suite_stages=chaos
    bash scripts/torchvision_for_tests.sh
    export PYTHONPATH=$PWD/.venv/torchvision${PYTHONPATH:+:$PYTHONPATH}
    ;;
  serial)
    markers="serial$not_slow" suite_stages=chaos
    PARALLELISM[chaos]=""
    ;;
  newer)
    markers="newer_vllm$not_slow" daemon_markers=newer_vllm suite_stages="contract e2e chaos simulated_cuda"
    if [[ -n "$not_slow" ]]; then daemon_markers=$newer_in_ci; fi
    ;;
  *)
    printf '[test] unknown suite or option: %s\n' "$suite" >&2
    exit 2
    ;;
esac
mapfile -t pytest_args < <(xargs -r printf '%s\n' <<<"${PYTEST_ARGS:-}") # xargs honors quotes

for stage in ${STAGES:-}; do
  if [[ " ${ALL_STAGES[*]} " != *" $stage "* ]]; then
    printf '[test] unknown stage in STAGES: %s (stages: %s)\n' "$stage" "${ALL_STAGES[*]}" >&2
    exit 2
  fi
done
stages=()
for stage in ${STAGES:-$suite_stages}; do
  if [[ " $suite_stages " == *" $stage "* && -d "tests/$stage" ]]; then stages+=("$stage"); fi
done
# These two share a pytest run, because each run ends with one worker waiting for the other.
read -ra stages <<<"$(sed 's/e2e chaos/chaos+e2e/' <<<"${stages[*]}")"

# A test outside the stages would never run.
stray=$(find tests -name 'test_*.py' | grep -vE "^tests/($(IFS='|' && echo "${ALL_STAGES[*]}"))/" || true)
if [[ -n "$stray" ]]; then
  printf '[test] these tests belong to no stage:\n%s\n' "$stray" >&2
  exit 2
fi

reports=.test-reports/$suite
rm -rf "$reports"
mkdir -p "$reports"
echo "*" >.test-reports/.gitignore
scratch=$(mktemp -d)
fork_server=""
trap 'if [[ -n "$fork_server" ]]; then kill "$fork_server" 2>/dev/null || true; fi; rm -rf "$scratch"' EXIT

# Importing vLLM takes 11 s, so all pytest workers fork their programs from one process that has already imported it.
if [[ "${stages[*]}" =~ contract|e2e|chaos ]]; then
  export TESTS_FORK_SERVER=$scratch/socket
  .venv/bin/python -m tests.support.fork_server "$TESTS_FORK_SERVER" "$$" &
  fork_server=$!
fi

failed=() has_run=""
for stage in "${stages[@]}"; do
  IFS=+ read -ra paths <<<"$stage"
  paths=("${paths[@]/#/tests/}") selection=$markers environment=()
  if [[ "$stage" =~ e2e|chaos ]]; then selection=${daemon_markers:-$markers}; fi
  if [[ "$stage" == simulated_cuda ]]; then
    # The stand-ins take effect on import, so pytest starts a fork server of its own.
    selection=${not_slow# and } environment=(-u TESTS_FORK_SERVER SIMULATED_CUDA=1)
  fi
  if [[ "$selection" =~ ^(newer_vllm|smoke) ]]; then
    # Collect only the files that use the marker: it is faster, and some others import what a newer vLLM no longer has.
    mapfile -t paths < <(grep -rl --include='test_*.py' "mark\.${BASH_REMATCH[1]}" "${paths[@]}" | sort)
  fi
  printf '[test] %s %s: pytest -m "%s" %s\n' "$suite" "$stage" "$selection" "${pytest_args[*]}"
  read -ra parallelism <<<"${PARALLELISM[$stage]}"
  pytest=pytest
  if [[ "$stage" == contract ]]; then pytest=tests.support.forked_pytest; fi # these tests import vLLM themselves
  status=0
  env "${environment[@]}" .venv/bin/python -m "$pytest" --junit-xml="$reports/$stage.xml" "${parallelism[@]}" \
    -m "$selection" "${paths[@]}" "${pytest_args[@]}" || status=$?
  # Status 5 means that no test was selected, which only a filter can excuse.
  if ((status != 5)); then has_run=1; fi
  if ((status == 5)) && [[ -n "$selection${pytest_args[*]}" ]]; then status=0; fi
  if ((status != 0)); then failed+=("$stage"); fi
  if ((${#failed[@]})) && [[ -z "$keep_going" ]]; then break; fi
done

.venv/bin/python -m tests.support.junit_summary "$reports"
if ((${#failed[@]})); then
  printf '[test] %s FAILED after %d s: %s\n' "$suite" "$SECONDS" "${failed[*]}" >&2
  exit 1
fi
if [[ -z "$has_run$keep_going" ]]; then
  printf '[test] STAGES and PYTEST_ARGS select no test of the suite %s (stages: %s)\n' "$suite" "$suite_stages" >&2
  exit 2
fi
printf '[test] %s passed in %d s\n' "$suite" "$SECONDS"
