"""When the control loop wakes."""

import asyncio
import time
from unittest.mock import Mock

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor import control_loop
from elastic_daemon.head.supervisor.control_loop import ControlLoop


async def run_ready_callbacks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_only_an_action_or_an_earlier_deadline_wakes_the_loop(monkeypatch) -> None:
    monkeypatch.setattr(control_loop, "CHECK_INTERVAL_S", 3600.0)
    loop, poll, controller = ControlLoop(is_takeover=False), Mock(), Mock()
    controller.handle.return_value, controller.next_deadline.return_value = (), None
    loop.start(controller, Mock(), ())
    running = asyncio.create_task(loop.run(poll, Mock()))

    async def count_polls_after_a_reply() -> int:
        await run_ready_callbacks()
        poll.reset_mock()
        loop.dispatch(p.RankQuiesced(0, 1, 1))
        await run_ready_callbacks()
        return poll.call_count

    assert await count_polls_after_a_reply() == 0
    controller.next_deadline.return_value = time.monotonic() + 1800.0
    assert await count_polls_after_a_reply() == 1
    controller.next_deadline.return_value = time.monotonic() + 2700.0
    assert await count_polls_after_a_reply() == 0
    controller.handle.return_value = (p.Resume(0, 1),)
    assert await count_polls_after_a_reply() == 1
    loop.finish(p.Exit(0, "done"))
    await running
