"""Sums of expert outputs that do not depend on which ranks hold the experts.

Expert outputs have 8 or 11 significant bits, so float64 holds their sum exactly, in any order. Only the final sum is
rounded, on the rank that owns the token. The combine step then sends four times the bytes, so exact sums are used only
with `VLLM_BATCH_INVARIANT=1`.
"""

import structlog
import torch
from vllm import envs
from vllm.distributed.parallel_state import GroupCoordinator
from vllm.model_executor.layers.fused_moe.experts.triton_moe import TritonExperts
from vllm.triton_utils import tl, triton

from elastic_daemon import patches

log = structlog.get_logger(__name__)

BLOCK_SIZE = 1024


class PartialSums:
    """Carries a layer's float64 sums to the combine collective, since vLLM passes on only the rounded tensor.

    Layers run one after another, so one entry is enough.
    """

    def __init__(self) -> None:
        self.exact = False
        """True if every MoE layer should produce exact sums."""
        self.tp_group: GroupCoordinator | None = None
        """Set if the rank uses tensor parallelism."""
        self._pending: tuple[torch.Tensor, torch.Tensor] | None = None

    def put(self, rounded: torch.Tensor, exact: torch.Tensor) -> None:
        if self.tp_group is not None:
            exact = _reduce_over_shards(exact, self.tp_group)
            rounded.copy_(exact)
        self.keep(rounded, exact)

    def keep(self, rounded: torch.Tensor, exact: torch.Tensor) -> None:
        """Like `put`, for sums that have been through it in chunks."""
        self._pending = rounded, exact

    def take(self, rounded: torch.Tensor) -> torch.Tensor:
        """Return the exact sums that belong to a layer's output, or the output itself if the layer stored none."""
        pending, self._pending = self._pending, None
        if pending is not None and pending[0].data_ptr() == rounded.data_ptr() and pending[1].shape == rounded.shape:
            return pending[1]
        if self.exact:
            self.exact = False  # warn only once
            log.warning("tokens_may_differ", reason="these MoE kernels round per rank, so results depend on placement")
        return rounded


partial_sums = PartialSums()


def _reduce_over_shards(sums: torch.Tensor, tp_group: GroupCoordinator) -> torch.Tensor:
    """Most layers all-reduce over TP shards after each shard has rounded. Reduce first instead, and keep a fixed subset
    of the columns in each shard: what a shard rounds then does not depend on its experts."""
    total = tp_group.device_communicator.all_reduce(sums)
    own, columns = torch.zeros_like(total), slice(tp_group.rank_in_group, None, tp_group.world_size)
    own[:, columns] = total[:, columns]
    return own


def install() -> None:
    """Make the Triton MoE kernels sum exactly if batch invariance is on."""
    if envs.VLLM_BATCH_INVARIANT:
        patches.apply("invariance.exact_moe_sum", TritonExperts, moe_sum=exact_moe_sum)
        partial_sums.exact = True


def is_used_by(experts: object) -> bool:
    """Return whether a GPU kernel produces exact sums."""
    return getattr(type(experts), "moe_sum", None) is exact_moe_sum


def exact_moe_sum(
    _: TritonExperts,
    outputs: torch.Tensor,
    total: torch.Tensor,
    topk_ids: torch.Tensor | None = None,
    expert_map: torch.Tensor | None = None,
) -> None:
    """Sum `outputs` [tokens, top_k, width] into `total`. Rows of experts that are not local are undefined."""
    tokens, top_k, width = outputs.shape
    exact = torch.empty((tokens, width), dtype=torch.float64, device=outputs.device)
    if tokens:
        grid = (tokens, triton.cdiv(width, BLOCK_SIZE))
        _add[grid](outputs, topk_ids, expert_map, exact, total, top_k, width, expert_map is not None, BLOCK_SIZE)
    partial_sums.put(total, exact)


@triton.jit
def _add(outputs, topk_ids, expert_map, exact, total, top_k, width, mapped: tl.constexpr, block: tl.constexpr):  # type: ignore[no-untyped-def]
    token = tl.program_id(0).to(tl.int64)
    column = tl.program_id(1) * block + tl.arange(0, block)
    inside = column < width
    added = tl.zeros([block], tl.float64)
    for choice in range(top_k):
        mask = inside
        if mapped:
            expert = tl.load(topk_ids + token * top_k + choice)
            slot = tl.load(expert_map + expert, mask=expert >= 0, other=-1)
            mask = inside & (slot >= 0)
        part = tl.load(outputs + (token * top_k + choice) * width + column, mask=mask, other=0.0)
        added += part.to(tl.float64)
    tl.store(exact + token * width + column, added, mask=inside)
    tl.store(total + token * width + column, added.to(tl.float32).to(total.dtype.element_ty), mask=inside)
