#!/usr/bin/env bash
# Static checks: lint and formatting of the whole tree, and types of the source (not of tests). Runs all three, and
# fails if any of them fails.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1

PYTHON_BIN=.venv/bin/python
status=0

check() {
  printf '[check] %s\n' "$*"
  "$PYTHON_BIN" -m "$@" || status=1
}

check ruff check .
check ruff format --check .

check mypy elastic_daemon watchdog bench scripts/training

if ((status)); then printf '[check] failed (make format fixes formatting)\n' >&2; fi
exit "$status"
