"""The process that reads a LoRA adapter while the daemon serves. Its storage may hang, and its files be anything."""

import contextlib
import os
from pathlib import Path

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.zygote.model import ConfiguredModel
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.zygote_messages import AdapterRead, ForkAdapterReader

NICENESS = 10


def read_adapter(model: ConfiguredModel, request: ForkAdapterReader) -> None:
    from elastic_daemon.vllm_compat.lora import copy_adapter

    os.nice(NICENESS)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # under a shared memory limit, nothing else should die
    args, config, output = model.deployment.args, model.deployment.config, Path(request.output)
    try:
        result = AdapterRead(copy_adapter(args, config, request.name, request.path, output))
    except ConfigError as error:
        result = AdapterRead(error=str(error))
    except OSError as error:
        result = AdapterRead(error=f"it cannot be stored: {error.strerror}", is_temporary=True)
    if result.error:
        output.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # the supervisor reports that it is missing
        Path(request.result).write_bytes(encode(result))
