"""A real S3 server on loopback: SeaweedFS."""

import json
import os
import socket
import subprocess
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Self

import boto3
from botocore.config import Config
from tenacity import Retrying, stop_after_delay, wait_fixed

from tests.support.tools import require

BUCKET = "models"
ACCESS_KEY, SECRET_KEY = "test-access-key-id", "test/secret+access/key"
SERVICES = ("master", "volume", "filer", "s3")


class S3Server:
    """Has the bucket `BUCKET`. `environment` directs boto3 to it, and away from this user's own credentials."""

    def __init__(self, directory: Path) -> None:
        require("weed")
        directory.mkdir()
        identity = {"name": "test", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity | {"actions": ["Admin"]}]}))
        with ExitStack() as stack:
            ports = {
                f"{service}.{option}": stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
                for service in SERVICES
                for option in ("port", "port.grpc")
            }
        self._sockets = [Path(f"/tmp/seaweedfs-{name}-grpc-{ports[f'{name}.port.grpc']}.sock") for name in SERVICES]
        self.endpoint = f"http://127.0.0.1:{ports['s3.port']}"
        self.environment = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ENDPOINT_URL_S3": self.endpoint,
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self.client = boto3.Session(ACCESS_KEY, SECRET_KEY).client(
            "s3", endpoint_url=self.endpoint, config=Config(retries={"total_max_attempts": 1})
        )
        options = (
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-dir=."),
            *("-volume.max=100", "-volume.minFreeSpace=0", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"),
            *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
            *(f"-{name}={port}" for name, port in ports.items()),
        )
        with (directory / "log").open("w") as log:
            self.process = subprocess.Popen(["weed", "server", *options], cwd=directory, stdout=log, stderr=log)

    def __enter__(self) -> Self:
        retrying = Retrying(stop=stop_after_delay(60), wait=wait_fixed(0.1), reraise=True)
        try:
            retrying(self.client.create_bucket, Bucket=BUCKET)
            retrying(self.upload, "ready", {"file": b"." * 4096})
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
        self.client.close()
        for path in self._sockets:
            path.unlink(missing_ok=True)

    def upload(self, prefix: str, files: Mapping[str, bytes]) -> str:
        """Return the URL of the prefix."""
        for name, content in files.items():
            self.client.put_object(Bucket=BUCKET, Key=f"{prefix}/{name}", Body=content)
        return f"s3://{BUCKET}/{prefix}"
