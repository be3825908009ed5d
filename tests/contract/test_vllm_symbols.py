"""The private parts of vLLM that the daemon relies on. A failure here shows what a new vLLM has changed."""

import ast
import contextlib
import importlib
import inspect
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import vllm
from vllm.distributed.eplb.eplb_state import EplbLayerState, EplbState
from vllm.model_executor.layers.fused_moe import modular_kernel
from vllm.model_executor.layers.fused_moe.router import base_router
from vllm.sampling_params import SamplingParams
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, EngineCoreRequest, FinishReason
from vllm.v1.engine.core import DPEngineCoreProc
from vllm.v1.engine.core_client import AsyncMPClient, MPClient
from vllm.v1.fault_tolerance import fault_tolerant_wrapper
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.engine.zmq_client import ZmqEngineClient
from elastic_daemon.patches.cpu import map_to_physical_and_record
from elastic_daemon.rank.distributed.epoch_groups import EpochCommunicator, EpochGroup
from elastic_daemon.rank.engine.core import ElasticEngineCore, ElasticFaultSentinel
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.requests.resume_request import get_resume_tokens, make_resume_params
from elastic_daemon.vllm_compat.versions import VERSION_BY_DEVICE, base_version, check_version
from tests.contract.vllm_symbols import RELIED_ON, ReliedOn
from tests.contract.vllm_symbols.source_calls import calls, syntax

pytestmark = pytest.mark.contract

ROOT = Path(__file__).parents[2]
VERSION = vllm.__version__


def resolve(symbol: str) -> Any:
    """Return the object with a dotted name. Class members are returned unbound."""
    parts = symbol.split(".")
    for length in range(len(parts), 0, -1):
        try:
            found: Any = importlib.import_module(".".join(parts[:length]))
        except ModuleNotFoundError:
            continue
        for name in parts[length:]:
            found = inspect.getattr_static(found, name)
        return found
    raise ModuleNotFoundError(symbol)


def assigned_to_self(function: Any) -> set[str]:
    """Return the attributes of `self` that a method assigns."""
    tree = syntax(function)
    targets = [
        target
        for node in ast.walk(tree)
        for target in (
            node.targets
            if isinstance(node, ast.Assign)
            else [node.target]
            if isinstance(node, ast.AnnAssign | ast.AugAssign)
            else []
        )
    ]
    flat = [t for target in targets for t in (target.elts if isinstance(target, ast.Tuple) else [target])]
    return {
        t.attr for t in flat if isinstance(t, ast.Attribute) and isinstance(t.value, ast.Name) and t.value.id == "self"
    }


def instance_attributes(cls: type) -> set[str]:
    """Return the class and instance attributes of a class."""
    names = set(dir(cls))
    for base in cls.__mro__:
        if base.__module__.startswith("vllm"):
            names |= inspect.get_annotations(base).keys()
            names |= {name for m in vars(base).values() if inspect.isfunction(m) for name in assigned_to_self(m)}
    return names


def test_version() -> None:
    check_version()
    assert base_version(VERSION) in VERSION_BY_DEVICE.values()


@pytest.mark.parametrize("version", ["0.31.0", "0.32.1", "0.35.0", "0.32.0.dev1+gabc", "1.0"])
@pytest.mark.parametrize("device", [None, "cuda"])
def test_another_version_is_refused_in_one_line(
    version: str, device: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vllm, "__version__", version)
    with pytest.raises(ConfigError) as error:
        check_version(device)
    text = str(error.value)
    assert version in text and "0.36.0" in text and "\n" not in text


def test_local_version_suffix_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vllm, "__version__", "0.32.0+cpu")
    check_version()


def test_latest_version_is_accepted_only_on_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vllm, "__version__", "0.36.0+cu130")
    check_version()
    check_version("cuda")
    with pytest.raises(ConfigError, match=r"vLLM 0\.32\.0 is needed with --device cpu"):
        check_version("cpu")


def test_cpu_version_is_refused_on_gpus(monkeypatch):
    monkeypatch.setattr(vllm, "__version__", "0.32.0+cu129")
    with pytest.raises(ConfigError, match=r"vLLM 0\.36\.0 is needed with --device cuda"):
        check_version("cuda")


@pytest.mark.parametrize(
    ("version", "accepted"), [("2.10.0", False), ("2.11.0a0+gitabc", True), ("2.14.0+cu130", True)]
)
def test_oldest_torch(monkeypatch, version, accepted):
    monkeypatch.setattr("torch.__version__", version)
    with contextlib.nullcontext() if accepted else pytest.raises(ConfigError, match=r"torch 2\.11"):
        check_version()


def test_a_missing_vllm_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "vllm", None)
    with pytest.raises(ConfigError, match=r"0\.32\.0"):
        check_version()


@pytest.mark.parametrize("relied_on", [one for one in RELIED_ON if one.holds_for(VERSION)], ids=lambda r: r.symbol)
def test_symbol(relied_on: ReliedOn) -> None:
    found = resolve(relied_on.symbol)
    if relied_on.parameters is not None:
        function = found.__func__ if isinstance(found, classmethod | staticmethod) else found
        assert tuple(inspect.signature(function).parameters) == relied_on.parameters
    if relied_on.attributes:
        assert set(relied_on.attributes) <= instance_attributes(found)


def test_symbols_are_listed_once_with_a_reason() -> None:
    for version in VERSION_BY_DEVICE.values():
        shapes = [(one.symbol, one.attributes) for one in RELIED_ON if one.holds_for(version)]
        assert len(shapes) == len(set(shapes))
    assert all(relied_on.why for relied_on in RELIED_ON)


def is_private(name: str) -> bool:
    return name.startswith("_") and name not in ("__init__", "__version__")


def private_names(path: Path) -> Iterator[str]:
    """Yield the private vLLM names that a module imports or reads."""
    tree = ast.parse(path.read_text())
    modules: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] == "vllm":
            modules |= {alias.asname or alias.name for alias in node.names}
            yield from (alias.name for alias in node.names if is_private(alias.name))
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            yield from [node.attr] if node.value.id in modules and is_private(node.attr) else []


def test_private_names_that_are_used_are_listed() -> None:
    listed = {relied_on.symbol.rpartition(".")[2] for relied_on in RELIED_ON}
    used = {name for path in (ROOT / "elastic_daemon").rglob("*.py") for name in private_names(path)}
    assert used, "the scan is broken"
    assert used <= listed, "add them to tests/contract/vllm_symbols/"


def test_engine_core_sets_every_attribute_of_the_replaced_constructor() -> None:
    wanted = assigned_to_self(DPEngineCoreProc.__init__)
    assert {"step_counter", "current_wave"} <= wanted
    assert wanted <= assigned_to_self(ElasticEngineCore.__init__)


def test_client_sets_every_attribute_of_the_replaced_constructors() -> None:
    wanted = assigned_to_self(MPClient.__init__) | assigned_to_self(AsyncMPClient.__init__)
    assert {"ctx", "resources", "outputs_queue"} <= wanted
    ours = (BaseEngineClient.__init__, ZmqEngineClient.__init__, ZmqEngineClient._set_membership)
    assert wanted <= set().union(*map(assigned_to_self, ours))


def test_group_sets_every_attribute_of_the_replaced_constructor() -> None:
    wanted = assigned_to_self(EpochGroup.__mro__[1].__init__)
    assert {"world_size", "rank_in_group"} <= wanted
    only_to_rebuild_or_send = {"group_ranks", "torch_distributed_backend", "use_device_communicator", "_pending_isends"}
    ours = assigned_to_self(EpochGroup.__init__) | assigned_to_self(EpochGroup.bind)
    assert wanted - only_to_rebuild_or_send <= ours


class Interrupted(Exception):
    pass


def test_busy_loop_passes_faults_to_the_sentinel_and_resumes() -> None:
    seen: list[Any] = []

    class Sentinel:
        engine_recovery_timeout_sec = ElasticFaultSentinel.engine_recovery_timeout_sec

        def __init__(self) -> None:
            self.resumed = threading.Event()
            self.resumed.set()

        def activate_cpu_group_timeouts(self) -> None:
            pass

        def on_fault(self, error: Exception) -> None:
            seen.append(error)

    turns = iter([Interrupted("first"), Interrupted("second"), SystemExit()])

    def loop(_: object) -> None:
        raise next(turns)

    core = SimpleNamespace(enable_fault_tolerance=True, ft_sentinel=Sentinel())
    with pytest.raises(SystemExit):
        fault_tolerant_wrapper(loop)(core)
    assert [str(error) for error in seen] == ["first", "second"]


def test_busy_loop_propagates_errors_from_the_sentinel() -> None:
    def on_fault(error: Exception) -> None:
        raise error

    def loop(_: object) -> None:
        raise Interrupted

    sentinel = SimpleNamespace(on_fault=on_fault, activate_cpu_group_timeouts=lambda: None)
    core = SimpleNamespace(enable_fault_tolerance=True, ft_sentinel=sentinel)
    with pytest.raises(Interrupted):
        fault_tolerant_wrapper(loop)(core)


def test_busy_loop_of_a_data_parallel_engine_is_wrapped() -> None:
    assert DPEngineCoreProc.run_busy_loop.__qualname__.startswith("fault_tolerant_wrapper.")


def request(params: SamplingParams) -> EngineCoreRequest:
    return EngineCoreRequest(
        request_id="r",
        prompt_token_ids=[1, 2, 3],
        mm_features=None,
        sampling_params=params,
        pooling_params=None,
        arrival_time=0.0,
        lora_request=None,
        cache_salt=None,
        data_parallel_rank=None,
    )


def test_output_of_a_resumed_request_survives_the_wire() -> None:
    params = SamplingParams(max_tokens=9, seed=3, extra_args={"own": [1]})
    sent = VLLM.to_wire_request(request(make_resume_params(params, [7, 8, 9])))
    received = MsgpackDecoder(EngineCoreRequest).decode(MsgpackEncoder().encode(sent))
    assert get_resume_tokens(received.sampling_params) == [7, 8, 9]
    assert received.sampling_params.extra_args["own"] == [1]
    assert (received.sampling_params.max_tokens, received.sampling_params.seed) == (9, 3)
    assert params.extra_args == {"own": [1]}, "the original parameters changed"


def test_a_fresh_request_has_no_output() -> None:
    received = MsgpackDecoder(EngineCoreRequest).decode(
        MsgpackEncoder().encode(VLLM.to_wire_request(request(SamplingParams())))
    )
    assert get_resume_tokens(received.sampling_params) == []
    assert get_resume_tokens(None) == []


def test_last_tokens_and_finish_come_in_one_output() -> None:
    sent = EngineCoreOutputs(
        engine_index=5,
        outputs=[
            EngineCoreOutput("a", [1, 2], finish_reason=FinishReason.LENGTH),
            EngineCoreOutput("b", [3]),
        ],
    )
    received = MsgpackDecoder(EngineCoreOutputs).decode(MsgpackEncoder().encode(sent))
    assert received.engine_index == 5
    assert [(o.request_id, o.new_token_ids, o.finished) for o in received.outputs] == [
        ("a", [1, 2], True),
        ("b", [3], False),
    ]


def test_scheduler_sends_tokens_and_finish_together() -> None:
    made = calls(Scheduler.update_from_output, "EngineCoreOutput")
    assert made
    for call in made:
        assert {"new_token_ids", "finish_reason"} <= {keyword.arg for keyword in call.keywords}


@pytest.mark.parametrize(("experts", "redundant"), [(8, 0), (8, 3), (16, 16), (4, 9)])
def test_first_physical_ids_are_the_logical_ones(experts: int, redundant: int) -> None:
    table = list(EplbState.build_initial_global_physical_to_logical_map(experts, redundant))
    assert table[:experts] == list(range(experts))
    assert len(table) == experts + redundant


def test_router_maps_ids_by_a_global_name_that_can_be_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_router, "eplb_map_to_physical_and_record", map_to_physical_and_record)
    load = torch.zeros(4, dtype=torch.int32)
    state = EplbLayerState(
        expert_load_view=load,
        logical_to_physical_map=torch.tensor([[3], [2], [1], [0]]),
        logical_replica_count=torch.ones(4, dtype=torch.long),
        should_record_tensor=torch.tensor(True),
        num_unpadded_tokens_tensors=[torch.tensor(1, dtype=torch.int32)],
    )
    router = SimpleNamespace(eplb_state=state)
    ids = torch.tensor([[0, 1], [2, 3]], dtype=torch.int32)
    mapped = base_router.BaseRouter._apply_eplb_mapping(router, ids)
    assert mapped.tolist() == [[3, 2], [1, 0]]
    assert load.tolist() == [0, 0, 1, 1], "the second token is padding"


def test_router_replacement_takes_the_parameters_of_the_original() -> None:
    listed = next(r for r in RELIED_ON if r.symbol.endswith(".eplb_map_to_physical_and_record"))
    assert tuple(inspect.signature(map_to_physical_and_record).parameters) == listed.parameters


def test_experts_are_applied_with_keywords() -> None:
    (made,) = (
        call
        for cls in vars(modular_kernel).values()
        if inspect.isclass(cls) and cls.__module__ == modular_kernel.__name__
        for function in vars(cls).values()
        if inspect.isfunction(function)
        for call in calls(function, "apply")
        if ast.unparse(call.func) == "self.fused_experts.apply"
        if any(keyword.arg == "topk_ids" for keyword in call.keywords)
    )
    assert made.args == []
    assert {"topk_ids", "topk_weights", "expert_map"} <= {keyword.arg for keyword in made.keywords}


@pytest.mark.parametrize("name", ["dispatch", "combine"])
def test_groups_forward_their_arguments_by_position(name: str) -> None:
    theirs = list(inspect.signature(getattr(EpochGroup, name)).parameters)
    ours = list(inspect.signature(getattr(EpochCommunicator, name)).parameters)
    assert ours[: len(theirs)] == theirs
    seen: list[Any] = []
    group = SimpleNamespace(device_communicator=SimpleNamespace(**{name: lambda *args, **kw: seen.append((args, kw))}))
    arguments = [object() for _ in theirs[1:]]
    getattr(EpochGroup, name)(group, *arguments)
    args, keywords = seen[0]
    assert inspect.signature(getattr(EpochCommunicator, name)).bind(None, *args, **keywords)
    assert [*args, *keywords.values()] == arguments
