"""Live upgrade under load: a new supervisor takes over, and ranks, weights and requests survive."""

import os
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon import __version__
from tests.e2e.agent import Agent
from tests.e2e.cluster import Cluster, assert_correct_output, under_load
from tests.support import fork_server
from tests.support.certificates import make_hosts_key
from tests.support.documents import ROOT

pytestmark = pytest.mark.chaos

INCOMPATIBLE_VERSION = ROOT / "tests" / "chaos" / "incompatible_version.py"
SCHEMA = ROOT / "elastic_daemon" / "settings" / "schema.py"


def site_environment(site: Path) -> dict[str, str]:
    """Put a directory on PYTHONPATH, where a test can install something while the daemon runs."""
    site.mkdir(exist_ok=True)
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(site), os.environ.get("PYTHONPATH"))))}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("site")


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, site: Path) -> Iterator[Cluster]:
    options = ("--data-parallel-size", "2", "--restore", "auto")
    with Cluster(tmp_path_factory.mktemp("up") / "run", *options, env=site_environment(site)) as running:
        yield running


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    return shared.reset()


def upgrade(cluster: Cluster) -> tuple[int, str]:
    command = ("elastic_daemon.cli", "upgrade", "--runtime-dir", str(cluster.runtime_dir))
    return fork_server.run(*command, timeout_s=90)


def test_upgrade_is_invisible_to_clients(cluster: Cluster) -> None:
    ranks = [cluster.pid(rank) for rank in range(2)]
    before = cluster.supervisor_pid
    pool = cluster.runtime_dir / "scratch" / "kv-pool"
    segments = set(pool.glob("*.kv"))
    with under_load(cluster):
        status, output = upgrade(cluster)
    assert status == 0 and __version__ in output and len(output.splitlines()) == 1
    cluster.wait_for(lambda: [event["version"] for event in cluster.events("supervisor_replaced")] == [__version__])
    after = cluster.supervisor_pid
    assert after != before
    assert cluster.logged("upgraded") and not cluster.logged("supervisor_died")
    assert [cluster.pid(rank) for rank in range(2)] == ranks
    assert set(pool.glob("*.kv")) == segments

    # The new supervisor can recover, and so can its replacement, which the master process forks from the old code.
    assert_correct_output(cluster, during=lambda: cluster.kill(1))
    cluster.wait_for(lambda: cluster.health()["status"] == "ok" and len(cluster.active()) == 2, 60)
    assert set(pool.glob("*.kv")) - segments, "the restarted rank has a segment"
    assert_correct_output(cluster, during=lambda: os.kill(after, signal.SIGKILL))
    cluster.wait_for(lambda: len(cluster.events("supervisor_replaced")) == 2)
    assert_correct_output(cluster, during=lambda: cluster.kill(0))
    cluster.verify_experts()


def test_incompatible_version_is_refused(cluster: Cluster, site: Path) -> None:
    before = cluster.supervisor_pid
    installed = Path(shutil.copy(INCOMPATIBLE_VERSION, site / "sitecustomize.py"))
    try:
        status, output = upgrade(cluster)
    finally:
        installed.unlink()
    assert status == 1
    [failed] = cluster.events("upgrade_failed")
    assert failed["reason"] in output and __version__ in failed["reason"]
    assert cluster.supervisor_pid == before
    assert upgrade(cluster)[0] == 0
    cluster.wait_for(lambda: cluster.events("supervisor_replaced"))
    assert cluster.supervisor_pid != before


@pytest.mark.slow
@pytest.mark.ci
def test_release_that_adds_a_setting_takes_over(tmp_path: Path) -> None:
    site, config = tmp_path / "site", tmp_path / "config.toml"
    config.write_text("hold_timeout = 77")
    flags = ("--data-parallel-size", "2", "--restore", "auto", "--config", str(config))
    with Cluster(tmp_path / "run", *flags, env=site_environment(site), warm=False) as cluster:

        def reload() -> list[str]:
            count = len(cluster.events("reloaded"))
            cluster.process.send_signal(signal.SIGHUP)
            [event] = cluster.wait_for(lambda: cluster.events("reloaded")[count:])
            return event["applied"] + event["needs_restart"]

        def upgrade_and_wait() -> None:
            before = cluster.supervisor_pid
            status, output = upgrade(cluster)
            assert status == 0, output
            cluster.wait_for_failover(before)

        ranks = [cluster.pid(rank) for rank in range(2)]
        install_schema(site, "    added_setting: int = _reloadable(1, description='new')\n")
        config.write_text("hold_timeout = 77\nadded_setting = 2")
        status, output = upgrade(cluster)
        assert status == 1 and "added_setting" in output, "its value would be ignored"

        config.write_text("hold_timeout = 77")
        with under_load(cluster):
            upgrade_and_wait()
        config.write_text("hold_timeout = 78\nadded_setting = 2")
        assert reload() == ["hold_timeout", "added_setting"]

        # The master process forks the replacement from the old code, which keeps the reloaded settings that it knows.
        upgraded = cluster.supervisor_pid
        assert_correct_output(cluster, during=lambda: os.kill(upgraded, signal.SIGKILL))
        cluster.wait_for_failover(upgraded)
        assert cluster.logged("settings_ignored")
        config.write_text("hold_timeout = 78")
        assert reload() == []

        upgrade_and_wait()
        assert [cluster.pid(rank) for rank in range(2)] == ranks
        assert_correct_output(cluster, during=lambda: cluster.kill(1))
        cluster.wait_for(lambda: len(cluster.active()) == 2, 60)


def install_schema(site: Path, field: str) -> None:
    """Make each new program import a copy of the settings' schema that has one more field."""
    before, last_field, after = SCHEMA.read_text(encoding="utf-8").partition("    engine_flags: tuple")
    (site / "schema.py").write_text(before + field + last_field + after, encoding="utf-8")
    hook = f"import elastic_daemon.settings\nelastic_daemon.settings.__path__.insert(0, {str(site)!r})\n"
    (site / "sitecustomize.py").write_text(hook)


@pytest.mark.slow
def test_no_rank_starts_while_another_torch_version_is_installed(tmp_path):
    env = site_environment(tmp_path / "site")
    with Cluster(tmp_path / "run", "--data-parallel-size", "2", "--restore", "auto", env=env, warm=False) as cluster:
        (record := tmp_path / "site" / "torch-9.0.dist-info").mkdir()
        (record / "METADATA").write_text("Metadata-Version: 2.1\nName: torch\nVersion: 9.0\n")
        assert_correct_output(cluster, during=lambda: cluster.kill(1))
        cluster.wait_for(lambda: "torch" in (reason := cluster.health()["reason"]) and "9.0" in reason)
        assert cluster.active() == [0]
        shutil.rmtree(record)
        cluster.wait_for(lambda: len(cluster.active()) == 2, 60)


@pytest.mark.slow
@pytest.mark.ci
def test_ranks_on_a_worker_node_survive_an_upgrade(tmp_path: Path) -> None:
    site = tmp_path / "site"
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    key = make_hosts_key(tmp_path / "hosts.pem")
    hosts = ("--data-parallel-size", "2", "--local-ranks", "1", "--hosts-listen", head, "--hosts-key", str(key))
    agent = Agent(tmp_path, key, "b", head)
    try:
        with Cluster(tmp_path / "run", *hosts, env=site_environment(site)) as cluster:
            ranks = [cluster.pid(rank) for rank in range(2)]
            (site / "sitecustomize.py").write_text("import elastic_daemon\nelastic_daemon.__version__ = '9.0'\n")
            status, output = upgrade(cluster)
            assert status == 0 and "9.0" in output and len(output.splitlines()) == 1
            cluster.wait_for(lambda: len(cluster.events("host_joined")) == 2)
            assert_correct_output(cluster)
            assert [cluster.pid(rank) for rank in range(2)] == ranks
            assert not cluster.events("rank_excluded")
    finally:
        agent.process.kill()


@pytest.mark.slow
@pytest.mark.ci
def test_upgrade_is_refused_during_startup(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    cluster = Cluster(tmp_path / "run", "--data-parallel-size", "2")
    request.addfinalizer(cluster.stop)
    [zygote] = cluster.wait_for(lambda: cluster.find_processes("zygote"))
    os.kill(zygote, signal.SIGSTOP)  # blocks the startup
    try:
        cluster.wait_for(lambda: cluster.control("/livez").status_code == 200)
        status, output = upgrade(cluster)
        with cluster.control_client() as client:
            refused = client.post("/upgrade", json={})
        assert not cluster.find_processes("next supervisor") and not cluster.events("upgrade_failed"), (
            "no successor was tried"
        )
    finally:
        os.kill(zygote, signal.SIGCONT)
    assert (status, refused.status_code) == (1, 409)
    assert refused.json()["error"]["message"] in output
    with cluster:
        assert_correct_output(cluster)
