"""The zygote: a process that imports vLLM once and then forks ranks and the front end.

Importing vLLM takes seconds, while a fork takes milliseconds and shares unmodified pages. The supervisor, which never
imports vLLM, sends requests over an inherited socket (`elastic_daemon/wire/zygote_messages.py`). The front end has its
own socket, to request replacements for its API servers.

The zygote dies with the master process (parent-death signal).
"""

import gc
import os
import signal
import socket
import sys
from collections.abc import Iterator
from functools import partial
from typing import assert_never

from elastic_daemon.errors import ConfigError, ElasticError, StartError, explain_import_errors
from elastic_daemon.node.processes.installed_code import PACKAGES, installed_versions, pin_sources
from elastic_daemon.node.processes.startup import SigtermGrace, disable_core_dumps, set_process_title
from elastic_daemon.node.zygote.fork_frontend import fork_frontend
from elastic_daemon.node.zygote.fork_rank import fork_rank
from elastic_daemon.node.zygote.fork_server import ForkServer
from elastic_daemon.node.zygote.imports import import_engine
from elastic_daemon.node.zygote.model import ConfiguredModel, configure_model
from elastic_daemon.node.zygote.read_adapter import read_adapter
from elastic_daemon.settings.environment import original_umask
from elastic_daemon.settings.model_location import hf_token_env, with_access_hint
from elastic_daemon.telemetry.log_escaping import escape_log_records
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.wire.codec import Decoder, InvalidMessage, encode
from elastic_daemon.wire.zygote_messages import (
    AccessResult,
    CheckAccess,
    ChildList,
    Configure,
    ForkAdapterReader,
    ForkFrontend,
    ForkRank,
    ForkRequest,
    FromZygote,
    ListChildren,
    ModelInfo,
    Reap,
    ToZygote,
    ZygoteError,
)
from watchdog.system.linux import die_with_parent


class Zygote:
    """Handles requests one at a time, in a single-threaded process. An `import_error` is the reply to all of them."""

    def __init__(
        self,
        connection: socket.socket,
        import_error: ElasticError | None = None,
        sigterm_grace: SigtermGrace | None = None,
    ) -> None:
        self._connection = connection
        self._sigterm_grace = sigterm_grace
        self._import_error = import_error
        self._packages = installed_versions()
        self._server = ForkServer(self._prepare_child)
        self._model: ConfiguredModel | None = None
        self._model_info: ModelInfo | None = None

    def run(self) -> None:
        decoder = Decoder[ToZygote](ToZygote)
        for line in filter(bytes.strip, self._read_lines()):
            try:
                request = decoder.decode(line)
            except InvalidMessage:  # a supervisor died in the middle of a request
                continue
            assert request is not None, "the supervisor and the zygote use the same message types"
            self._server.reap_stuck()
            try:
                if self._import_error is not None:
                    raise self._import_error
                reply = self._handle_request(request)
            except ElasticError as error:
                reply = ZygoteError(with_access_hint(str(error)), error.exit_code)
            except (OSError, MemoryError) as error:  # may be temporary, and a crash here would kill all ranks
                reply = ZygoteError(f"{type(error).__name__}: {error}", StartError.exit_code)
            self._send(reply)

    def _read_lines(self) -> Iterator[bytes]:
        """Yield the supervisor's lines until EOF, and serve the front end in between."""
        partial_line = b""
        while True:
            self._server.serve_leaders(until_readable=self._connection)
            if not (chunk := self._connection.recv(1 << 16)):
                return
            *lines, partial_line = (partial_line + chunk).split(b"\n")
            yield from lines

    def _send(self, message: FromZygote) -> None:
        self._connection.sendall(encode(message))

    def _handle_request(self, request: ToZygote) -> FromZygote:
        match request:
            case Configure():
                os.environ.update(hf_token_env(request.arguments))
                with original_umask(), explain_import_errors():
                    return self._configure(request)
            case CheckAccess(path):
                return AccessResult(os.access(path, os.R_OK | os.W_OK | os.X_OK))
            case ForkRank():
                return fork_rank(self._server, self._require_model(), request)
            case ForkFrontend():
                return fork_frontend(self._server, self._require_model(), request)
            case ForkAdapterReader():
                return self._server.fork_group(request, partial(read_adapter, self._require_model(), request))
            case Reap(pid):
                return self._server.reap(pid)
            case ListChildren(token):
                self._server.kill_adapter_readers()
                return ChildList(token, self._model_info, self._server.children())
            case _:
                assert_never(request)

    def _configure(self, request: Configure) -> ModelInfo:
        self._model, self._model_info = configure_model(request, self._packages, self._send)
        # Children share this heap, and garbage collection in them would only copy its pages.
        gc.freeze()
        gc.enable()
        return self._model_info

    def _require_model(self) -> ConfiguredModel:
        if self._model is None:
            raise ConfigError("fork before configure")
        return self._model

    def _prepare_child(self, request: ForkRequest) -> None:
        self._connection.close()
        if self._sigterm_grace is not None and isinstance(request, ForkRank):
            self._sigterm_grace.install_in_rank()
        self._require_model().snapshots.use_local_paths()


def main() -> None:
    """Run the zygote: `python -m elastic_daemon.node.zygote.process FD MASTER_PID [--gpuless]`."""
    fd, master_pid = int(sys.argv[1]), int(sys.argv[2])
    die_with_parent(master_pid)
    set_process_title("zygote")
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload may signal all processes; forks and compilers inherit this
    sigterm_grace = SigtermGrace()
    disable_core_dumps()
    pin_sources(*PACKAGES)  # forks import many modules lazily, possibly after an upgrade
    configure_logging()
    escape_log_records()
    gc.disable()  # until configured: garbage collection takes a tenth of the import time
    import_error: ElasticError | None = None
    try:
        import_engine(gpuless="--gpuless" in sys.argv[3:])
    except ElasticError as error:
        import_error = error
    Zygote(socket.socket(fileno=fd), import_error, sigterm_grace).run()


if __name__ == "__main__":
    main()
