"""The process that has imported vLLM and forks ranks and front end from itself.

Importing vLLM takes seconds of CPU, a fork of a process that has done so takes milliseconds, and what the children
never change they share. The supervisor stays free of vLLM and talks to the zygote over an inherited socket, with
one question and answer at a time (`elastic_daemon/wire/zygote_messages.py`).

A child dies with the zygote and the zygote with the keeper (parent-death signal): nothing is ever left behind. An
exited child stays a zombie until it is reaped on request, so that its pid cannot be reused while anybody watches it.
"""

from __future__ import annotations

import functools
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
from typing import Any, NoReturn, assert_never

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError, ElasticError, StartError, missing_engine_error
from elastic_daemon.multinode.network import warn_if_fabrics_unused, warn_if_nvls_enabled
from elastic_daemon.process.exit_status import Reaper
from elastic_daemon.process.installed_code import (
    NCCL_PACKAGES,
    installed_versions,
    pin_sources,
    require_unchanged_versions,
    source_digest,
)
from elastic_daemon.process.rank_files import remove_rank_files
from elastic_daemon.process.startup import SigtermGrace, disable_core_dumps, set_process_title
from elastic_daemon.settings import environment as umask
from elastic_daemon.settings.model_location import hf_token_env, with_access_hint
from elastic_daemon.telemetry.log_handlers import limit_handler_blocking
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat import devices
from elastic_daemon.vllm_compat.breakable_graphs import breakable_cudagraph_imports
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import AuxiliaryFiles, retry_until_readable
from elastic_daemon.vllm_compat.checkpoint.identity import CheckpointIdentity
from elastic_daemon.vllm_compat.devices import VISIBLE_DEVICES_ENV, choose_device, nccl_channel_env
from elastic_daemon.vllm_compat.error_messages import summarize_error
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


class Zygote:
    """Answers the supervisor's requests one at a time, in a process with a single thread.

    `broken`: why the engine cannot be used, which is then the answer to all of them.
    """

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
        self._side_files = AuxiliaryFiles({}, {})
        self._snapshots: Any = None
        self._model_info: ModelInfo | None = None
        self._checkpoint_digest: str | None = None
        """Of the checkpoint as it was at first: a supervisor that takes over asks again, whatever is there by then."""
        self._children: dict[int, ForkRequest] = {}
        self._worker_pids: dict[int, tuple[int, ...]] = {}
        self._reaper = Reaper()
        self._packages = installed_versions()

    def run(self) -> None:
        questions = Decoder[ToZygote](ToZygote)
        with self._connection.makefile("rb") as lines:
            for line in filter(bytes.strip, lines):
                try:
                    question = questions.decode(line)
                except InvalidMessage:  # a supervisor has died in the middle of it
                    continue
                assert question is not None, "supervisor and zygote have the same messages"
                self._reaper.reap_stuck()
                try:
                    if self._import_error is not None:
                        raise self._import_error
                    answer = self._handle_request(question)
                except ElasticError as error:
                    answer = ZygoteError(with_access_hint(str(error)), error.exit_code)
                except (OSError, MemoryError) as error:  # it may pass, and all ranks would end with this process
                    answer = ZygoteError(f"{type(error).__name__}: {error}", StartError.exit_code)
                self._connection.sendall(encode(answer))

    def _handle_request(self, request: ToZygote) -> FromZygote:
        match request:
            case Configure():
                os.environ.update(hf_token_env(request.arguments))
                with umask.original_umask():
                    return self._configure(request)
            case CheckAccess(path):
                return AccessResult(os.access(path, os.R_OK | os.W_OK | os.X_OK))
            case ForkRank() | ForkFrontend():
                return self._fork(request)
            case Reap(pid):
                return self._reap(pid)
            case ListChildren(token):
                living = (
                    _child_info(pid, order, self._worker_pids.get(pid, ())) for pid, order in self._children.items()
                )
                return ChildList(token, self._model_info, tuple(living))
            case GetModelDigest():
                return ModelDigest(self._model_digest())
            case _:
                assert_never(request)

    def _reap(self, pid: int) -> Reaped:
        order, followers = self._children.pop(pid, None), self._worker_pids.pop(pid, ())
        status = self._reaper.reap(pid, followers)
        if isinstance(order, ForkRank):
            remove_rank_files(order, (pid, *followers))
        return Reaped(status)

    def _configure(self, request: Configure) -> ModelInfo:
        from elastic_daemon.frontend.dry_run import dry_run_app
        from elastic_daemon.rank.engine.structured_output import preload_grammar_backends
        from elastic_daemon.rank.preload import preload_for_ranks
        from elastic_daemon.vllm_compat.checkpoint.download import HubSnapshots
        from elastic_daemon.vllm_compat.checkpoint.identity import identify_from_args, pin_draft_model, pin_model
        from elastic_daemon.vllm_compat.config.build import build_deployment
        from elastic_daemon.vllm_compat.config.rank import get_required_config
        from elastic_daemon.vllm_compat.overrides import override_attrs

        named = identify_from_args(request.arguments)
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
        self._deployment = deployment
        model, load_config = deployment.config.model_config, deployment.config.load_config
        self._checkpoint = pin_model(model, named)
        self._side_files = AuxiliaryFiles.from_args(deployment.args)
        self._snapshots = HubSnapshots(request.stall_timeout_s, lambda news: self._connection.sendall(encode(news)))
        directory = self._snapshots.add_model(model, load_config)
        if tokenizer := self._snapshots.add_tokenizer(model, load_config):
            with override_attrs(model, tokenizer=tokenizer):
                preload_grammar_backends(deployment.config)
        speculative = deployment.config.speculative_config
        if speculative is not None and (drafting := speculative.draft_model_config) and drafting is not model:
            pin_draft_model(drafting, None if speculative.revision else model)
            self._snapshots.add_model(drafting, speculative.draft_load_config or load_config)
        require_cuda_uninitialized()
        if has_cuda():
            devices.shutdown_nvml()
            if request.max_ranks != 1:
                warn_if_nvls_enabled()
            if not request.single_node:
                warn_if_fabrics_unused()
        # Children share the heap as it is now; collecting it there would only copy its pages.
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
            (*get_required_config(deployment.config), *self._daemon_required_config()),
            {} if self._checkpoint is None else self._checkpoint.files,
        )
        return self._model_info

    def _daemon_required_config(self) -> Iterator[tuple[str, str]]:
        """Those that are not vLLM's. After an upgrade the first host's ranks have older code than a host that comes."""
        code = source_digest("elastic_daemon.rank") + source_digest("elastic_daemon.patches")
        yield "the code of the daemon's ranks, as of the last full start,", code
        yield from ((f"the version of {name}", it) for name, it in self._packages.items() if name in NCCL_PACKAGES)
        yield from ((f"the digest of {flag}", digest) for flag, digest in self._side_files.digests.items())

    def _model_digest(self) -> str:
        from elastic_daemon.vllm_compat.checkpoint.identity import compute_content_digest

        config = self._deployment.config
        if config.lora_config is not None:
            raise ConfigError("--enable-lora: adapters are not compared between hosts yet: serve them from one host")
        if self._checkpoint is not None:
            self._checkpoint_digest = self._checkpoint_digest or compute_content_digest(self._checkpoint.directory)
            return self._checkpoint_digest
        return f"{config.model_config.model} {config.model_config.revision}"

    def _fork(self, request: ForkRequest) -> Forked:
        if self._deployment is None:
            raise ConfigError("fork before configure")
        if isinstance(request, ForkRank):
            if request.incarnation == 1 and request.host_copies_dir is not None:  # once for each start
                from elastic_daemon.vllm_compat.kv_transfer.offloading import warn_if_shm_shared

                warn_if_shm_shared(self._deployment.config, request.scratch_dir)
            require_unchanged_versions(self._packages)
            self._side_files.verify()
            if (shards := request.tp_size or self._deployment.tp_size) > 1:
                return self._fork_tp_rank(request, shards)
        if isinstance(request, ForkFrontend) and self._deployment.api_server_count > 1:
            return self._fork_api_servers(request, self._deployment.api_server_count)
        pid = self._fork_child(
            request, lambda: self._run_rank(request) if isinstance(request, ForkRank) else self._run_frontend(request)
        )
        self._children[pid] = request
        return Forked(pid)

    def _fork_tp_rank(self, request: ForkRank, shards: int) -> Forked:
        """The engine core of a rank, and its followers, each with a socket between them."""
        pairs = [socket.socketpair() for _ in range(1, shards)]
        ours, theirs = zip(*pairs, strict=True)

        def follow(shard: int) -> None:
            _close_all(*ours, *theirs[: shard - 1], *theirs[shard:])  # or it would not see the end of the core
            self._run_tp_worker(request, shard, theirs[shard - 1].detach())

        def lead() -> None:
            _close_all(*theirs)
            self._run_rank(request, tuple(end.detach() for end in ours))

        try:
            return self._fork_group(request, lead, [functools.partial(follow, shard) for shard in range(1, shards)])
        finally:
            _close_all(*ours, *theirs)

    def _fork_group(
        self, request: ForkRequest, run_leader: Callable[[], None], workers: Sequence[Callable[[], None]]
    ) -> Forked:
        """A child that does what `lead` does, and others that end with it. Raises StartError."""
        pids: list[int] = []
        try:
            for follow in workers:
                pids.append(self._fork_child(request, follow))
            pid = self._fork_child(request, run_leader)
        except StartError:
            self._reaper.kill_and_reap(pids)
            if isinstance(request, ForkRank):
                remove_rank_files(request, pids)
            raise
        self._children[pid], self._worker_pids[pid] = request, tuple(pids)
        return Forked(pid, tuple(pids))

    def _fork_api_servers(self, request: ForkFrontend, count: int) -> Forked:
        """The front end, processes that speak with its clients, and one that replaces them."""
        from elastic_daemon.frontend.api_servers.process import run_api_server
        from elastic_daemon.frontend.api_servers.zygote import (
            ApiServerLauncher,
            ApiServerSockets,
            create_socket_pairs,
            run_api_zygote,
        )
        from elastic_daemon.frontend.requests.admission import SharedRequestCounts

        ours, theirs = zip(*(create_socket_pairs() for _ in range(count)), strict=True)
        asking, asked = socket.socketpair(type=socket.SOCK_SEQPACKET)
        waiting = SharedRequestCounts(count)

        def close_all_but(*own: socket.socket) -> None:
            """Or no process would see the end of another."""
            _close_all(*{asking, asked, *itertools.chain(*ours, *theirs)}.difference(own))

        def speak(number: int, own: ApiServerSockets) -> None:
            close_all_but(*own)
            set_process_title(f"API server {number}")
            waiting.set_process_index(number)
            self._require_tokenizer_files()
            limit_handler_blocking()
            run_api_server(self._deployment, request, own, waiting)

        def replace() -> None:
            close_all_but(asked)
            set_process_title("API zygote")
            run_api_zygote(asked, lambda number, own: self._fork_child(request, lambda: speak(number, own)))

        def lead() -> None:
            close_all_but(asking, *itertools.chain(*ours))
            self._run_frontend(request, ApiServerLauncher(ours, waiting, asking))

        try:
            first = (functools.partial(speak, number, own) for number, own in enumerate(theirs))
            return self._fork_group(request, lead, [*first, replace])
        finally:
            close_all_but()

    def _fork_child(self, request: ForkRequest, body: Callable[[], None]) -> int:
        """The pid of a fork that does this and ends. Raises StartError."""
        parent = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:  # no memory, or too many processes: it will pass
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
            print(f"elastic-daemon {request.title}: {error}", file=sys.stderr, flush=True)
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
        from elastic_daemon.vllm_compat.config.rank import build_rank_config

        limit_handler_blocking()
        run_rank(
            build_rank_config(self._deployment.config, self._make_rank_plan(request, tp_worker_fds=worker_fds)), request
        )

    def _run_tp_worker(self, request: ForkRank, shard: int, fd: int) -> None:
        from elastic_daemon.rank.tensor_parallel.worker_process import run_tp_worker
        from elastic_daemon.vllm_compat.config.rank import build_rank_config

        limit_handler_blocking()
        run_tp_worker(
            build_rank_config(self._deployment.config, self._make_rank_plan(request, shard=shard)), request, fd
        )

    def _make_rank_plan(self, request: ForkRank, **shard_fields: Any) -> Any:
        from elastic_daemon.vllm_compat.rank_plan import RankPlan

        gpu, shard = 0, shard_fields.get("shard", 0)
        if self._deployment.ranks_per_gpu:
            uuid = request.gpus[shard] if request.gpus else None
            gpu = select_gpu(uuid, self._deployment.device_index(request.rank, shard), self._deployment.ranks_per_gpu)
        return RankPlan(
            request.rank,
            request.members,
            request.slots,
            request.scratch_dir,
            gpu,
            self._checkpoint,
            adapters=self._deployment.adapters,
            shards=request.tp_size or self._deployment.tp_size,
            incarnation=request.incarnation,
            **shard_fields,
        )

    def _run_frontend(self, request: ForkFrontend, servers: Any = None) -> None:
        from elastic_daemon.frontend.process import run_frontend

        self._require_tokenizer_files()
        limit_handler_blocking()
        run_frontend(self._deployment, request, servers)

    def _require_tokenizer_files(self) -> None:
        """A front end reads the tokenizer, long after the model was judged. Raises StartError for another one.

        It waits for files that cannot be read: to end again and again would end the daemon, which could not start.
        """
        retry_until_readable(self._side_files.verify)
        if self._checkpoint is not None:
            retry_until_readable(self._checkpoint.verify_metadata)


def _child_info(pid: int, request: ForkRequest, worker_pids: tuple[int, ...]) -> ChildInfo:
    if isinstance(request, ForkRank):
        return ChildInfo(pid, request.rank, request.incarnation, worker_pids)
    return ChildInfo(pid, worker_pids=worker_pids)


def _close_all(*sockets: socket.socket) -> None:
    for end in sockets:
        end.close()


def select_gpu(uuid: str | None, index: int, ranks_per_gpu: int = 1) -> int:
    """Have this process see its GPU, on which so many are `sharing`. Returns the index of its device."""
    device, environment = choose_device(uuid, index, os.environ.get(VISIBLE_DEVICES_ENV))
    os.environ.update(environment)
    for name, value in nccl_channel_env(ranks_per_gpu).items():
        os.environ.setdefault(name, value)
    return device


def has_cuda() -> bool:
    """Whether torch was built for it."""
    import torch

    return torch.version.cuda is not None


def require_cuda_uninitialized() -> None:
    """Raises StartError when this process has touched a GPU: its forks could not."""
    import torch

    if torch.cuda.is_initialized() or torch.cuda._is_in_bad_fork():
        raise StartError("parsing the flags initialized CUDA in the process that forks the ranks: this is a defect")


@contextmanager
def explain_env_errors() -> Iterator[None]:
    """vLLM and its libraries read variables when they are imported, and say only what value they cannot read."""
    try:
        yield
    except ValueError as error:
        theirs = sorted(name for name in os.environ if name.startswith(("VLLM_", "HF_", "TORCH_")))
        if not (names := [name for name in theirs if repr(os.environ[name]) in str(error)]):
            raise
        raise ConfigError(f"{' or '.join(names)}: vLLM cannot read its value ({summarize_error(error)})") from error


@explain_env_errors()
def import_engine() -> None:
    """Import what ranks and front end need, so that their forks find it in memory.

    Raises:
        ConfigError: vLLM is missing, cannot be imported, or is of another version.
    """
    if patches.claim("process.no_ray"):
        sys.modules.setdefault("ray", None)  # type: ignore[arg-type]
    check_version()  # first: with another vLLM the imports below fail in ways that say little
    # It warns of each start without Triton, which nobody misses on CPU. On GPUs vLLM has more to say of that.
    logging.getLogger("torch._library.triton").setLevel(logging.ERROR)
    try:
        if has_cuda():
            from elastic_daemon.patches import nvml

            nvml.install()
            devices.initial_pci_addresses()
        with breakable_cudagraph_imports():
            import elastic_daemon.frontend.api_servers.process
            import elastic_daemon.frontend.preload
            import elastic_daemon.frontend.process
            import elastic_daemon.rank.engine.core
            import elastic_daemon.rank.process
            import elastic_daemon.rank.tensor_parallel.worker_process
            import elastic_daemon.vllm_compat.config.build
            import elastic_daemon.vllm_compat.config.rank

            elastic_daemon.frontend.preload.preload_frontend_modules()
    except ImportError as error:
        raise missing_engine_error(error) from error


def main() -> None:
    """Entry point: `python -m elastic_daemon.zygote FD KEEPER_PID`."""
    descriptor, keeper = int(sys.argv[1]), int(sys.argv[2])
    die_with_parent(keeper)
    set_process_title("zygote")
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload, sent to all processes; forks and compilers inherit this
    reprieve = SigtermGrace()
    disable_core_dumps()
    pin_sources("elastic_daemon", "watchdog")  # forks import much of it by themselves, maybe after an upgrade
    configure_logging()
    gc.disable()  # until all is imported and configured: a tenth of the time goes into looking for garbage there
    broken: ElasticError | None = None
    try:
        import_engine()
    except ElasticError as error:
        broken = error
    Zygote(socket.socket(fileno=descriptor), broken, reprieve).run()


if __name__ == "__main__":
    main()
