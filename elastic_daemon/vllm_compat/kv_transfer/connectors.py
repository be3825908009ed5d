"""Accept only the KV connectors that stay correct across an aborted step, and install the daemon's subclasses of them.

A connector transfers blocks concurrently with steps. After an abort, some blocks are unwritten and others are in
transit, so the connector must report each transfer's completion and be able to cancel the rest. Two can:

- OffloadingConnector (`offloading.py`), if the blocks stay in the rank's own memory. They then die with the rank, and
  no other process can find them half written or mistake them for its own model's.
- NixlConnector (`nixl.py`), which pulls blocks from a prefill server.
"""

import uuid
from argparse import Namespace
from dataclasses import replace
from typing import Final

from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.distributed.kv_transfer.kv_connector.v1.simple_cpu_offload_connector import DEFAULT_CPU_CAPACITY_BYTES
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.kv_offload.factory import OffloadingSpecFactory

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.config.flag_warnings import require_experimental, warn_replaced
from elastic_daemon.vllm_compat.kv_transfer import offloading

SIMPLE_OFFLOAD_CONNECTOR: Final = "SimpleCPUOffloadConnector"

OFFLOADING_HINT: Final = "use --kv-offloading-size to keep blocks in host memory"

NIXL_CONNECTOR_MODULE: Final = "elastic_daemon.vllm_compat.kv_transfer.nixl"
"""Not imported here, because importing it loads NIXL."""

SAFE_LEASE_FRACTION: Final = 1 / 4
"""The part of a remote lease that may pass before the first heartbeat, and again before the read. vLLM sends a
heartbeat every sixth of the lease, and each one extends it by two thirds."""


def replace_simple_connector(transfer: KVTransferConfig) -> KVTransferConfig:
    """Translate a SimpleCPUOffloadConnector config to the equivalent OffloadingConnector config."""
    extra = transfer.kv_connector_extra_config
    if transfer.kv_connector != SIMPLE_OFFLOAD_CONNECTOR or extra.get("kv_offload_backend", "cpu") != "cpu":
        return transfer
    size = extra.get("cpu_bytes_to_use_per_rank", extra.get("cpu_bytes_to_use", DEFAULT_CPU_CAPACITY_BYTES))
    options = {"cpu_bytes_to_use": size, "offload_prompt_only": False}
    return replace(transfer, kv_connector="OffloadingConnector", kv_connector_extra_config=options)


def unsupported_connector_reason(transfer: KVTransferConfig) -> str | None:
    """Return why this config is unsupported, or None if it is supported."""
    name = transfer.kv_connector
    if name is None:
        return None
    if getattr(transfer, "enable_kv_checksum", False):  # Since vLLM 0.36.
        return "enable_kv_checksum: an aborted step's checksums would be lost or wrong; remove it"
    if children := transfer.kv_connector_extra_config.get("connectors"):
        reasons = (unsupported_connector_reason(KVTransferConfig(**child)) for child in children)
        return f"{name}: {next(filter(None, reasons), 'specify the single connector directly')}"
    try:
        connector = KVConnectorFactory.get_connector_class(transfer)
    except (ImportError, AttributeError, ValueError) as error:
        return f"{name}: {error}"
    if _is_remote_connector(connector):
        return _unsupported_remote_reason(transfer, connector)
    if transfer.kv_role != "kv_both":
        return f"{transfer.kv_role}: another server handles half of each request, and it cannot be fenced"
    if not issubclass(connector, OffloadingConnector):
        return f"{name}: it would serve blocks that a fault left incomplete; {OFFLOADING_HINT}"
    if OffloadingSpecFactory.get_spec_cls(transfer.kv_connector_extra_config) is not CPUOffloadingSpec:
        return f"{name} with spec_name: half-written blocks would outlive a lost rank; {OFFLOADING_HINT}"
    return None


def _is_remote_connector(connector: type[KVConnectorBase_V1]) -> bool:
    return connector.get_handshake_metadata is not KVConnectorBase_V1.get_handshake_metadata


def _unsupported_remote_reason(transfer: KVTransferConfig, connector: type[KVConnectorBase_V1]) -> str | None:
    from vllm.distributed import nixl_utils
    from vllm.distributed.kv_transfer.kv_connector.v1.nixl.connector import NixlPullConnector

    name = transfer.kv_connector
    if not issubclass(connector, NixlPullConnector):
        return f"{name}: other servers would keep writing to a rank's blocks after a step is aborted"
    if transfer.get_from_extra_config("bidirectional_kv_xfer", False):
        return f"{name} with bidirectional_kv_xfer: this is not tested"
    if nixl_utils.NixlWrapper is None:
        return f"{name}: the nixl package cannot be imported; run `pip install nixl`"
    return None


def uses_remote_kv(transfer: KVTransferConfig | None) -> bool:
    """Return True if a supported config exchanges blocks with other servers."""
    if transfer is None or transfer.kv_connector is None:
        return False
    return _is_remote_connector(KVConnectorFactory.get_connector_class(transfer))


def safe_lease_s(transfer: KVTransferConfig) -> float:
    """Return how long remote blocks are certain to stay valid without a heartbeat."""
    return float(transfer.get_from_extra_config("kv_lease_duration", 30)) * SAFE_LEASE_FRACTION


def is_kv_transfer_requested(args: Namespace) -> bool:
    return args.kv_offloading_size is not None or args.kv_transfer_config is not None


def adjust_kv_transfer_args(args: Namespace, device: str, *, experimental: bool = False) -> None:
    """Refuse KV transfer flags that would serve wrong blocks after a loss, before vLLM builds its config."""
    if not is_kv_transfer_requested(args):
        return
    transfer = args.kv_transfer_config
    if args.kv_offloading_size is not None:
        if args.kv_offloading_backend != "native":
            raise ConfigError(
                f"--kv-offloading-backend {args.kv_offloading_backend} is not supported: it keeps blocks in another "
                "process, where a lost rank would leave some half written; remove it"
            )
        if transfer is not None and unsupported_connector_reason(transfer) is None and uses_remote_kv(transfer):
            raise ConfigError(f"--kv-offloading-size with {transfer.kv_connector}: vLLM would ignore the connector")
    else:
        args.kv_transfer_config = replace_simple_connector(transfer)
        if (problem := unsupported_connector_reason(args.kv_transfer_config)) is not None:
            raise ConfigError(f"--kv-transfer-config with {problem}")
        if args.kv_transfer_config is not transfer:
            reason = "it also keeps blocks in host memory, and it reports which are complete"
            warn_replaced(f"--kv-transfer-config {SIMPLE_OFFLOAD_CONNECTOR}", "OffloadingConnector", reason)
        if uses_remote_kv(transfer):
            _adjust_remote_kv_args(args, device, experimental=experimental)


def _adjust_remote_kv_args(args: Namespace, device: str, *, experimental: bool) -> None:
    name = args.kv_transfer_config.kv_connector
    if args.tensor_parallel_size != 1:
        raise ConfigError(f"--kv-transfer-config with {name} and --tensor-parallel-size is not tested")
    transfer, on_gpus = args.kv_transfer_config, device != "cpu"
    if on_gpus and transfer.kv_role == "kv_both" and not experimental:  # Published decode commands use kv_both.
        transfer.kv_role = "kv_consumer"
        reason = "the prefill role is not tested on GPUs: such requests get status 400, unless you add --experimental"
        warn_replaced("--kv-transfer-config kv_role kv_both", transfer.kv_role, reason)
    untested = {
        "for prefill on GPUs": on_gpus and transfer.is_kv_producer,
        "with --speculative-config": args.speculative_config is not None,
        "with --enable-lora": args.enable_lora,
    }
    for condition, applies in untested.items():
        if applies:
            problem = f"--kv-transfer-config with {name} is not tested {condition}"
            require_experimental(f"{name} {condition}", problem, experimental=experimental)


def install_kv_connector(config: VllmConfig, device: str) -> None:
    """Replace the configured connector with the daemon's fault-tolerant subclass."""
    transfer = config.kv_transfer_config
    if transfer is None:
        return
    if config.model_config.is_hybrid:
        raise ConfigError(f"{transfer.kv_connector}: transferring the state of recurrent layers is not tested")
    if uses_remote_kv(transfer):
        transfer.kv_connector, transfer.kv_connector_module_path = "NixlConnector", NIXL_CONNECTOR_MODULE
        # Ranks already recompute the prompts of a lost rank, so they can do the same for a lost prefill server.
        transfer.kv_load_failure_policy = "recompute"
    else:
        offloading.install_offloading_connector(transfer, device)


def assign_engine_id(config: VllmConfig) -> None:
    """Give a rank a unique engine id. Ranks with the same id would share offloading memory or be confused by peers."""
    if config.kv_transfer_config is not None:
        config.kv_transfer_config.engine_id = uuid.uuid4().hex
