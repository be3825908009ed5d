#!/bin/sh
# Reads `reset UUID` or `reboot UUID` from an unprivileged client, and prints `done` or the error.
set -u
trap '' PIPE # a client that has left must not interrupt a reset

fail() {
  echo "$1" >&2
  echo "failed: $1."
  exit 1
}

request=$(timeout 10 head -n 1 | head -c 100)
action=${request%% *} gpu=${request#* }
printf '%s\n' "$gpu" | grep -Eqx 'GPU-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}' || fail "not the UUID of a GPU"
exec 9>"$RUNTIME_DIRECTORY/lock"
flock 9 # one repair at a time

case "$action" in
  reboot)
    [ -n "${REBOOT_COMMAND:-}" ] || fail "$gpu needs a reboot of this node, and REBOOT_COMMAND is not set"
    sh -c "$REBOOT_COMMAND" reboot "$gpu" >&2 || fail "REBOOT_COMMAND exited with status $?"
    ;;
  reset)
    # In persistence mode, nvidia-persistenced holds the GPU open, and the driver would refuse.
    mode=$(nvidia-smi -i "$gpu" --query-gpu=persistence_mode --format=csv,noheader)
    if [ "$mode" = Enabled ]; then
      trap 'nvidia-smi -i "$gpu" -pm 1 >&2' EXIT
      trap 'exit 1' TERM
      nvidia-smi -i "$gpu" -pm 0 >&2
    fi
    output=$(nvidia-smi -i "$gpu" --gpu-reset 2>&1) || fail "$output"
    trap - EXIT
    [ "$mode" != Enabled ] || nvidia-smi -i "$gpu" -pm 1 >&2 || fail "persistence mode could not be turned on again"
    ;;
  *) fail "expected reset or reboot" ;;
esac
echo "$action of $gpu: done" >&2
echo "done"
