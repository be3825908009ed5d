"""`elastic-daemon check-upgrade`: tells whether the installed code can join a running group, before anything rolls."""

import httpx
import msgspec

from elastic_daemon.cli.client import REQUEST_TIMEOUT_S, httpx_verify
from elastic_daemon.cluster.compatibility import MUST_MATCH, describe, differences
from elastic_daemon.errors import ConfigError, ElasticError, describe_exception


def run_check_upgrade(url: str) -> int:
    """Return 0 if compatible. Raise ConfigError (status 2) if not, and ElasticError (status 1) without an answer."""
    running = _fetch_description(url if "://" in url else f"http://{url}")
    installed = describe()
    ours, theirs = installed["version"], running.get("version", "unknown")
    if found := differences(installed, running):
        raise ConfigError(
            f"this installation ({ours}) cannot join the running group ({theirs}): {'; '.join(found)}. "
            f"Roll it out as a second group: see docs/upgrade.md"
        )
    print(f"This installation ({ours}) can join the running group ({theirs}).")
    return 0


def _fetch_description(url: str) -> dict[str, str]:
    url = url.rstrip("/").removesuffix("/compatibility") + "/compatibility"
    try:
        response = httpx.get(url, timeout=REQUEST_TIMEOUT_S, trust_env=False, verify=httpx_verify(url, None))
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise ElasticError(f"cannot reach {url} ({describe_exception(error)})") from error
    try:
        description = msgspec.json.decode(response.content, type=dict[str, object])
    except msgspec.DecodeError:
        description = {}
    if not response.is_success or description.keys().isdisjoint(MUST_MATCH):
        raise ElasticError(f"{url} did not describe a group (HTTP {response.status_code}). Is this the --health-port?")
    return {name: str(value) for name, value in description.items()}
