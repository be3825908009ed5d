"""Finds the weights of the adapter version that a request names by its digest."""

from pathlib import Path

from tenacity import retry, retry_if_exception_type, stop_after_delay, wait_fixed
from vllm.lora.request import LoRARequest

from elastic_daemon.vllm_compat.lora import LoRAAdapter, open_adapter_copy
from elastic_daemon.vllm_compat.rank_plan import RankPlan

MIN_WEIGHT_BYTES = 2

_wait_for_file = retry(
    retry=retry_if_exception_type(FileNotFoundError), stop=stop_after_delay(2), wait=wait_fixed(0.05), reraise=True
)
"""A deleted runtime directory is restored within a second."""


class RankLoRARequest(LoRARequest):
    """vLLM 0.32 compares requests by name, and would load only one of two versions in a batch."""

    num_weights: int = 0

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LoRARequest) and self.lora_int_id == other.lora_int_id

    def __hash__(self) -> int:
        return hash(self.lora_int_id)


class AdapterVersions:
    """Those of `--lora-modules` are in the zygote's memory, and later ones in the node's runtime directory."""

    def __init__(self, plan: RankPlan) -> None:
        self._initial = {adapter.digest: adapter for adapter in plan.adapters}
        self._num_weights = {one.digest: sum(t.numel() for t in one.tensors.values()) for one in plan.adapters}
        self._directory = plan.adapters_dir
        self._ids: dict[str, int] = {}

    @_wait_for_file
    def admit(self, request: LoRARequest) -> RankLoRARequest:
        """Give a version the small id that vLLM needs. If it is missing, raise now, because a step would crash."""
        digest = request.lora_path
        num_weights = self._num_weights.get(digest) or self._locate(digest).stat().st_size // MIN_WEIGHT_BYTES
        lora_id = self._ids.setdefault(digest, len(self._ids) + 1)
        return RankLoRARequest(request.lora_name, lora_id, digest, num_weights=num_weights)

    @_wait_for_file
    def open(self, digest: str) -> LoRAAdapter:
        return self._initial.get(digest) or open_adapter_copy(self._locate(digest))

    def _locate(self, digest: str) -> Path:
        if self._directory is None:
            raise LookupError(f"this rank has no adapter with the digest {digest}")
        return Path(self._directory, digest)
