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
from elastic_daemon.errors import ConfigError, ElasticError, StartError, engine_missing
from elastic_daemon.host.kept_sources import digest_of, keep_sources
from elastic_daemon.host.links.fabrics import warn_of_multicast, warn_of_unused_fabrics
from elastic_daemon.host.packages import NCCL, installed, require_installed
from elastic_daemon.host.rank_files import remove_files_of
from elastic_daemon.host.reaper import Reaper
from elastic_daemon.host.reprieve import Reprieve
from elastic_daemon.host.stacks import dump_no_core
from elastic_daemon.host.titles import set_title
from elastic_daemon.settings import umask
from elastic_daemon.settings.model_place import token_variables, with_access_hint
from elastic_daemon.telemetry.log_handlers import bound_handlers
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat import gpu_survey
from elastic_daemon.vllm_compat.checkpoint_identity import Checkpoint
from elastic_daemon.vllm_compat.complaints import complaint_of
from elastic_daemon.vllm_compat.devices import VISIBLE, choose_device, share_of_channels
from elastic_daemon.vllm_compat.graph_breaks import breakable_imports
from elastic_daemon.vllm_compat.side_files import SideFiles, when_readable
from elastic_daemon.vllm_compat.versions import check_version
from elastic_daemon.wire.codec import BadMessage, Decoder, encode
from elastic_daemon.wire.zygote_messages import (
    Configure,
    Fork,
    Forked,
    ForkFrontend,
    ForkRank,
    FromZygote,
    Judged,
    Living,
    LivingChild,
    ModelFiles,
    Reach,
    Reached,
    Reap,
    Reaped,
    Refused,
    TakeOver,
    TellFiles,
    ToZygote,
)
from watchdog.parent import die_with_parent


class Zygote:
    """Answers the supervisor's requests one at a time, in a process with a single thread.

    `broken`: why the engine cannot be used, which is then the answer to all of them.
    """

    def __init__(
        self, connection: socket.socket, broken: ElasticError | None = None, reprieve: Reprieve | None = None
    ) -> None:
        self._connection = connection
        self._reprieve = reprieve
        self._broken = broken
        self._deployment: Any = None
        self._checkpoint: Checkpoint | None = None
        self._side_files = SideFiles({}, {})
        self._snapshots: Any = None
        self._judged: Judged | None = None
        self._content: str | None = None
        """Of the checkpoint as it was at first: a supervisor that takes over asks again, whatever is there by then."""
        self._children: dict[int, Fork] = {}
        self._followers: dict[int, tuple[int, ...]] = {}
        self._reaper = Reaper()
        self._packages = installed()

    def run(self) -> None:
        questions = Decoder[ToZygote](ToZygote)
        with self._connection.makefile("rb") as lines:
            for line in filter(bytes.strip, lines):
                try:
                    question = questions.decode(line)
                except BadMessage:  # a supervisor has died in the middle of it
                    continue
                assert question is not None, "supervisor and zygote have the same messages"
                self._reaper.sweep()
                try:
                    if self._broken is not None:
                        raise self._broken
                    answer = self._answer(question)
                except ElasticError as error:
                    answer = Refused(with_access_hint(str(error)), error.exit_code)
                except (OSError, MemoryError) as error:  # it may pass, and all ranks would end with this process
                    answer = Refused(f"{type(error).__name__}: {error}", StartError.exit_code)
                self._connection.sendall(encode(answer))

    def _answer(self, question: ToZygote) -> FromZygote:
        match question:
            case Configure():
                os.environ.update(token_variables(question.arguments))
                with umask.as_at_first():
                    return self._configure(question)
            case Reach(path):
                return Reached(os.access(path, os.R_OK | os.W_OK | os.X_OK))
            case ForkRank() | ForkFrontend():
                return self._fork(question)
            case Reap(pid):
                return self._reap(pid)
            case TakeOver(token):
                living = (_living(pid, order, self._followers.get(pid, ())) for pid, order in self._children.items())
                return Living(token, self._judged, tuple(living))
            case TellFiles():
                return ModelFiles(self._files())
            case _:
                assert_never(question)

    def _reap(self, pid: int) -> Reaped:
        order, followers = self._children.pop(pid, None), self._followers.pop(pid, ())
        status = self._reaper.reap(pid, followers)
        if isinstance(order, ForkRank):
            remove_files_of(order, (pid, *followers))
        return Reaped(status)

    def _configure(self, wanted: Configure) -> Judged:
        from elastic_daemon.frontend.app_rehearsal import rehearse
        from elastic_daemon.rank.forkable import prepare_forks
        from elastic_daemon.rank.vocabulary import read_for_forks
        from elastic_daemon.vllm_compat.changed import changed
        from elastic_daemon.vllm_compat.checkpoint_pinning import named_checkpoint, pin, pin_drafting
        from elastic_daemon.vllm_compat.configure import configure
        from elastic_daemon.vllm_compat.lockstep import premises
        from elastic_daemon.vllm_compat.snapshots import Snapshots

        named = named_checkpoint(wanted.arguments)
        deployment = configure(
            wanted.arguments,
            wanted.ranks,
            wanted.survive_losses,
            wanted.device,
            wanted.ranks_per_gpu,
            wanted.max_ranks,
            experimental=wanted.experimental,
            one_host=wanted.one_host,
            commit=wanted.commit,
        )
        rehearse(deployment)
        prepare_forks(deployment.config)
        patches.check_targets(wanted.device)
        self._deployment = deployment
        model, load_config = deployment.config.model_config, deployment.config.load_config
        self._checkpoint = pin(model, named)
        self._side_files = SideFiles.of(deployment.args)
        self._snapshots = Snapshots(wanted.stall_s, lambda news: self._connection.sendall(encode(news)))
        directory = self._snapshots.add_model(model, load_config)
        if tokenizer := self._snapshots.add_tokenizer(model, load_config):
            with changed(model, tokenizer=tokenizer):
                read_for_forks(deployment.config)
        speculative = deployment.config.speculative_config
        if speculative is not None and (drafting := speculative.draft_model_config) and drafting is not model:
            pin_drafting(drafting, None if speculative.revision else model)
            self._snapshots.add_model(drafting, speculative.draft_load_config or load_config)
        refuse_forks_with_cuda()
        if has_cuda():
            gpu_survey.let_go()
            if wanted.max_ranks != 1:
                warn_of_multicast()
            if not wanted.one_host:
                warn_of_unused_fabrics()
        # Children share the heap as it is now; collecting it there would only copy its pages.
        gc.collect()
        gc.freeze()
        gc.enable()
        self._judged = Judged(
            deployment.model,
            deployment.experts,
            deployment.slots,
            deployment.shards,
            deployment.unproven_weights,
            deployment.widths,
            directory,
            str(model.revision or "") if self._checkpoint is None else "",
            (*premises(deployment.config), *self._own_premises()),
            {} if self._checkpoint is None else self._checkpoint.files,
        )
        return self._judged

    def _own_premises(self) -> Iterator[tuple[str, str]]:
        """Those that are not vLLM's. After an upgrade the first host's ranks have older code than a host that comes."""
        code = digest_of("elastic_daemon.rank") + digest_of("elastic_daemon.patches")
        yield "the code of the daemon's ranks, as of the last full start,", code
        yield from ((f"the version of {name}", it) for name, it in self._packages.items() if name in NCCL)
        yield from ((f"the digest of {flag}", digest) for flag, digest in self._side_files.digests.items())

    def _files(self) -> str:
        from elastic_daemon.vllm_compat.checkpoint_content import content_of

        config = self._deployment.config
        if config.lora_config is not None:
            raise ConfigError("--enable-lora: adapters are not compared between hosts yet: serve them from one host")
        if self._checkpoint is not None:
            self._content = self._content or content_of(self._checkpoint.directory)
            return self._content
        return f"{config.model_config.model} {config.model_config.revision}"

    def _fork(self, order: Fork) -> Forked:
        if self._deployment is None:
            raise ConfigError("fork before configure")
        if isinstance(order, ForkRank):
            if order.incarnation == 1 and order.host_copies_dir is not None:  # once for each start
                from elastic_daemon.vllm_compat.offloading import warn_of_shared_room

                warn_of_shared_room(self._deployment.config, order.scratch_dir)
            require_installed(self._packages)
            self._side_files.require()
            if (shards := order.shards or self._deployment.shards) > 1:
                return self._fork_shards(order, shards)
        if isinstance(order, ForkFrontend) and self._deployment.api_servers > 1:
            return self._fork_api_servers(order, self._deployment.api_servers)
        pid = self._child(order, lambda: self._rank(order) if isinstance(order, ForkRank) else self._frontend(order))
        self._children[pid] = order
        return Forked(pid)

    def _fork_shards(self, order: ForkRank, shards: int) -> Forked:
        """The engine core of a rank, and its followers, each with a socket between them."""
        pairs = [socket.socketpair() for _ in range(1, shards)]
        ours, theirs = zip(*pairs, strict=True)

        def follow(shard: int) -> None:
            _close(*ours, *theirs[: shard - 1], *theirs[shard:])  # or it would not see the end of the core
            self._follow(order, shard, theirs[shard - 1].detach())

        def lead() -> None:
            _close(*theirs)
            self._rank(order, tuple(end.detach() for end in ours))

        try:
            return self._fork_together(order, lead, [functools.partial(follow, shard) for shard in range(1, shards)])
        finally:
            _close(*ours, *theirs)

    def _fork_together(self, order: Fork, lead: Callable[[], None], followers: Sequence[Callable[[], None]]) -> Forked:
        """A child that does what `lead` does, and others that end with it. Raises StartError."""
        pids: list[int] = []
        try:
            for follow in followers:
                pids.append(self._child(order, follow))
            pid = self._child(order, lead)
        except StartError:
            self._reaper.end(pids)
            if isinstance(order, ForkRank):
                remove_files_of(order, pids)
            raise
        self._children[pid], self._followers[pid] = order, tuple(pids)
        return Forked(pid, tuple(pids))

    def _fork_api_servers(self, order: ForkFrontend, count: int) -> Forked:
        """The front end, processes that speak with its clients, and one that replaces them."""
        from elastic_daemon.frontend.admission import Waiting
        from elastic_daemon.frontend.api_process import run_api_process
        from elastic_daemon.frontend.api_zygote import ApiPool, Ends, ends, run_api_zygote

        ours, theirs = zip(*(ends() for _ in range(count)), strict=True)
        asking, asked = socket.socketpair(type=socket.SOCK_SEQPACKET)
        waiting = Waiting(count)

        def close_all_but(*own: socket.socket) -> None:
            """Or no process would see the end of another."""
            _close(*{asking, asked, *itertools.chain(*ours, *theirs)}.difference(own))

        def speak(number: int, own: Ends) -> None:
            close_all_but(*own)
            set_title(f"API server {number}")
            waiting.use(number)
            self._require_texts()
            bound_handlers()
            run_api_process(self._deployment, order, own, waiting)

        def replace() -> None:
            close_all_but(asked)
            set_title("API zygote")
            run_api_zygote(asked, lambda number, own: self._child(order, lambda: speak(number, own)))

        def lead() -> None:
            close_all_but(asking, *itertools.chain(*ours))
            self._frontend(order, ApiPool(ours, waiting, asking))

        try:
            first = (functools.partial(speak, number, own) for number, own in enumerate(theirs))
            return self._fork_together(order, lead, [*first, replace])
        finally:
            close_all_but()

    def _child(self, order: Fork, body: Callable[[], None]) -> int:
        """The pid of a fork that does this and ends. Raises StartError."""
        parent = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:  # no memory, or too many processes: it will pass
            raise StartError(f"the {order.title} cannot be forked: {error.strerror}") from error
        if pid == 0:
            self._become(parent, order, body)
        return pid

    def _become(self, parent: int, order: Fork, body: Callable[[], None]) -> NoReturn:
        code = 1
        try:
            die_with_parent(parent)
            self._connection.close()
            set_title(order.title)
            if self._reprieve is not None and isinstance(order, ForkRank):
                self._reprieve.claim()
            self._snapshots.use()
            body()
            code = 0
        except ElasticError as error:
            print(f"elastic-daemon {order.title}: {error}", file=sys.stderr, flush=True)
            code = error.exit_code
        except SystemExit as error:
            code = error.code if isinstance(error.code, int) else 1
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(code)

    def _rank(self, order: ForkRank, followers: tuple[int, ...] = ()) -> None:
        from elastic_daemon.rank.process import run_rank
        from elastic_daemon.vllm_compat.rank_config import for_rank

        bound_handlers()
        run_rank(for_rank(self._deployment.config, self._plan(order, followers=followers)), order)

    def _follow(self, order: ForkRank, shard: int, descriptor: int) -> None:
        from elastic_daemon.rank.following import run_follower
        from elastic_daemon.vllm_compat.rank_config import for_rank

        bound_handlers()
        run_follower(for_rank(self._deployment.config, self._plan(order, shard=shard)), order, descriptor)

    def _plan(self, order: ForkRank, **of_shard: Any) -> Any:
        from elastic_daemon.vllm_compat.rank_plan import RankPlan

        gpu, shard = 0, of_shard.get("shard", 0)
        if self._deployment.ranks_per_gpu:
            uuid = order.gpus[shard] if order.gpus else None
            gpu = use_gpu(uuid, self._deployment.gpu(order.rank, shard), self._deployment.ranks_per_gpu)
        return RankPlan(
            order.rank,
            order.members,
            order.slots,
            order.scratch_dir,
            gpu,
            self._checkpoint,
            adapters=self._deployment.adapters,
            shards=order.shards or self._deployment.shards,
            incarnation=order.incarnation,
            **of_shard,
        )

    def _frontend(self, order: ForkFrontend, servers: Any = None) -> None:
        from elastic_daemon.frontend.frontend import run_frontend

        self._require_texts()
        bound_handlers()
        run_frontend(self._deployment, order, servers)

    def _require_texts(self) -> None:
        """A front end reads the tokenizer, long after the model was judged. Raises StartError for another one.

        It waits for files that cannot be read: to end again and again would end the daemon, which could not start.
        """
        when_readable(self._side_files.require)
        if self._checkpoint is not None:
            when_readable(self._checkpoint.require_texts)


def _living(pid: int, order: Fork, followers: tuple[int, ...]) -> LivingChild:
    if isinstance(order, ForkRank):
        return LivingChild(pid, order.rank, order.incarnation, followers)
    return LivingChild(pid, followers=followers)


def _close(*ends: socket.socket) -> None:
    for end in ends:
        end.close()


def use_gpu(uuid: str | None, index: int, sharing: int = 1) -> int:
    """Have this process see its GPU, on which so many are `sharing`. Returns the index of its device."""
    device, environment = choose_device(uuid, index, os.environ.get(VISIBLE))
    os.environ.update(environment)
    for name, value in share_of_channels(sharing).items():
        os.environ.setdefault(name, value)
    return device


def has_cuda() -> bool:
    """Whether torch was built for it."""
    import torch

    return torch.version.cuda is not None


def refuse_forks_with_cuda() -> None:
    """Raises StartError when this process has touched a GPU: its forks could not."""
    import torch

    if torch.cuda.is_initialized() or torch.cuda._is_in_bad_fork():
        raise StartError("parsing the flags initialized CUDA in the process that forks the ranks: this is a defect")


@contextmanager
def naming_variables() -> Iterator[None]:
    """vLLM and its libraries read variables when they are imported, and say only what value they cannot read."""
    try:
        yield
    except ValueError as error:
        theirs = sorted(name for name in os.environ if name.startswith(("VLLM_", "HF_", "TORCH_")))
        if not (names := [name for name in theirs if repr(os.environ[name]) in str(error)]):
            raise
        raise ConfigError(f"{' or '.join(names)}: vLLM cannot read its value ({complaint_of(error)})") from error


@naming_variables()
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
            gpu_survey.first_slots()
        with breakable_imports():
            import elastic_daemon.frontend.api_process
            import elastic_daemon.frontend.forkable
            import elastic_daemon.frontend.frontend
            import elastic_daemon.rank.core
            import elastic_daemon.rank.following
            import elastic_daemon.rank.process
            import elastic_daemon.vllm_compat.configure
            import elastic_daemon.vllm_compat.rank_config

            elastic_daemon.frontend.forkable.import_needed()
    except ImportError as error:
        raise engine_missing(error) from error


def main() -> None:
    """Entry point: `python -m elastic_daemon.zygote FD KEEPER_PID`."""
    descriptor, keeper = int(sys.argv[1]), int(sys.argv[2])
    die_with_parent(keeper)
    set_title("zygote")
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload, sent to all processes; forks and compilers inherit this
    reprieve = Reprieve()
    dump_no_core()
    keep_sources("elastic_daemon", "watchdog")  # forks import much of it by themselves, maybe after an upgrade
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
