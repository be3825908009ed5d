#!/usr/bin/env bash
# Tests a copy of the checkout with the oldest supported Python, which GPU hosts often have. It imports every test and
# benchmark, and runs scripts/test_newer.sh with the given options, which imports every module.
# With --prepare, it stops after the imports of the tests. OLDEST_COPY is the directory of the copy.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

PYTHON=$(bash scripts/oldest_python.sh)
export PYTHON
reports=$PWD/.test-reports copy=${OLDEST_COPY:-.venv/oldest-python}
mkdir -p "$copy" "$reports"
find "$copy" -mindepth 1 -maxdepth 1 ! -name .venv -exec rm -rf {} +
git ls-files -z --cached --others --exclude-standard | tar --null --ignore-failed-read -T - -cf - | tar -xf - -C "$copy"
cd "$copy"
ln -s "$reports" .test-reports

make setup
.venv/bin/python -m pip install --quiet --no-deps -r requirements/nixl.txt
.venv/bin/python -m pytest --collect-only -qq --ignore tests/simulated_cuda | tail -n 20 || status=1
bash scripts/test_newer.sh "$@" || status=1
exit "${status:-0}"
