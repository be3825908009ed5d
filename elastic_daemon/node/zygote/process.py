"""The zygote: a process that imports vLLM once and then forks ranks and the front end.

Importing vLLM takes seconds, while a fork takes milliseconds and shares unmodified pages. The supervisor, which never
imports vLLM, sends requests over an inherited socket (`elastic_daemon/wire/zygote_messages.py`).

Children die with the zygote, and the zygote with the master process (parent-death signal). An exited child stays a
zombie until the supervisor requests its reaping, so that a watched pid is never reused.
"""

from __future__ import annotations

import gc
import itertools
import logging
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn, assert_never

import structlog

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError, ElasticError, StartError, explain_import_errors
from elastic_daemon.node.network import warn_if_fabrics_unused, warn_if_nvls_enabled
from elastic_daemon.node.processes.exit_status import Reaper
from elastic_daemon.node.processes.installed_code import (
    NCCL_PACKAGES,
    installed_versions,
    pin_sources,
    require_unchanged_versions,
    source_digest,
)
from elastic_daemon.node.processes.startup import SigtermGrace, disable_core_dumps, set_process_title
from elastic_daemon.node.runtime.rank_files import remove_rank_files
from elastic_daemon.settings.environment import original_umask
from elastic_daemon.settings.model_location import hf_token_env, with_access_hint
from elastic_daemon.telemetry.log_handlers import limit_handler_blocking
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat import devices
from elastic_daemon.vllm_compat.breakable_graphs import breakable_cudagraph_imports
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import AuxiliaryFiles, retry_until_readable
from elastic_daemon.vllm_compat.checkpoint.identity import CheckpointIdentity
from elastic_daemon.vllm_compat.devices import VISIBLE_DEVICES_ENV, choose_device, nccl_channel_env
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.log_escaping import escape_log_records
from elastic_daemon.vllm_compat.optional_packages import hide_broken_packages
from elastic_daemon.vllm_compat.versions import check_version
from elastic_daemon.wire.codec import Decoder, InvalidMessage, encode
from elastic_daemon.wire.zygote_messages import (
    AccessResult,
    CheckAccess,
    ChildInfo,
    ChildList,
    Configure,
    Forked,
    ForkFrontend,
    ForkRank,
    ForkRequest,
    FromZygote,
    GetModelDigest,
    ListChildren,
    ModelDigest,
    ModelInfo,
    Reap,
    Reaped,
    ToZygote,
    ZygoteError,
)
from watchdog.system.linux import die_with_parent
from watchdog.system.terminal import print_error

log = structlog.get_logger(__name__)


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
        self._deployment: Any = None
        self._checkpoint: CheckpointIdentity | None = None
        self._aux_files = AuxiliaryFiles({}, {})
        self._snapshots: Any = None
        self._model_info: ModelInfo | None = None
        self._checkpoint_digest: str | None = None
        """Cached, so that a new supervisor gets the original checksum even if the files have changed."""
        self._kv_pool_digest = ""  # empty if ranks run without the KV pool
        self._integrity_checks = False
        self._children: dict[int, ForkRequest] = {}
        self._worker_pids: dict[int, tuple[int, ...]] = {}
        self._reaper = Reaper()
        self._packages = installed_versions()

    def run(self) -> None:
        decoder = Decoder[ToZygote](ToZygote)
        with self._connection.makefile("rb") as lines:
            for line in filter(bytes.strip, lines):
                try:
                    request = decoder.decode(line)
                except InvalidMessage:  # a supervisor died in the middle of a request
                    continue
                assert request is not None, "the supervisor and the zygote use the same message types"
                self._reaper.reap_stuck()
                try:
                    if self._import_error is not None:
                        raise self._import_error
                    reply = self._handle_request(request)
                except ElasticError as error:
                    reply = ZygoteError(with_access_hint(str(error)), error.exit_code)
                except (OSError, MemoryError) as error:  # may be temporary, and a crash here would kill all ranks
                    reply = ZygoteError(f"{type(error).__name__}: {error}", StartError.exit_code)
                self._send(reply)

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
            case ForkRank() | ForkFrontend():
                return self._fork(request)
            case Reap(pid):
                return self._reap(pid)
            case ListChildren(token):
                return ChildList(token, self._model_info, tuple(map(self._child_info, self._children)))
            case GetModelDigest():
                return ModelDigest(self._model_digest())
            case _:
                assert_never(request)

    def _child_info(self, pid: int) -> ChildInfo:
        request, worker_pids = self._children[pid], self._worker_pids.get(pid, ())
        if isinstance(request, ForkRank):
            return ChildInfo(pid, request.rank, request.incarnation, worker_pids)
        return ChildInfo(pid, worker_pids=worker_pids)

    def _reap(self, pid: int) -> Reaped:
        request, worker_pids = self._children.pop(pid, None), self._worker_pids.pop(pid, ())
        status = self._reaper.reap(pid, worker_pids)
        if isinstance(request, ForkRank):
            remove_rank_files(request, (pid, *worker_pids))
        return Reaped(status)

    def _configure(self, request: Configure) -> ModelInfo:
        from elastic_daemon.frontend.dry_run import dry_run_app
        from elastic_daemon.rank.preload import preload_for_ranks
        from elastic_daemon.vllm_compat.checkpoint.download import HubSnapshots
        from elastic_daemon.vllm_compat.checkpoint.identity import identify_from_args, pin_draft_model, pin_model
        from elastic_daemon.vllm_compat.config.build import build_deployment
        from elastic_daemon.vllm_compat.config.rank import get_required_config
        from elastic_daemon.vllm_compat.gpuless import is_gpuless
        from elastic_daemon.vllm_compat.grammar_backends import preload_grammar_backends
        from elastic_daemon.vllm_compat.overrides import override_attrs

        identity = identify_from_args(request.arguments)
        deployment = build_deployment(
            request.arguments,
            request.ranks,
            request.survive_losses,
            request.device,
            request.ranks_per_gpu,
            request.max_ranks,
            experimental=request.experimental,
            single_node=request.single_node,
            commit=request.commit,
        )
        dry_run_app(deployment)
        preload_for_ranks(deployment.config)
        patches.check_targets(request.device)
        self._deployment, self._integrity_checks = deployment, request.integrity_checks
        model, load_config = deployment.config.model_config, deployment.config.load_config
        self._checkpoint = pin_model(model, identity)
        self._aux_files = AuxiliaryFiles.from_args(deployment.args)
        self._snapshots = HubSnapshots(request.stall_timeout_s, self._send, with_weights=not is_gpuless())
        directory = self._snapshots.add_model(model, load_config)
        if tokenizer := self._snapshots.add_tokenizer(model, load_config):
            with override_attrs(model, tokenizer=tokenizer):
                preload_grammar_backends(deployment.config)
        speculative = deployment.config.speculative_config
        if speculative is not None and (draft_model := speculative.draft_model_config) and draft_model is not model:
            pin_draft_model(draft_model, None if speculative.revision else model)
            self._snapshots.add_model(draft_model, speculative.draft_load_config or load_config)
        kv_pool_info = self._configure_kv_pool() if request.kv_pool else {}
        require_cuda_uninitialized()
        if has_cuda() and not is_gpuless():
            devices.shutdown_nvml()
            if request.max_ranks != 1:
                warn_if_nvls_enabled()
            if not request.single_node:
                warn_if_fabrics_unused()
        # Children share this heap, and garbage collection in them would only copy its pages.
        gc.collect()
        gc.freeze()
        gc.enable()
        self._model_info = ModelInfo(
            deployment.model,
            deployment.experts,
            deployment.slots,
            deployment.tp_size,
            deployment.untested_quantization,
            deployment.valid_tp_sizes,
            directory,
            str(model.revision or "") if self._checkpoint is None else "",
            (
                *get_required_config(deployment.config),
                *self._daemon_required_config(uses_nccl=not is_gpuless()),
                *((f"the digest of --lora-modules {one.name}", one.digest) for one in deployment.adapters),
            ),
            {} if self._checkpoint is None else self._checkpoint.files,
            **kv_pool_info,
        )
        return self._model_info

    def _configure_kv_pool(self) -> dict[str, Any]:
        """Return the fields of `ModelInfo` that describe the KV pool. An error only disables the pool."""
        from elastic_daemon.vllm_compat.kv_transfer import pool_config

        config = self._deployment.config
        if refusal := pool_config.find_pool_refusal(config):
            return {"kv_pool_refusal": refusal}
        try:
            checkpoint_digest = self._model_digest()
        except StartError as error:
            return {"kv_pool_refusal": str(error)}
        self._kv_pool_digest = pool_config.compute_model_digest(config, checkpoint_digest, self._deployment.adapters)
        return {
            "kv_bytes_per_token": pool_config.estimate_kv_bytes_per_token(config),
            "kv_cache_bytes": (config.cache_config.kv_cache_memory_bytes or 0) * self._deployment.tp_size,
            "kv_offload_bytes": pool_config.get_offloading_bytes(config),
        }

    def _daemon_required_config(self, *, uses_nccl: bool = True) -> Iterator[tuple[str, str]]:
        """Yield the daemon's own values that must match on all nodes.

        After a live upgrade, the head node's ranks run older code than a newly joining node.
        """
        code = source_digest("elastic_daemon.rank") + source_digest("elastic_daemon.patches")
        yield "the code of the daemon's ranks, as of the last full start,", code
        nccl = (name for name in NCCL_PACKAGES if uses_nccl and name in self._packages)
        yield from ((f"the version of {name}", self._packages[name]) for name in nccl)
        yield from ((f"the digest of {flag}", digest) for flag, digest in self._aux_files.digests.items())

    def _model_digest(self) -> str:
        from elastic_daemon.vllm_compat.checkpoint.identity import compute_content_digest

        config = self._deployment.config
        if self._checkpoint is not None:
            self._checkpoint_digest = self._checkpoint_digest or compute_content_digest(self._checkpoint.directory)
            return self._checkpoint_digest
        return f"{config.model_config.model} {config.model_config.revision}"

    def _fork(self, request: ForkRequest) -> Forked:
        if self._deployment is None:
            raise ConfigError("fork before configure")
        if isinstance(request, ForkRank):
            if request.incarnation == 1 and request.host_copies_dir is not None:  # once per daemon start
                from elastic_daemon.vllm_compat.kv_transfer.offloading import warn_if_shm_shared

                warn_if_shm_shared(self._deployment.config, request.scratch_dir)
            require_unchanged_versions(self._packages)
            self._aux_files.verify()
            if (tp_size := request.tp_size or self._deployment.tp_size) > 1:
                return self._fork_tp_rank(request, tp_size)
        if isinstance(request, ForkFrontend) and self._deployment.api_server_count > 1:
            return self._fork_api_servers(request, self._deployment.api_server_count)
        pid = self._fork_child(
            request, lambda: self._run_rank(request) if isinstance(request, ForkRank) else self._run_frontend(request)
        )
        self._children[pid] = request
        return Forked(pid)

    def _fork_tp_rank(self, request: ForkRank, tp_size: int) -> Forked:
        """Fork a rank's engine core and its TP workers, with a socket pair between the core and each worker."""
        core_ends, worker_ends = zip(*(socket.socketpair() for _ in range(1, tp_size)), strict=True)

        def run_worker(shard: int) -> None:
            # Close the other ends, or the worker would not see the core's exit.
            _close_all(*core_ends, *worker_ends[: shard - 1], *worker_ends[shard:])
            self._run_tp_worker(request, shard, worker_ends[shard - 1].detach())

        def run_core() -> None:
            _close_all(*worker_ends)
            self._run_rank(request, tuple(sock.detach() for sock in core_ends))

        try:
            return self._fork_group(request, run_core, [partial(run_worker, shard) for shard in range(1, tp_size)])
        finally:
            _close_all(*core_ends, *worker_ends)

    def _fork_group(
        self, request: ForkRequest, run_leader: Callable[[], None], workers: Sequence[Callable[[], None]]
    ) -> Forked:
        """Fork a leader and workers that are killed when it is reaped. Raise StartError if any fork fails."""
        pids: list[int] = []
        try:
            for run_worker in workers:
                pids.append(self._fork_child(request, run_worker))
            pid = self._fork_child(request, run_leader)
        except StartError:
            self._reaper.kill_and_reap(pids)
            if isinstance(request, ForkRank):
                remove_rank_files(request, pids)
            raise
        self._children[pid], self._worker_pids[pid] = request, tuple(pids)
        return Forked(pid, tuple(pids))

    def _fork_api_servers(self, request: ForkFrontend, count: int) -> Forked:
        """Fork the front end, its API servers, and the API zygote that replaces them."""
        from elastic_daemon.frontend.api_servers.process import run_api_server
        from elastic_daemon.frontend.api_servers.zygote import (
            ApiServerLauncher,
            ApiServerSockets,
            create_socket_pairs,
            run_api_zygote,
        )
        from elastic_daemon.frontend.requests.admission import SharedRequestCounts

        frontend_ends, server_ends = zip(*(create_socket_pairs() for _ in range(count)), strict=True)
        launcher_end, zygote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        counts = SharedRequestCounts(count)

        def close_all_but(*kept: socket.socket) -> None:
            """Close the inherited sockets of other processes, or no process would see another's exit."""
            _close_all(*{launcher_end, zygote_end, *itertools.chain(*frontend_ends, *server_ends)}.difference(kept))

        def run_server(index: int, sockets: ApiServerSockets) -> None:
            close_all_but(*sockets)
            set_process_title(f"API server {index}")
            counts.set_process_index(index)
            self._require_tokenizer_files()
            limit_handler_blocking()
            run_api_server(self._deployment, request, sockets, counts)

        def run_zygote() -> None:
            close_all_but(zygote_end)
            set_process_title("API zygote")
            run_api_zygote(zygote_end, lambda *args: self._fork_child(request, partial(run_server, *args)))

        def run_leader() -> None:
            close_all_but(launcher_end, *itertools.chain(*frontend_ends))
            self._run_frontend(request, ApiServerLauncher(frontend_ends, counts, launcher_end))

        try:
            servers = (partial(run_server, index, sockets) for index, sockets in enumerate(server_ends))
            return self._fork_group(request, run_leader, [*servers, run_zygote])
        finally:
            close_all_but()

    def _fork_child(self, request: ForkRequest, body: Callable[[], None]) -> int:
        """Fork a child that runs `body` and exits, and return its pid. Raise StartError if the fork fails."""
        parent = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:  # a temporary shortage of memory or pids
            raise StartError(f"the {request.title} cannot be forked: {error.strerror}") from error
        if pid == 0:
            self._run_child(parent, request, body)
        return pid

    def _run_child(self, parent: int, request: ForkRequest, body: Callable[[], None]) -> NoReturn:
        code = 1
        try:
            die_with_parent(parent)
            self._connection.close()
            set_process_title(request.title)
            if self._sigterm_grace is not None and isinstance(request, ForkRank):
                self._sigterm_grace.install_in_rank()
            self._snapshots.use_local_paths()
            body()
            code = 0
        except ElasticError as error:
            print_error(f"elastic-daemon {request.title}: {error}")
            code = error.exit_code
        except SystemExit as error:
            code = error.code if isinstance(error.code, int) else 1
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(code)

    def _run_rank(self, request: ForkRank, worker_fds: tuple[int, ...] = ()) -> None:
        from elastic_daemon.rank.process import run_rank

        limit_handler_blocking()
        run_rank(self._make_rank_config(request, tp_worker_fds=worker_fds), request)

    def _run_tp_worker(self, request: ForkRank, shard: int, fd: int) -> None:
        from elastic_daemon.rank.tensor_parallel.worker_process import run_tp_worker

        limit_handler_blocking()
        run_tp_worker(self._make_rank_config(request, shard=shard), request, fd)

    def _make_rank_config(self, request: ForkRank, **shard_fields: Any) -> Any:
        from elastic_daemon.vllm_compat.config.rank import build_rank_config
        from elastic_daemon.vllm_compat.rank_plan import RankPlan

        gpu, shard = 0, shard_fields.get("shard", 0)
        if self._deployment.ranks_per_gpu:
            uuid = request.gpus[shard] if request.gpus else None
            gpu = select_gpu(uuid, self._deployment.device_index(request.rank, shard), self._deployment.ranks_per_gpu)
        plan = RankPlan(
            request.rank,
            request.members,
            request.slots,
            request.scratch_dir,
            gpu,
            self._checkpoint,
            adapters=self._deployment.adapters,
            shards=request.tp_size or self._deployment.tp_size,
            incarnation=request.incarnation,
            integrity_checks=self._integrity_checks,
            **shard_fields,
        )
        config = build_rank_config(self._deployment.config, plan)
        if self._kv_pool_digest and request.kv_pool_dir is not None:
            from elastic_daemon.vllm_compat.kv_transfer.pool_config import install_pool_connector

            install_pool_connector(config, request.kv_pool_dir, request.kv_pool_bytes, self._kv_pool_digest)
        return config

    def _run_frontend(self, request: ForkFrontend, launcher: Any = None) -> None:
        from elastic_daemon.frontend.process import run_frontend

        self._require_tokenizer_files()
        limit_handler_blocking()
        run_frontend(self._deployment, request, launcher)

    def _require_tokenizer_files(self) -> None:
        """Raise StartError if the tokenizer files have changed since the model was validated.

        Wait for unreadable files: a front end that keeps exiting would stop the daemon, which could then not restart.
        """
        retry_until_readable(self._aux_files.verify)
        if self._checkpoint is not None:
            retry_until_readable(self._checkpoint.verify_metadata)


def _close_all(*sockets: socket.socket) -> None:
    for sock in sockets:
        sock.close()


def select_gpu(uuid: str | None, index: int, ranks_per_gpu: int = 1) -> int:
    """Set this process's environment for its GPU, and return the device index."""
    device, environment = choose_device(uuid, index, os.environ.get(VISIBLE_DEVICES_ENV))
    os.environ.update(environment)
    for name, value in nccl_channel_env(ranks_per_gpu).items():
        os.environ.setdefault(name, value)
    return device


def has_cuda() -> bool:
    """Return whether torch was built with CUDA."""
    import torch

    return torch.version.cuda is not None


def require_cuda_uninitialized() -> None:
    """Raise StartError if this process has initialized CUDA, which its forks could then not use."""
    import torch

    if torch.cuda.is_initialized() or torch.cuda._is_in_bad_fork():
        raise StartError("parsing the flags initialized CUDA in the zygote, so ranks cannot be forked. This is a bug")


@contextmanager
def explain_env_errors() -> Iterator[None]:
    """Name the environment variable behind an import-time ValueError, which itself shows only the value."""
    try:
        yield
    except ValueError as error:
        candidates = sorted(name for name in os.environ if name.startswith(("VLLM_", "HF_", "TORCH_")))
        if not (names := [name for name in candidates if repr(os.environ[name]) in str(error)]):
            raise
        raise ConfigError(f"{' or '.join(names)}: vLLM cannot read its value ({summarize_error(error)})") from error


@explain_import_errors()
@explain_env_errors()
def import_engine(*, gpuless: bool = False) -> None:
    """Import the modules of ranks and the front end. Raise ElasticError if vLLM is missing, broken or unsupported.

    A `gpuless` zygote configures vLLM for the GPUs of other nodes. It forks no ranks, and never calls the driver.
    """
    if patches.claim("process.no_ray"):
        sys.modules.setdefault("ray", None)  # type: ignore[arg-type]
    check_version()  # first, because the imports below fail obscurely with another vLLM version
    # torch warns about missing Triton at every start. It is not needed on CPU, and on GPUs vLLM reports it better.
    logging.getLogger("torch._library.triton").setLevel(logging.ERROR)
    if hidden := hide_broken_packages():
        hint = "only multimodal models need them: see docs/features/multimodal.md"
        log.info("optional_packages_unusable", errors=hidden, hint=hint)
    if gpuless:
        from elastic_daemon.vllm_compat.gpuless import use_gpuless_platform

        use_gpuless_platform()
    elif has_cuda():
        from elastic_daemon.patches import nvml

        nvml.install()
        devices.initial_pci_addresses()
    with breakable_cudagraph_imports():
        import elastic_daemon.frontend.api_servers.process
        import elastic_daemon.frontend.openai_app
        import elastic_daemon.frontend.process
        import elastic_daemon.vllm_compat.config.build
        import elastic_daemon.vllm_compat.config.rank

        if not gpuless:
            import elastic_daemon.rank.engine.core
            import elastic_daemon.rank.process
            import elastic_daemon.rank.tensor_parallel.worker_process
            from elastic_daemon.patches import local_groups

            local_groups.install()
        elastic_daemon.frontend.openai_app.preload_frontend_modules()


def main() -> None:
    """Run the zygote: `python -m elastic_daemon.node.zygote.process FD MASTER_PID [--gpuless]`."""
    fd, master_pid = int(sys.argv[1]), int(sys.argv[2])
    die_with_parent(master_pid)
    set_process_title("zygote")
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload may signal all processes; forks and compilers inherit this
    sigterm_grace = SigtermGrace()
    disable_core_dumps()
    pin_sources("elastic_daemon", "watchdog")  # forks import many modules lazily, possibly after an upgrade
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
