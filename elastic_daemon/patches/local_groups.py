"""Process groups without sockets for the groups that vLLM creates in a worker, which contain only that process."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

import torch.distributed as dist
from torch._C._distributed_c10d import FakeProcessGroup

from elastic_daemon import patches

BACKEND: Final = "single_member"


def install() -> None:
    if patches.claim("process.single_member_groups"):
        dist.Backend.register_backend(BACKEND, _create_backend, extended_api=True, devices=["cpu"])
    patches.wrap("process.single_member_groups", dist, init_process_group=_without_gloo, new_group=_without_gloo)


def _create_backend(options: Any, _backend_options: object) -> Any:
    """torch's fake backend does not communicate, which is correct for one member."""
    return FakeProcessGroup._create_internal(options.group_rank, options.group_size)


def _without_gloo(create: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(create)
    def create_group(*args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(create).bind(*args, **kwargs)
        size = dist.get_world_size() if dist.is_initialized() else call.arguments.get("world_size")
        if size == 1 and call.arguments.get("backend") == "gloo":
            call.arguments["backend"] = BACKEND
        return create(*call.args, **call.kwargs)

    return create_group
