#!/usr/bin/env bash
# Prints the path of the oldest supported Python: OLDEST_PYTHON, or python3.12. With pyenv, .python-version would hide it.
PYENV_VERSION=3.12 "${OLDEST_PYTHON:-python3.12}" -I -c 'import sys; print(sys._base_executable)' && exit
echo "Python 3.12 is needed: install it (for example with \`uv python install 3.12\`), or set OLDEST_PYTHON" >&2
exit 2
