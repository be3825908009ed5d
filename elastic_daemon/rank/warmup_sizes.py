"""The batch sizes that a rank warms up at startup, so that no kernel is compiled for the first time after a loss.

MoE kernels are specialized on the group's total tokens, on its initial number of expert slots (see
`experts/kernel_view.py`), and on whether sizes derived from these are multiples of 16. A smaller group has other token
counts, and clients are waiting for its first step. Other kernels depend on the rank's own tokens and requests, of which
a survivor has more than before.
"""

from elastic_daemon.checkpoint.size.moe_workspace import get_max_kernel_rows

MAX_WARMUP_RANK_LOSSES = 2

KERNEL_TOKEN_BUCKETS = (1, 2, 4, 8, 16, 24, 32, 48, 64, 96, 128, 256, 512, 1024, 1536, 2048, 3072, 4096)
"""Group token counts at which vLLM's tuned configs and defaults switch kernels. The last applies to all larger ones."""

TRITON_ALIGNMENT = 16  # Triton specializes a kernel for arguments that are multiples of this

# With CUDA graphs, all ranks pad to the same size: a multiple of GRAPH_SIZE_MULTIPLE, or one of SMALL_GRAPH_SIZES.
GRAPH_SIZE_MULTIPLE = 8
SMALL_GRAPH_SIZES = (1, 2, 4)


def get_warmup_group_sizes(group_size: int, min_size: int) -> tuple[int, ...]:
    """Return the group sizes to warm up, largest first. `min_size` ranks are needed to hold all experts."""
    return tuple(range(group_size, max(group_size - MAX_WARMUP_RANK_LOSSES, min_size, 1) - 1, -1))


def get_group_token_counts(group_size: int, max_tokens: int, num_experts: int, top_k: int) -> tuple[int, ...]:
    """Return the total token counts to warm up for a group whose ranks have at most `max_tokens` each.

    They cover both sides of each bucket boundary and each alignment class within a bucket, with and without CUDA
    graphs. `num_experts` is the number of slots that the kernels see.
    """
    counts, previous = {group_size * size for size in SMALL_GRAPH_SIZES}, 0
    for bucket in KERNEL_TOKEN_BUCKETS:
        eager = range(previous + 1, bucket + 1)
        graphs = [tokens for tokens in eager if tokens % (group_size * GRAPH_SIZE_MULTIPLE) == 0]
        for candidates in (eager, graphs):
            counts.update({_get_alignment_class(tokens, num_experts, top_k): tokens for tokens in candidates}.values())
        counts.add(bucket + 1)
        previous = bucket
    # A kernel gets fewer rows than there are ranks only in the last chunk of a large step.
    totals = (tokens if tokens >= group_size else get_max_kernel_rows(max_tokens) + tokens for tokens in counts)
    return tuple(sorted(tokens for tokens in totals if tokens <= group_size * max_tokens))


def get_local_token_counts(max_tokens: int) -> tuple[int, ...]:
    """Return one rank's token counts to warm up: the largest aligned and unaligned count of each bucket."""
    ends = {min(bucket, max_tokens) for bucket in (*KERNEL_TOKEN_BUCKETS, max_tokens)}
    return tuple(sorted({count for end in ends for count in (end, end - (end % TRITON_ALIGNMENT or 1)) if count}))


def _get_alignment_class(tokens: int, num_experts: int, top_k: int) -> tuple[bool, bool]:
    """Return whether the two sizes that a MoE kernel gets are aligned: the rows, and the padded rows.

    `moe_align_block_size` adds a partial block per expert, or uses a whole block per row if there are fewer rows than
    experts. All block sizes are aligned.
    """
    rows = tokens * top_k
    return rows % TRITON_ALIGNMENT == 0, rows < num_experts or (rows - num_experts) % TRITON_ALIGNMENT == 0
