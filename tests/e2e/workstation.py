"""An operator's machine, from which commands are run."""

from __future__ import annotations

import os
import shlex
import ssl
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.support.certificates import SignedCertificate, write_ca_signed
from tests.support.documents import ROOT


class Workstation(NamedTuple):
    """An operator's working directory, with the server and client certificates."""

    directory: Path
    daemon: SignedCertificate
    operator: SignedCertificate

    @classmethod
    def create(cls, directory: Path) -> Workstation:
        daemon, operator = directory / "daemon", directory / "operator"
        daemon.mkdir()
        operator.mkdir()
        workstation = cls(directory, write_ca_signed(daemon), write_ca_signed(operator, "an operator"))
        for name, file in (
            ("ca.pem", workstation.daemon.authority),
            ("operator.pem", workstation.operator.cert),
            ("operator-key.pem", workstation.operator.key),
        ):
            (directory / name).symlink_to(file)
        return workstation

    @property
    def settings(self) -> str:
        """The daemon's settings for mutual TLS."""
        files = f"ssl-certfile = '{self.daemon.cert}'\nssl-keyfile = '{self.daemon.key}'\n"
        return f"{files}ssl-ca-certs = '{self.operator.authority}'\nssl-cert-reqs = 2\n"

    def context(self, *, client_cert: bool = True) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=str(self.daemon.authority))
        if client_cert:
            context.load_cert_chain(self.operator.cert, self.operator.key)
        return context

    def run(self, line: str, url: str) -> subprocess.CompletedProcess[str]:
        """Run a documented command line against the daemon at `url`."""
        typed = line.replace("elastic-daemon", f"{sys.executable} -m elastic_daemon.cli", 1)
        tls = {"ELASTIC_CACERT": "ca.pem", "ELASTIC_CERT": "operator.pem", "ELASTIC_CERT_KEY": "operator-key.pem"}
        return subprocess.run(
            shlex.split(typed.replace("https://gpu-host:8000", url)),
            cwd=self.directory,
            env={**os.environ, **tls, "ELASTIC_API_KEY": "secret-two", "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=90,
            check=False,
        )
