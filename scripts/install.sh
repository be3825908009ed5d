#!/usr/bin/env bash
# Installs or removes the daemon and its systemd units under a prefix.
#
#   scripts/install.sh install|uninstall
#
# PREFIX      installation prefix (/usr/local)
# SYSCONFDIR  parent of elastic-daemon/elastic-daemon.toml (/etc)
# DESTDIR     staging root for packagers; no installed file refers to it
# VENV        an existing environment with the daemon; by default, one is created in PREFIX/lib/elastic-daemon/venv
# DEVICE      cuda, or cpu for an environment and settings that serve the bundled model without GPUs
# PYTHON      the Python that creates it (the version in .python-version, or else python3)
#
# `make install` and `elastic-install services` run this. It only copies files. It prints the remaining steps.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

PREFIX="${PREFIX:-/usr/local}"
SYSCONFDIR="${SYSCONFDIR:-/etc}"
DESTDIR="${DESTDIR:-}"
DEVICE="${DEVICE:-cuda}"
PYTHON="${PYTHON:-$(command -v "python$(<.python-version)" || echo python3)}"

BINDIR="$PREFIX/bin"
UNITDIR="$PREFIX/lib/systemd/system"
PRESET="$PREFIX/lib/systemd/system-preset/80-elastic-daemon.preset"
SYSUSERSDIR="$PREFIX/lib/sysusers.d"
TMPFILESDIR="$PREFIX/lib/tmpfiles.d"
DOCDIR="$PREFIX/share/doc/elastic-daemon"
CONFDIR="$SYSCONFDIR/elastic-daemon"
OWN_VENV="$PREFIX/lib/elastic-daemon/venv"
GPU_NODES="$PREFIX/lib/elastic-daemon/make-gpu-nodes"
GPU_REPAIR="$PREFIX/lib/elastic-daemon/repair-gpu"
UNITS=(elastic-daemon.service elastic-watchdog.service elastic-gpu-nodes.service elastic-agent.service
  elastic-gateway.service elastic-gpu-repair.socket elastic-gpu-repair@.service)

# The manual, and the alert rules and dashboard that it links to.
DOCUMENTS=(README.md CHANGELOG.md LICENSE docs deploy)

# The completion file of each shell. @ stands for the program's name.
declare -A COMPLETIONS=(
  [bash]=share/bash-completion/completions/@
  [zsh]=share/zsh/site-functions/_@
  [fish]=share/fish/vendor_completions.d/@.fish
)

fail() {
  printf '[install] %s\n' "$*" >&2
  exit 2
}

[[ "$DEVICE" == cuda || "$DEVICE" == cpu ]] || fail "DEVICE=$DEVICE: expected cuda or cpu"

# A space or a special character would need quoting in units and scripts.
for path in "$PREFIX" "$SYSCONFDIR" "${VENV:-/}"; do
  [[ "$path" =~ ^/[A-Za-z0-9._/+@-]*$ ]] ||
    fail "$path: the services need an absolute path of letters, digits and . _ + @ - only"
done

put() { install -D -m "$1" "$2" "$DESTDIR$3"; }

# put_rendered MODE FILE TARGET: install a file with its path placeholders filled in.
put_rendered() {
  install -d "$DESTDIR$(dirname "$3")"
  sed "s|@PREFIX@|$PREFIX|g; s|@BINDIR@|$BINDIR|g; s|@SYSCONFDIR@|$SYSCONFDIR|g" "$2" >"$DESTDIR$3"
  chmod "$1" "$DESTDIR$3"
}

# put_once MODE FILE TARGET: like put_rendered, but never overwrite an operator's file.
# It reads FILE in either case, because the writer of a pipe would report an error.
put_once() { if [[ -e "$DESTDIR$3" ]]; then cat "$2" >/dev/null; else put_rendered "$@"; fi; }

# Write a wrapper, because the shebang of the environment's own script contains the staging path.
put_program() {
  install -d "$DESTDIR$BINDIR"
  printf '#!/bin/sh\nexec %s -I -m %s "$@"\n' "$3/bin/python" "$2" >"$DESTDIR$BINDIR/$1"
  chmod 0755 "$DESTDIR$BINDIR/$1"
}

# put_completions NAME MODULE VENV: install shell completions, if the program can run here.
put_completions() {
  local shell script target
  for shell in "${!COMPLETIONS[@]}"; do
    script="$("$3/bin/python" -I -m "$2" completion "$shell" 2>/dev/null)" || continue
    [[ -n "$script" ]] || continue
    target="$DESTDIR$PREFIX/${COMPLETIONS[$shell]//@/$1}"
    install -d "$(dirname "$target")"
    printf '%s\n' "$script" >"$target"
  done
}

# Keep the source layout, so that relative links work.
put_documents() {
  local file
  remove_documents
  while IFS= read -r file; do put 0644 "$file" "$DOCDIR/$file"; done < <(find "${DOCUMENTS[@]}" -type f)
}

# Remove whole directories, so that no page of an earlier version remains.
remove_documents() {
  local name
  for name in "${DOCUMENTS[@]}"; do rm -rf "$DESTDIR$DOCDIR/$name"; done
}

# uv and pyenv install Python in a home directory by default.
require_visible() {
  case "$(realpath -m "$1")" in
    /root/* | /home/*) fail "$1 is in a home directory, which the services cannot read: $2" ;;
  esac
}

make_venv() {
  local base
  base=$("$PYTHON" -I -c 'import os, sys; print(os.path.realpath(sys._base_executable))') ||
    fail "$PYTHON does not run: install Python 3.12 to $(<.python-version), or name it with PYTHON="
  require_visible "$base" "name another Python with PYTHON="
  install -d "$DESTDIR${OWN_VENV%/*}"
  PYTHON="$base" bash scripts/setup.sh "$DESTDIR$OWN_VENV" "$DEVICE"
}

settings() {
  local edit=""
  if [[ "$DEVICE" == cpu ]]; then edit='s/^device = .*/device = "cpu"/; s/^(model|engine_flags) = /#&/'; fi
  sed -E "$edit" systemd/elastic-daemon.toml
}

install_all() {
  local unit venv="${VENV:-$OWN_VENV}" runnable="${VENV:-$DESTDIR$OWN_VENV}"
  if [[ -z "${VENV:-}" ]]; then make_venv; fi
  if [[ -z "$DESTDIR" ]]; then
    require_visible "$venv" "install the daemon in another environment, such as /opt/elastic"
    [[ -x "$venv/bin/python" ]] || fail "$venv has no bin/python: name an environment with VENV="
    require_visible "$(realpath "$venv/bin/python")" "create $venv with another Python"
  fi
  put_program elastic-daemon elastic_daemon.cli "$venv"
  put_program elastic-watchdog watchdog.cli "$venv"
  put_completions elastic-daemon elastic_daemon.cli "$runnable"
  put_completions elastic-watchdog watchdog.cli "$runnable"
  put 0755 systemd/make-gpu-nodes.sh "$GPU_NODES"
  put 0755 systemd/repair-gpu.sh "$GPU_REPAIR"
  for unit in "${UNITS[@]}"; do put_rendered 0644 "systemd/$unit" "$UNITDIR/$unit"; done
  put 0644 systemd/elastic-daemon.preset "$PRESET"
  put 0644 systemd/sysusers.conf "$SYSUSERSDIR/elastic-daemon.conf"
  put_rendered 0644 systemd/tmpfiles.conf "$TMPFILESDIR/elastic-daemon.conf"
  put_once 0644 <(settings) "$CONFDIR/elastic-daemon.toml"
  if [[ "$DEVICE" == cpu ]]; then put_once 0644 <(echo WATCHDOG_FLAGS=--simulated) "$CONFDIR/watchdog.env"; fi
  put_once 0644 systemd/agent.env "$CONFDIR/agent.env"
  put_once 0644 systemd/gateway.env "$CONFDIR/gateway.env"
  put_once 0600 systemd/secrets.env "$CONFDIR/secrets.env"
  # systemd-tmpfiles assigns these to the daemon's group, which may not exist yet.
  put_once 0640 systemd/api-keys "$CONFDIR/api-keys"
  put_once 0640 systemd/admin-key "$CONFDIR/admin-key"
  put_documents
  printf '[install] installed below %s\n' "$DESTDIR$PREFIX"
  cat <<EOT
[install] remaining steps, as root on the serving node:
    systemd-sysusers $SYSUSERSDIR/elastic-daemon.conf
    systemd-tmpfiles --create $TMPFILESDIR/elastic-daemon.conf
    systemctl daemon-reload
    \$EDITOR $CONFDIR/elastic-daemon.toml
    systemctl enable --now elastic-daemon.service
[install] to keep requests alive when the daemon fails or restarts, set up elastic-gateway.service:
    $DOCDIR/docs/deploy.md
[install] on a worker node, instead of elastic-daemon.toml and its services:
    \$EDITOR $CONFDIR/agent.env
    systemctl enable --now elastic-agent.service
EOT
}

# Remove only what was installed. Configuration, state and caches stay.
uninstall_all() {
  local target directory
  rm -f "$DESTDIR$BINDIR/elastic-daemon" "$DESTDIR$BINDIR/elastic-watchdog" "$DESTDIR$GPU_NODES" "$DESTDIR$GPU_REPAIR" \
    "${UNITS[@]/#/$DESTDIR$UNITDIR/}" "$DESTDIR$SYSUSERSDIR/elastic-daemon.conf" "$DESTDIR$TMPFILESDIR/elastic-daemon.conf" \
    "$DESTDIR$PRESET"
  remove_documents
  for target in "${COMPLETIONS[@]}"; do
    rm -f "$DESTDIR$PREFIX/${target//@/elastic-daemon}" "$DESTDIR$PREFIX/${target//@/elastic-watchdog}"
  done
  rm -f "$DESTDIR${OWN_VENV%/*}"/.setup.{log,lock}
  if [[ -f "$DESTDIR$OWN_VENV/pyvenv.cfg" ]]; then rm -rf "$DESTDIR$OWN_VENV"; fi
  for directory in "$DOCDIR" "$PREFIX/lib/elastic-daemon"; do
    if [[ -d "$DESTDIR$directory" ]]; then rmdir --ignore-fail-on-non-empty "$DESTDIR$directory"; fi
  done
  printf '[install] removed; %s, /var/lib/elastic-daemon and /var/cache/elastic-daemon are kept\n' "$CONFDIR"
}

case "${1:-}" in
  install) install_all ;;
  uninstall) uninstall_all ;;
  *) fail "usage: install.sh install|uninstall" ;;
esac
