#!/bin/sh
# Reads `reset UUID` from an unprivileged client, and prints `done` or the error. The client is not trusted: only root
# can write GPUS (repair.env) and the record of attempts.
set -u
trap '' PIPE # a client that has left must not interrupt a reset

# For each GPU. A watchdog that restarts during a reset asks again.
MAX_ATTEMPTS=3 WINDOW_S=86400

fail() {
  echo "$1" >&2
  echo "failed: $1."
  exit 1
}

request=$(timeout 10 head -n 1 | head -c 100)
printf '%s\n' "$request" | grep -Eqx 'reset GPU-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}' ||
  fail "expected reset and the UUID of a GPU"
gpu=${request#reset }
[ "${GPUS:-}" = all ] || printf '%s\n' "${GPUS:-}" | tr ', \t' '\n' | grep -Fqx "$gpu" ||
  fail "GPUS in repair.env does not list $gpu"

{ command exec 9>"$RUNTIME_DIRECTORY/lock" && flock 9; } || fail "cannot take the lock" # one reset at a time
mode=$(nvidia-smi -i "$gpu" --query-gpu=persistence_mode --format=csv,noheader) || fail "cannot find $gpu: $mode"

# The record has the uptime of each attempt, and like the uptime it lasts until the next boot. A damaged line counts.
record=$RUNTIME_DIRECTORY/$gpu
{ now=$(cut -d . -f 1 /proc/uptime) && touch "$record" &&
  attempts=$(awk -v since=$((now - WINDOW_S)) '!/^[0-9]+$/ || $1 > since { n++ } END { print n + 0 }' "$record"); } ||
  fail "cannot read the earlier attempts"
[ "$attempts" -lt "$MAX_ATTEMPTS" ] || fail "$gpu has had $attempts attempts within $((WINDOW_S / 3600)) hours"
echo "$now" >>"$record" || fail "cannot record the attempt"

# In persistence mode, nvidia-persistenced holds the GPU open, and the driver would refuse.
if [ "$mode" = Enabled ]; then
  trap 'nvidia-smi -i "$gpu" -pm 1 >&2' EXIT
  trap 'exit 1' TERM
  nvidia-smi -i "$gpu" -pm 0 >&2
fi
output=$(nvidia-smi -i "$gpu" --gpu-reset 2>&1) || fail "$output"
trap - EXIT
[ "$mode" != Enabled ] || nvidia-smi -i "$gpu" -pm 1 >&2 || fail "persistence mode could not be turned on again"
echo "reset of $gpu: done" >&2
echo "done"
