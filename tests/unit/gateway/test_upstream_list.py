"""The file of daemons."""

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.gateway.config import GatewayConfig, Target
from elastic_daemon.gateway.upstream_list import read_upstreams

TEXT = "# the fleet\nhttp://a:8000\n\n  http://b:8000/\tweight = 0.5  # canary\nhttps://c weight=0"
EXPECTED = {Target("http", "a", 8000): 1, Target("http", "b", 8000): 0.5, Target("https", "c", 443): 0}


def read(tmp_path, content):
    (tmp_path / "list").write_bytes(content)
    return read_upstreams(GatewayConfig((), "key", str(tmp_path / "list")))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_any_editor_may_save_it(tmp_path, encoding, newline):
    assert read(tmp_path, TEXT.replace("\n", newline).encode(encoding)) == EXPECTED


@pytest.mark.parametrize(
    "line",
    ["d:8000", "http://a:8000", "http://d 5", "http://d weight=-1", "http://d weight=1 2", "http://d http://e"],
)
def test_a_mistake_is_named_by_its_line(tmp_path, line):
    with pytest.raises(ConfigError, match=r"\b6\b"):
        read(tmp_path, f"{TEXT}\n{line}".encode())
