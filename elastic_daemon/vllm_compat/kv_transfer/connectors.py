"""Which of vLLM's connectors move blocks of the KV cache in and out of a rank, and which of them may.

A connector moves blocks beside the steps. When a fault cuts a step, the blocks that it was to fill hold nothing, some
are on their way out, and others on their way in. Only a connector that tells of each move whether it is complete, and
that can forget those which are not, serves the right blocks afterwards. There are two:

- vLLM's OffloadingConnector, as long as it keeps blocks in the memory of the rank (`offloading.py`): they end with it,
  and no other process finds them half written, or takes them for those of its own model.
- vLLM's NixlConnector, which reads what another server has computed (`remote_blocks.py`).
"""

from __future__ import annotations

import uuid
from argparse import Namespace
from dataclasses import replace
from typing import Final

import structlog
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.distributed.kv_transfer.kv_connector.v1.simple_cpu_offload_connector import DEFAULT_CPU_CAPACITY_BYTES
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.kv_offload.factory import OffloadingSpecFactory

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.kv_transfer import offloading
from elastic_daemon.vllm_compat.versions import V0_35

log = structlog.get_logger(__name__)

SIMPLE_OFFLOAD_CONNECTOR: Final = "SimpleCPUOffloadConnector"

OFFLOADING_HINT: Final = "give --kv-offloading-size to keep blocks in host memory"

NIXL_CONNECTOR_MODULE: Final = "elastic_daemon.vllm_compat.kv_transfer.nixl"
"""Not imported here: it loads NIXL."""

SAFE_LEASE_FRACTION: Final = 1 / 4
"""Of the time for which another server keeps blocks, the part that may pass before they are asked for, and again before
they are read. vLLM asks for them every sixth, and they are kept for two thirds more each time."""


def replace_simple_connector(transfer: KVTransferConfig) -> KVTransferConfig:
    """What asks for blocks in host memory by vLLM's simpler connector gets them by the other one."""
    extra = transfer.kv_connector_extra_config
    if transfer.kv_connector != SIMPLE_OFFLOAD_CONNECTOR or extra.get("kv_offload_backend", "cpu") != "cpu":
        return transfer
    size = extra.get("cpu_bytes_to_use_per_rank", extra.get("cpu_bytes_to_use", DEFAULT_CPU_CAPACITY_BYTES))
    kept = {"cpu_bytes_to_use": size, "offload_prompt_only": False}
    return replace(transfer, kv_connector="OffloadingConnector", kv_connector_extra_config=kept)


def unsupported_connector_reason(transfer: KVTransferConfig) -> str | None:
    """Why blocks cannot be moved as this asks for, None: they can."""
    name = transfer.kv_connector
    if name is None:
        return None
    if getattr(transfer, "enable_kv_checksum", False):  # since vLLM 0.36
        return "enable_kv_checksum: the sums of a step that is cut would be lost, or be of rubbish; leave it out"
    if children := transfer.kv_connector_extra_config.get("connectors"):
        reasons = (unsupported_connector_reason(KVTransferConfig(**child)) for child in children)
        return f"{name}: {next(filter(None, reasons), 'name the one connector by itself')}"
    try:
        connector = KVConnectorFactory.get_connector_class(transfer)
    except (ImportError, AttributeError, ValueError) as error:
        return f"{name}: {error}"
    if _is_remote_connector(connector):
        return _unsupported_remote_reason(transfer, connector)
    if transfer.kv_role != "kv_both":
        return f"{transfer.kv_role}: another server has the other half of each request, and nobody fences that"
    if not issubclass(connector, OffloadingConnector):
        return (
            f"{name}: it does not tell which blocks a fault has left unfinished, and would serve them; "
            f"{OFFLOADING_HINT}"
        )
    if OffloadingSpecFactory.get_spec_cls(transfer.kv_connector_extra_config) is not CPUOffloadingSpec:
        return (
            f"{name} with spec_name: blocks outside the memory of a rank would outlive it half written; "
            f"{OFFLOADING_HINT}"
        )
    return None


def _is_remote_connector(connector: type[KVConnectorBase_V1]) -> bool:
    return connector.get_handshake_metadata is not KVConnectorBase_V1.get_handshake_metadata


def _unsupported_remote_reason(transfer: KVTransferConfig, connector: type[KVConnectorBase_V1]) -> str | None:
    """The same of a connector that exchanges blocks with other servers."""
    from vllm.distributed import nixl_utils
    from vllm.distributed.kv_transfer.kv_connector.v1.nixl.connector import NixlPullConnector

    name = transfer.kv_connector
    if not issubclass(connector, NixlPullConnector):
        return f"{name}: other servers would write to blocks of a rank, and nobody tells them that a step was cut"
    if transfer.get_from_extra_config("bidirectional_kv_xfer", False):
        return f"{name} with bidirectional_kv_xfer: that both servers read each other's blocks is not tried"
    if nixl_utils.NixlWrapper is None:
        return f"{name}: it needs the package nixl, which cannot be imported here: `pip install nixl`"
    return None


def uses_remote_kv(transfer: KVTransferConfig | None) -> bool:
    """Whether this lets ranks read what other servers have computed. It has to be one that is not refused."""
    if transfer is None or transfer.kv_connector is None:
        return False
    return _is_remote_connector(KVConnectorFactory.get_connector_class(transfer))


def safe_lease_s(transfer: KVTransferConfig) -> float:
    """For how long blocks of another server are there for certain, if it does not hear that somebody wants them."""
    return float(transfer.get_from_extra_config("kv_lease_duration", 30)) * SAFE_LEASE_FRACTION


def is_kv_transfer_requested(args: Namespace) -> bool:
    return args.kv_offloading_size is not None or args.kv_transfer_config is not None


def adjust_kv_transfer_args(args: Namespace, device: str, *, experimental: bool = False) -> None:
    """Before vLLM makes its configuration. `experimental`: do not refuse what is only not proven.

    Raises ConfigError for what would serve wrong blocks after a loss.
    """
    if not is_kv_transfer_requested(args):
        return
    flag = "--kv-offloading-size" if args.kv_transfer_config is None else "--kv-transfer-config"
    transfer = args.kv_transfer_config
    if args.kv_offloading_size is not None:
        if args.kv_offloading_backend != "native":
            raise ConfigError(
                f"--kv-offloading-backend {args.kv_offloading_backend} is not supported: it keeps blocks in another "
                "process, where a rank that dies would leave some half written; leave it out"
            )
        if transfer is not None and unsupported_connector_reason(transfer) is None and uses_remote_kv(transfer):
            raise ConfigError(f"--kv-offloading-size with {transfer.kv_connector}: vLLM would forget the connector")
    else:
        args.kv_transfer_config = replace_simple_connector(transfer)
        if (why := unsupported_connector_reason(args.kv_transfer_config)) is not None:
            raise ConfigError(f"{flag} with {why}")
        if args.kv_transfer_config is not transfer:
            reason = "it keeps blocks in host memory too, and tells which are complete"
            log.warning(
                "flag_replaced", flag=f"{flag} {SIMPLE_OFFLOAD_CONNECTOR}", instead="OffloadingConnector", reason=reason
            )
        if uses_remote_kv(transfer):
            _adjust_remote_kv_args(args, device, experimental=experimental)


def _adjust_remote_kv_args(args: Namespace, device: str, *, experimental: bool) -> None:
    name = args.kv_transfer_config.kv_connector
    if args.tensor_parallel_size != 1:
        raise ConfigError(
            f"--kv-transfer-config with {name} and --tensor-parallel-size: other servers would have to meet each "
            "process of a rank, which is not tried"
        )
    transfer, on_gpus = args.kv_transfer_config, device != "cpu"
    if on_gpus and transfer.kv_role == "kv_both" and not experimental:  # as commands of servers that decode have it
        transfer.kv_role = "kv_consumer"
        log.warning(
            "flag_replaced",
            flag="--kv-transfer-config kv_role kv_both",
            instead=transfer.kv_role,
            reason="to prefill for other servers is not proven on GPUs: such requests get 400, or add --experimental",
        )
    unproven = {
        f"on GPUs with another vLLM than {V0_35}": on_gpus and not VLLM.scaled_down_models_tested,
        "to prefill on GPUs": on_gpus and transfer.is_kv_producer,
        "with --speculative-config": args.speculative_config is not None,
        "with --enable-lora": args.enable_lora,
    }
    for found in (what for what, given in unproven.items() if given):
        if not experimental:
            raise ConfigError(
                f"--kv-transfer-config with {name} is not proven {found}: --experimental takes it as it is"
            )
        log.warning("experimental", feature=f"{name} {found}")


def install_kv_connector(config: VllmConfig, device: str) -> None:
    """Have ranks use a connector that a fault does not confuse. Raises ConfigError."""
    transfer = config.kv_transfer_config
    if transfer is None:
        return
    if config.model_config.is_hybrid:
        raise ConfigError(
            f"{transfer.kv_connector}: states of recurrent layers are moved otherwise, which is not tried"
        )
    if uses_remote_kv(transfer):
        transfer.kv_connector, transfer.kv_connector_module_path = "NixlConnector", NIXL_CONNECTOR_MODULE
        # A rank that dies leaves others to compute its prompts, so they can do that for a server that dies, too.
        transfer.kv_load_failure_policy = "recompute"
    else:
        offloading.install_offloading_connector(transfer, device)


def assign_engine_id(config: VllmConfig) -> None:
    """Blocks of ranks with the same name would be in the same memory, or be taken for each other."""
    if config.kv_transfer_config is not None:
        config.kv_transfer_config.engine_id = uuid.uuid4().hex
