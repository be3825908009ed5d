"""Runs a gateway, and reads its metrics."""

import re
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Self

import httpx
from prometheus_client.parser import text_string_to_metric_families
from tenacity import RetryError, Retrying, retry_if_result, stop_after_delay, wait_fixed

from elastic_daemon.cli.drill.process import DaemonProcess
from elastic_daemon.errors import ElasticError
from elastic_daemon.gateway.metrics import PREFIX

TIMEOUT_S, POLL_INTERVAL_S = 120.0, 0.02
URL_PATTERN = re.compile(r'"url": "([^"]+)"')


def write_key(path: Path, key: str) -> Path:
    path.touch(0o600)
    path.write_text(f"{key}\n")
    return path


class GatewayProcess(DaemonProcess):
    """A context in which a gateway listens on a free port. Its log goes next to `key_file`."""

    def __init__(self, key_file: Path, *arguments: str, env: Mapping[str, str] | None = None) -> None:
        command = "gateway", "--port", 0, "--gateway-key", key_file, *arguments
        log_path = key_file.with_name(f"gateway-{secrets.token_hex(4)}.log")
        super().__init__(command, log_path, {"ELASTIC_LOG_FORMAT": "json", **(env or {})})
        self.url = ""

    def __enter__(self) -> Self:
        try:
            self.wait_for(lambda: URL_PATTERN.search(self.log))
        except BaseException:
            self.__exit__()
            raise
        self.url = URL_PATTERN.findall(self.log)[0]
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    @property
    def log(self) -> str:
        return self.log_path.read_text()

    def get(self, path: str) -> httpx.Response:
        return httpx.get(self.url + path, verify=False, timeout=TIMEOUT_S, trust_env=False)

    def count(self, name: str, **labels: str) -> float:
        """Return the sum of a metric's samples that have these labels."""
        families = text_string_to_metric_families(self.get("/metrics").text)
        samples = (sample for family in families for sample in family.samples if sample.name == PREFIX + name)
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())

    def wait_for(self, condition: Callable[[], object]) -> None:
        """Raise ElasticError if the gateway exits, or after `TIMEOUT_S`."""

        def check() -> object:
            if self.process.poll() is not None:
                raise ElasticError(f"the gateway exited with status {self.process.returncode}: {self.log}")
            return condition()

        retry = retry_if_result(lambda result: not result)
        try:
            Retrying(retry=retry, stop=stop_after_delay(TIMEOUT_S), wait=wait_fixed(POLL_INTERVAL_S))(check)
        except RetryError:
            raise ElasticError(f"timed out waiting for the gateway: {self.log}") from None

    def wait_until_ready(self, upstreams: int = 1) -> Self:
        self.wait_for(lambda: self.count("upstream_ready") == upstreams)
        return self
