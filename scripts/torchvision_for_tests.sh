#!/usr/bin/env bash
# Installs torchvision and soundfile into .venv/torchvision, which multimodal tests put on PYTHONPATH. For tests only.
#
# The published torchvision wheel is built for CUDA. Its compiled operators do not load with torch's CPU build, and the
# tested models do not need them, so this script removes the import that requires them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

directory=.venv/torchvision
if [[ ! "$directory/made" -nt scripts/torchvision_for_tests.sh ]]; then
  rm -rf "$directory"
  .venv/bin/python -m pip install --quiet --no-deps --target "$directory" torchvision==0.28.0 soundfile==0.14.0
  sed -i '/^    _meta_registrations,$/d' "$directory/torchvision/__init__.py"
  touch "$directory/made"
fi
