"""The pre-upgrade hook, which runs in the new image. It fails if the upgrade would interrupt a release that serves."""

import json
import os
import subprocess
import sys
import time
import urllib.request

ATTEMPTS, RETRY_S = 6, 5.0
"""Long enough for a head failover."""

UNREACHABLE = 1
"""An exit status of `elastic-daemon check-upgrade`."""

ADVICE = (
    "Nothing was changed. Install a second release and switch traffic to it (docs/kubernetes.md#upgrades), "
    "or stop all pods first with --set upgrade.acceptOutage=true."
)


def is_serving(url: str) -> bool:
    for _ in range(ATTEMPTS):
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}/health", timeout=5):
                return True
        except OSError:
            time.sleep(RETRY_S)
    return False


def check_image(url: str) -> int:
    for _ in range(ATTEMPTS):
        if (status := subprocess.call(["elastic-daemon", "check-upgrade", url])) != UNREACHABLE:
            break
        time.sleep(RETRY_S)
    return status


def find_obstacle(env: dict[str, str]) -> str | None:
    if "OLD_SETTINGS" not in env:  # Argo CD runs this hook before the first installation too
        return None
    old, new = json.loads(env["OLD_SETTINGS"]), json.loads(env["NEW_SETTINGS"])
    if env["IS_DOWN"]:  # the chart then replaces all pods at once
        return "requests are served, but no pod with ranks is ready to roll" if is_serving(env["DAEMON_URL"]) else None
    is_single = not old["gpusPerNode"] and not new["gpusPerNode"]  # a new single pod shares only the gateways
    old.setdefault("gateway", "off")
    changed = [name for name in (["gateway"] if is_single else new) if old.get(name, new[name]) != new[name]]
    if changed:
        changes = ", ".join(f"{name} ({old[name]!r} to {new[name]!r})" for name in changed)
        return f"old and new pods cannot serve together after a change of {changes}"
    if is_single:
        return None
    if (status := check_image(env["HEALTH_URL"])) == UNREACHABLE:
        return "no head responds, so the image cannot be checked"
    return "the new image cannot join the running group" if status else None


if __name__ == "__main__" and (obstacle := find_obstacle(dict(os.environ))):
    sys.exit(f"Upgrade refused: {obstacle}. {ADVICE}")
