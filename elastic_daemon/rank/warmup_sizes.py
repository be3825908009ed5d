"""Which steps a rank rehearses while it starts, so that no kernel is compiled for the first time after a death.

Kernels of the expert layers are chosen and compiled by how many tokens a group brings together, by how many expert
slots it had at the start (`experts/kernel_view.py`), and by whether numbers that follow from these are multiples of 16.
A group that has lost a rank has other numbers of tokens, and its first step is the one that clients wait for.

Kernels of the other layers and of the logits go by the rank's own tokens and requests, of which a survivor has more
than it ever had.
"""

from __future__ import annotations

MAX_WARMUP_RANK_LOSSES = 2
"""A rank rehearses its group, and the ones with up to so many members fewer."""

KERNEL_TOKEN_BUCKETS = (1, 2, 4, 8, 16, 24, 32, 48, 64, 96, 128, 256, 512, 1024, 1536, 2048, 3072, 4096)
"""Numbers of tokens of a group at which vLLM's tuned tables and defaults choose another kernel; the largest holds for
all above it."""

TRITON_ALIGNMENT = 16
"""Triton compiles a kernel anew for an argument that this divides."""

GRAPH_SIZE_MULTIPLE = 8
"""A rank whose step is a CUDA graph has a multiple of so many tokens, as all others have then, or one of FEW."""
SMALL_GRAPH_SIZES = (1, 2, 4)


def get_warmup_group_sizes(group_size: int, min_size: int) -> tuple[int, ...]:
    """Sizes to rehearse, `members` first. `fewest`: members whose slots hold all experts."""
    return tuple(range(group_size, max(group_size - MAX_WARMUP_RANK_LOSSES, min_size, 1) - 1, -1))


def get_group_token_counts(group_size: int, max_tokens: int, num_experts: int, top_k: int) -> tuple[int, ...]:
    """Tokens of all `members` ranks together, `most` of each at most, on both sides of each of TOKENS, and between two
    of these with each alignment, of any steps and of those that are graphs. `experts`: slots that kernels know of;
    `chosen`: experts of a token."""
    found, last = {group_size * each for each in SMALL_GRAPH_SIZES}, 0
    for total in KERNEL_TOKEN_BUCKETS:
        steps = range(last + 1, total + 1)
        graphs = [tokens for tokens in steps if tokens % (group_size * GRAPH_SIZE_MULTIPLE) == 0]
        for some in (steps, graphs):
            found.update({_get_alignment_class(tokens, num_experts, top_k): tokens for tokens in some}.values())
        found.add(total + 1)
        last = total
    return tuple(sorted(tokens for tokens in found if group_size <= tokens <= group_size * max_tokens))


def get_local_token_counts(max_tokens: int) -> tuple[int, ...]:
    """Tokens of one rank: up to each of TOKENS and up to `most`, the largest number of each alignment."""
    ends = {min(total, max_tokens) for total in (*KERNEL_TOKEN_BUCKETS, max_tokens)}
    return tuple(sorted({one for end in ends for one in (end, end - (end % TRITON_ALIGNMENT or 1)) if one}))


def _get_alignment_class(tokens: int, num_experts: int, top_k: int) -> tuple[bool, bool]:
    """Of the two numbers that a kernel gets: rows, and rows with room for a part of a block for each expert, as
    `moe_align_block_size` of vLLM has it; of a whole block for each row, if there are fewer. All blocks are multiples
    of ALIGNED."""
    rows = tokens * top_k
    return rows % TRITON_ALIGNMENT == 0, rows < num_experts or (rows - num_experts) % TRITON_ALIGNMENT == 0
