"""A daemon's processes listen on the sockets that docs/security.md lists, and on no others."""

import contextlib
import os
import re
import socket
import stat
from ipaddress import ip_address
from pathlib import Path

import psutil
import pytest

from tests.e2e.cluster import Cluster, assert_correct_output
from tests.support.documents import ROOT
from tests.support.strangers import is_closed

pytestmark = pytest.mark.e2e


def documented():
    """Return the `reachable from` column of the table, by its first column."""
    section = (ROOT / "docs/security.md").read_text().partition("## Listening sockets")[2].partition("\n## ")[0]
    rows = [line.split("|")[1:3] for line in section.splitlines() if line.startswith("| ")]
    return {name.strip(): reach.strip() for name, reach in rows[1:]}


def listening(cluster):
    """Return the addresses of the TCP and UDP sockets that accept anyone, and the paths of such Unix sockets."""
    rows = [line.split() for line in Path("/proc/net/unix").read_text().splitlines()[1:]]
    accepting = {f"socket:[{row[6]}]": row[7] for row in rows if len(row) > 7 and (int(row[3], 16) or row[4] == "0002")}
    addresses, paths = set(), set()
    for pid in (cluster.process.pid, *cluster.descendants()):
        with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError):
            addresses |= {tuple(one.laddr) for one in psutil.Process(pid).net_connections() if not one.raddr}
            for fd in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError, KeyError):
                    paths.add(accepting[os.readlink(fd)])
    return addresses, paths


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_only_the_documented_sockets_listen(socket_dir, shards):
    table = documented()
    with Cluster(socket_dir / "run", "--data-parallel-size", "2", "--tensor-parallel-size", str(shards)) as cluster:
        assert_correct_output(cluster)
        addresses, paths = listening(cluster)

        # Every other row needs a flag or a connector, or exists only during a regroup or a drain.
        always = [name for name in table if name.startswith(("`--port`", "rendezvous store"))]
        assert len(addresses) == len(always) == 2, addresses
        assert all(table[name].startswith("loopback") for name in always)
        assert all(ip_address(host).is_loopback for host, _ in addresses)
        (store,) = (address for address in addresses if not cluster.url.endswith(f":{address[1]}"))
        assert store[1] in {one.laddr.port for one in psutil.Process(cluster.supervisor_pid).net_connections()}
        with socket.create_connection(store) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert is_closed(client)

        names = {Path(path).name for path in paths}
        assert {"control.sock", "http.sock"} <= names <= set(re.findall(r"`(\w+\.sock)`", " ".join(table)))
        assert not [name for name in names if stat.S_IMODE((cluster.runtime_dir / name).stat().st_mode) & 0o077]
