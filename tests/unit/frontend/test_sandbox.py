"""A job that exceeds a limit, crashes or is abandoned ends only its own sandbox."""

import asyncio
import signal
import socket
import subprocess
import sys

import psutil
import pytest

from elastic_daemon.frontend.sandbox.jobs import SandboxLimits
from elastic_daemon.frontend.sandbox.pool import (
    MAX_SANDBOXES,
    JobTooExpensiveError,
    SandboxPool,
    SandboxUnavailableError,
)
from elastic_daemon.frontend.sandbox.process import MAX_RETAINED_BYTES
from tests.support.documents import ROOT
from tests.unit.frontend import sandbox_jobs as jobs

pytestmark = pytest.mark.long

MEMORY = 256 << 20


@pytest.fixture
async def pool():
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    command = [sys.executable, "-m", jobs.__name__, str(theirs.fileno())]
    with theirs, subprocess.Popen(command, pass_fds=[theirs.fileno()], cwd=ROOT), ours:  # noqa: ASYNC220
        pool = SandboxPool(ours, SandboxLimits(30, MEMORY))
        yield pool
        pool.close()


async def wait_until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.005)


async def test_results_and_errors_return_from_one_reused_sandbox(pool):
    first = await pool.run("a", jobs.pid)
    assert await pool.run("a", jobs.add_to_state, 2) == 42
    with pytest.raises(jobs.TwoArgumentError, match="adapter at /nowhere") as raised:
        await pool.run("a", jobs.fail)
    assert raised.value.name == "adapter"
    assert await pool.run("a", jobs.make_bytes, 5 << 20) == bytes(5 << 20)
    assert await pool.run("a", jobs.pid) == first


@pytest.mark.parametrize(
    ("job", "cpu_s", "cause"),
    [
        ((jobs.spin_in_native_code,), 0.5, "--max-request-cpu"),
        ((jobs.allocate, 2 * MEMORY), 30, "--max-request-memory"),
        ((jobs.make_bytes, MEMORY // 3), 30, "--max-request-memory"),
        ((jobs.crash,), 30, "crash"),
    ],
)
async def test_limit_or_crash_is_the_fault_of_the_job(pool, job, cpu_s, cause):
    pool.limits = SandboxLimits(cpu_s, MEMORY)
    with pytest.raises(JobTooExpensiveError, match=cause):
        await pool.run("a", *job)
    pool.limits = SandboxLimits(30, MEMORY)  # the page faults alone can take half a second in a virtual machine
    assert await pool.run("a", jobs.allocate, MEMORY // 2) == MEMORY // 2


async def test_waiting_is_limited_too(pool, tmp_path):
    pool.limits = SandboxLimits(0.1, MEMORY)
    with pytest.raises(JobTooExpensiveError):
        await pool.run("a", jobs.wait, tmp_path / "pid")


async def test_external_kill_is_not_the_fault_of_the_job(pool):
    with pytest.raises(SandboxUnavailableError):
        await pool.run("a", jobs.kill_itself)


async def test_slow_job_delays_no_other_and_dies_when_cancelled(pool, tmp_path):
    slow = asyncio.create_task(pool.run("a", jobs.wait, pid_file := tmp_path / "pid"))
    await wait_until(lambda: pid_file.exists() and pid_file.read_text())
    assert await pool.run("a", jobs.add_to_state, 1) == 41
    slow.cancel()
    await wait_until(lambda: not psutil.pid_exists(int(pid_file.read_text())))


async def test_sandbox_that_has_grown_is_replaced(pool):
    grown = await pool.run("a", jobs.retain, MAX_RETAINED_BYTES + (8 << 20))
    assert await pool.run("a", jobs.pid) != grown


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
async def test_zygote_that_dies_or_hangs_costs_no_job(pool, signum):
    sandbox = psutil.Process(await pool.run("a", jobs.pid))
    zygote, before = sandbox.parent(), sandbox.cpu_times().user
    running = asyncio.create_task(pool.run("a", jobs.spin, 0.5))
    await wait_until(lambda: sandbox.cpu_times().user > before)
    zygote.send_signal(signum)
    assert await asyncio.gather(running, pool.run("a", jobs.add_to_state, 2)) == [0.5, 42]
    await wait_until(lambda: not zygote.is_running())


async def test_stopped_sandbox_is_replaced(pool):
    psutil.Process(stopped := await pool.run("a", jobs.pid)).suspend()
    assert await pool.run("a", jobs.pid) != stopped


@pytest.mark.parametrize("client", [None, "another"])
async def test_short_job_passes_a_burst_of_endless_ones(pool, client):
    endless = [asyncio.create_task(pool.run("a", jobs.spin_in_native_code)) for _ in range(5 * MAX_SANDBOXES)]
    await wait_until(lambda: pool.num_waiting == 4 * MAX_SANDBOXES)
    assert await pool.run("a", jobs.add_to_state, 2, client=client) == 42
    assert not any(task.done() for task in endless)
    for task in endless:
        task.cancel()
    await wait_until(lambda: not pool.num_waiting)


async def test_job_that_gave_way_finishes_later(pool):
    count = MAX_SANDBOXES + 2
    assert await asyncio.gather(*(pool.run("a", jobs.spin, 0.5) for _ in range(count))) == [0.5] * count
