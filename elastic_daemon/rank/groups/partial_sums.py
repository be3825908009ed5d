"""What a rank has to say of all tokens, on its way from an expert layer to the collective that brings it home.

vLLM hands on one tensor of the model's type. A layer that has added more exactly than this type leaves its sums here.
"""

from __future__ import annotations

import structlog
import torch
from vllm.distributed.parallel_state import GroupCoordinator

log = structlog.get_logger(__name__)


class PartialSums:
    """Layers run one after the other, and each sends home what it has added. `wanted`: exact sums, of all of them."""

    def __init__(self) -> None:
        self.wanted = False
        self.shards: GroupCoordinator | None = None
        """The processes of this rank, if it has several."""
        self._left: tuple[torch.Tensor, torch.Tensor] | None = None

    def leave(self, rounded: torch.Tensor, exact: torch.Tensor) -> None:
        if self.shards is not None:
            exact = _of_whole_rank(exact, self.shards)
            rounded.copy_(exact)
        self._left = rounded, exact

    def take(self, rounded: torch.Tensor) -> torch.Tensor:
        """The sums behind what a layer has put out: exact ones if it has left any, else `rounded` itself."""
        left, self._left = self._left, None
        if left is not None and left[0].data_ptr() == rounded.data_ptr() and left[1].shape == rounded.shape:
            return left[1]
        if self.wanted:
            self.wanted = False  # once is enough
            log.warning("tokens_may_differ", reason="these expert kernels round what a rank adds, whose experts change")
        return rounded


def _of_whole_rank(sums: torch.Tensor, shards: GroupCoordinator) -> torch.Tensor:
    """Most layers add over the shards of a rank last, when each has rounded what its experts say. So shards add first,
    and each keeps some columns of the result: what it rounds is then the same whichever experts it holds."""
    whole = shards.device_communicator.all_reduce(sums)
    own, columns = torch.zeros_like(whole), slice(shards.rank_in_group, None, shards.world_size)
    own[:, columns] = whole[:, columns]
    return own


partial_sums = PartialSums()
"""Of this process."""
