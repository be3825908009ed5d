#!/bin/sh
# ExecStopPost= script for a unit with KillMode=process: kill the remaining processes after the main process exits. Exit
# status 75 means a live restart, in which they must stay.
set -u
: "${SERVICE_RESULT:?this is for systemd to run}"
if [ "${EXIT_CODE:-}/${EXIT_STATUS:-}" = exited/75 ]; then exit 0; fi

# The daemon is waiting for a new main process that failed or was stopped. Let its requests finish first.
if [ -S "${RUNTIME_DIRECTORY:-}/keeper.sock" ] && read -r master 2>/dev/null <"$RUNTIME_DIRECTORY/daemon.lock"; then
  kill -s TERM "$master" 2>/dev/null
  while kill -s 0 "$master" 2>/dev/null; do sleep 0.1; done
fi

for root in /sys/fs/cgroup /sys/fs/cgroup/unified /sys/fs/cgroup/systemd; do
  while IFS=: read -r _ controllers group; do
    case "$controllers" in '' | name=systemd) ;; *) continue ;; esac
    processes="$root$group/cgroup.procs"
    case "$group" in *.service) ;; *) continue ;; esac
    if [ ! -r "$processes" ]; then continue; fi
    # Repeat, to catch processes that were forked meanwhile.
    for _ in 1 2 3 4 5; do
      while read -r pid; do
        if [ "$pid" != "$$" ]; then kill -s KILL "$pid" 2>/dev/null; fi
      done <"$processes"
    done
    exit 0
  done </proc/self/cgroup
done
