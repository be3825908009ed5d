#!/usr/bin/env bash
# Makes .venv/torchvision, a folder for PYTHONPATH with which tests can run models that read pictures, and with
# soundfile those that hear.
#
# PyPI has torchvision for CUDA only. Its compiled operators do not load beside torch for CPUs, and no such model needs
# them. So this takes away the import that insists on them. An instrument for tests; nothing that serves uses it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

folder=.venv/torchvision
if [[ ! "$folder/made" -nt scripts/torchvision_for_tests.sh ]]; then
  rm -rf "$folder"
  .venv/bin/python -m pip install --quiet --no-deps --target "$folder" torchvision==0.28.0 soundfile==0.14.0
  sed -i '/^    _meta_registrations,$/d' "$folder/torchvision/__init__.py"
  touch "$folder/made"
fi
