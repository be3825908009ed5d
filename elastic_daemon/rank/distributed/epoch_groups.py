"""vLLM group coordinators that survive membership changes.

vLLM keeps references to its DP, EP and EPLB groups in layers, managers and metadata. So each `EpochGroup` is created
once per process, and every epoch binds it to new process groups, one for CPU tensors and one for device tensors. A
regroup then leaves no stale references inside vLLM.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from vllm.distributed import parallel_state
from vllm.distributed.parallel_state import GraphCaptureContext, GroupCoordinator
from vllm.forward_context import get_forward_context
from vllm.v1.worker.dp_utils import skip_dp_coordination

from elastic_daemon.patches.exact_sums import partial_sums
from elastic_daemon.rank.distributed.hierarchical import HierarchicalExchange
from elastic_daemon.rank.distributed.host_group import CompletedWork, HostProcessGroup
from elastic_daemon.vllm_compat.devices import is_accelerator

NO_EXPERT = -1  # vLLM's expert id for padding tokens; kernels skip it
TENSOR_ALIGNMENT = 512  # bytes, for tensors that share an allocation: kernels expect the alignment of torch's allocator
ROW_ALIGNMENT = 16  # NCCL copies a rank's part byte by byte if it is misaligned, as per-token scales would make it

GATHER_FILL_BYTE = 0x80
"""Prefills a gather's output, and remains if the gather is aborted or skipped. As an id it is negative, so no expert;
as a float of any width it is almost zero. Zeros would route the tokens of all ranks to expert 0, several times each,
and the recovery would wait for the rank that holds it."""

LARGE_GATHER_BYTES = 32 << 20
"""Gathered hidden states of this size are neither prefilled nor packed, which for long prompts would copy gigabytes per
layer. If their gather is skipped, so is that of the ids, and no expert reads them."""


class EpochConnections(Protocol):
    """The connections between the members of one epoch."""

    host: HostProcessGroup  # for CPU tensors, such as the state that engines synchronize

    @property
    def device(self) -> Any:
        """The process group for device tensors. On CPU it is `host`."""

    def abort(self) -> int:
        """Unblock every thread that is in a collective, and return how many connections were open. Thread-safe."""

    def close(self) -> None:
        """Abort and release the connections. Call this from the thread that starts the collectives."""


@dataclass(frozen=True)
class PlaceholderProcessGroup:
    """Stands in for a process group that does not exist yet. Building layers needs only its size and rank."""

    group_size: int
    group_rank: int

    def size(self) -> int:
        return self.group_size

    def rank(self) -> int:
        return self.group_rank


@dataclass(frozen=True)
class WarmupProcessGroup(PlaceholderProcessGroup):
    """Simulates peers that mirror this rank, so that it can warm up alone with the shapes of a real group."""

    num_short_ranks: int = 0  # peers that have one token less, to simulate an uneven step

    def adjust_token_counts(self, counts: list[int]) -> list[int]:
        short_ranks = {(self.group_rank + 1 + i) % self.group_size for i in range(self.num_short_ranks)}
        return [count - (rank in short_ranks) for rank, count in enumerate(counts)]

    def _allgather_base(self, output: torch.Tensor, tensor: torch.Tensor) -> CompletedWork:
        output.view(self.group_size, *tensor.shape).copy_(tensor.expand(self.group_size, *tensor.shape))
        return CompletedWork()

    def allgather_batch(self, outputs: Sequence[torch.Tensor], tensors: Sequence[torch.Tensor]) -> CompletedWork:
        for output, tensor in zip(outputs, tensors, strict=True):
            self._allgather_base(output, tensor)
        return CompletedWork()

    def allgatherv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> CompletedWork:
        torch.cat([tensor[:count] for count in counts], out=output)
        return CompletedWork()

    def reduce_scatterv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> CompletedWork:
        torch.mul(tensor.split_with_sizes(counts)[self.group_rank], self.group_size, out=output)
        return CompletedWork()

    def allreduce(self, tensors: list[torch.Tensor]) -> CompletedWork:
        for tensor in tensors:
            tensor.mul_(self.group_size)
        return CompletedWork()


class EpochCommunicator:
    """Expert-parallel dispatch and combine for groups of any size, including one.

    vLLM's CPU communicator lacks `all_gatherv` and `reduce_scatterv`, and its all2all managers are bound to the initial
    groups. Here dispatch sends hidden states, weights and ids in one collective (two in a large uneven step), and
    combine takes one more. Neither pads, because one rank may have a prompt of thousands of tokens while most have few.
    """

    def __init__(self, group: EpochGroup) -> None:
        self._group = group
        self.all2all_manager = self
        self.support_fault_tolerance = False  # vLLM's own mechanism, which masks ranks inside kernels

    @property
    def world_size(self) -> int:
        return self._group.world_size

    def destroy(self) -> None:
        """Do nothing: the epoch's connections own all resources."""

    def _token_counts(self, num_tokens: int) -> list[int]:
        metadata = get_forward_context().dp_metadata
        if metadata is None:
            return [num_tokens] * self.world_size
        counts = metadata.get_chunk_sizes_across_dp_rank()
        assert counts is not None and len(counts) == self.world_size
        group = self._group.device_group
        return group.adjust_token_counts(counts) if isinstance(group, WarmupProcessGroup) else counts

    def _get_hierarchical(self, tensor: torch.Tensor) -> HierarchicalExchange | None:
        """Return the two-stage exchange for CPU tensors. NCCL's rings already enter each node only once."""
        return None if is_accelerator(tensor.device) else self._group.hierarchical

    def all_gatherv(self, tensors: list[torch.Tensor], counts: list[int]) -> list[torch.Tensor]:
        """Concatenate the rows of all ranks, for each of `tensors`. `counts` has each rank's rows, which may be 0."""
        if not any(counts):
            return list(tensors)  # all ranks take this branch, so none waits for a collective
        first, *others = tensors
        large = bool(others) and sum(counts) * math.prod(first.shape[1:]) * first.itemsize >= LARGE_GATHER_BYTES
        if is_accelerator(first.device) and len(set(counts)) == 1:
            return self._gather_uniform(tensors, large)
        if large:
            return self._gather_packed([first], counts, prefill_output=False) + self._gather_packed(others, counts)
        return self._gather_packed(tensors, counts)

    def _gather_packed(
        self, tensors: list[torch.Tensor], counts: list[int], prefill_output: bool = True
    ) -> list[torch.Tensor]:
        """Gather all tensors in one NCCL kernel, because every queued kernel delays a recovery."""
        flat = [t.reshape(t.shape[0], math.prod(t.shape[1:])).contiguous().view(torch.uint8) for t in tensors]
        widths = [t.shape[1] for t in flat]
        if len(flat) > 1 and (padding := -sum(widths) % ROW_ALIGNMENT):
            flat.append(flat[0].new_empty((len(flat[0]), padding)))
        packed = torch.cat(flat, dim=1) if len(flat) > 1 else flat[0]
        if (hierarchical := self._get_hierarchical(packed)) is not None:
            gathered = hierarchical.all_gather(self._group.device_group, packed, counts)
        else:
            shape = sum(counts), packed.shape[1]
            gathered = packed.new_full(shape, GATHER_FILL_BYTE) if prefill_output else packed.new_empty(shape)
            self._group.device_group.allgatherv(gathered, packed, counts).wait()
        outputs, start = [], 0
        for tensor, width in zip(tensors, widths, strict=True):
            part = gathered[:, start : start + width].contiguous().view(tensor.dtype)
            outputs.append(part.reshape(-1, *tensor.shape[1:]))
            start += width
        return outputs

    def _gather_uniform(self, tensors: list[torch.Tensor], large: bool = False) -> list[torch.Tensor]:
        """Gather equal row counts, as in every CUDA graph, with two kernels and no packing."""
        sizes = [self.world_size * tensor.nbytes for tensor in tensors]
        aligned = [size + -size % TENSOR_ALIGNMENT for size in sizes]
        memory = tensors[0].new_empty((sum(aligned),), dtype=torch.uint8)
        (memory[aligned[0] :] if large else memory).fill_(GATHER_FILL_BYTE)
        parts = [part[:size] for part, size in zip(memory.split_with_sizes(aligned), sizes, strict=True)]
        self._group.device_group.allgather_batch(parts, [byte_view(tensor.contiguous()) for tensor in tensors]).wait()
        return [part.view(t.dtype).view(-1, *t.shape[1:]) for part, t in zip(parts, tensors, strict=True)]

    def reduce_scatterv(
        self, tensor: torch.Tensor, counts: list[int], into: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Sum `tensor` [total rows, width] over all ranks and return this rank's rows, in `into` if possible."""
        if not any(counts):
            return tensor
        if (hierarchical := self._get_hierarchical(tensor)) is not None:
            return hierarchical.reduce_scatter(self._group.device_group, tensor, counts)
        # If no other rank has tokens, vLLM's experts write straight to the layer's output, so `into` may be `tensor`.
        if into is None or into.dtype != tensor.dtype or not into.is_contiguous() or len(into) == len(tensor):
            into = tensor.new_empty((counts[self._group.rank_in_group], tensor.shape[1]))
        summed = into.zero_()  # after an abort, NaNs in uninitialized memory could reach the sampler
        self._group.device_group.reduce_scatterv(summed, tensor.contiguous(), counts).wait()
        return summed

    def dispatch(
        self,
        hidden_states: torch.Tensor,
        topk_weights: torch.Tensor,
        topk_ids: torch.Tensor,
        is_sequence_parallel: bool = False,
        extra_tensors: list[torch.Tensor] | None = None,
    ) -> tuple[Any, ...]:
        """Gather the tokens, routing weights and physical expert ids of all ranks."""
        tensors = [hidden_states, topk_weights, topk_ids, *(extra_tensors or [])]
        if self.world_size > 1:
            tensors = self.all_gatherv(tensors, self._token_counts(hidden_states.shape[0]))
            if self._group.num_physical_experts is not None and topk_ids.dtype in (torch.int32, torch.int64):
                # An aborted gather may leave garbage from NCCL's buffers, and the kernels queued after it still run. An
                # id out of range would corrupt the CUDA context and kill this rank.
                tensors[2].clamp_(NO_EXPERT, self._group.num_physical_experts - 1)
        head = tuple(tensors[:3])
        return head if extra_tensors is None else (*head, tensors[3:])

    def combine(
        self, hidden_states: torch.Tensor, is_sequence_parallel: bool = False, into: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Sum each token's partial expert outputs on the rank that owns the token."""
        partial = partial_sums.take(hidden_states)
        if self.world_size > 1:
            counts = self._token_counts(hidden_states.shape[0] // self.world_size)
            partial = self.reduce_scatterv(partial, counts, into)
        return partial.to(hidden_states.dtype)

    def combine_into_output(
        self, hidden_states: torch.Tensor, output: torch.Tensor, is_sequence_parallel: bool = False
    ) -> torch.Tensor:
        combined = self.combine(hidden_states, is_sequence_parallel, output)
        return output if combined is output else output.copy_(combined)

    def allocate_combine_input(self, *args: Any, **kwargs: Any) -> torch.Tensor | None:
        return None

    def all_reduce(self, tensor: torch.Tensor) -> torch.Tensor:
        if self.world_size > 1:
            group = self._group.device_group if is_accelerator(tensor.device) else self._group.cpu_group
            group.allreduce([tensor]).wait()
        return tensor

    def all_gather(self, tensor: torch.Tensor, dim: int = -1) -> torch.Tensor:
        """Concatenate the tensors of all ranks along `dim`. They must have the same shape."""
        gathered = tensor.new_zeros((self.world_size * tensor.shape[0], *tensor.shape[1:]))
        self._group.device_group._allgather_base(gathered, tensor.contiguous()).wait()
        return gathered if dim == 0 else torch.cat(gathered.chunk(self.world_size), dim)

    def reduce_scatter(self, tensor: torch.Tensor, dim: int = -1) -> torch.Tensor:
        """Sum over all ranks and return this rank's equal share along `dim`."""
        moved = tensor.movedim(dim, 0)
        rows = moved.shape[0] // self.world_size
        summed = self.reduce_scatterv(moved.reshape(moved.shape[0], -1), [rows] * self.world_size)
        return summed.view(rows, *moved.shape[1:]).movedim(0, dim)


def byte_view(tensor: torch.Tensor) -> torch.Tensor:
    """Return a flat uint8 view of a contiguous tensor. Unlike `as_bytes`, this never copies."""
    return tensor.view(-1).view(torch.uint8)


class EpochGroup(GroupCoordinator):
    """A vLLM group coordinator whose process groups are replaced in every epoch."""

    def __init__(self, name: str, group_rank: int, group_size: int, device: torch.device) -> None:
        self.unique_name = f"{name}:elastic"
        self.local_rank = self.device_index = device.index or 0
        self.device = device
        self.backend = "gloo" if device.type == "cpu" else "nccl"
        self.mq_broadcaster = None
        self.cpu_timeout = None  # the connections have their own timeouts
        self.dead_dp_ranks: set[int] = set()  # stays empty: a regroup removes dead ranks instead of masking them
        self.use_custom_op_call = self.use_cpu_custom_send_recv = False
        self.device_communicator: Any = EpochCommunicator(self)
        self.num_physical_experts: int | None = None  # of the whole group
        self.hierarchical: HierarchicalExchange | None = None  # set if the group spans several nodes
        placeholder = PlaceholderProcessGroup(group_size, group_rank)
        self.bind(placeholder, placeholder)

    def bind(self, cpu_group: Any, device_group: Any) -> None:
        """Switch to these process groups, and update the size and rank."""
        self.cpu_group: Any = cpu_group
        self.device_group: Any = device_group
        self.world_size = cpu_group.size()
        self.rank = self.rank_in_group = cpu_group.rank()
        self.ranks = list(range(self.world_size))
        self.hierarchical = None

    def cpu_all_reduce_(self, tensor: torch.Tensor) -> torch.Tensor:
        """Serve vLLM 0.36's DP sync before each step. vLLM's own implementation needs point-to-point sends."""
        self.cpu_group.allreduce([tensor]).wait()
        return tensor

    @contextlib.contextmanager
    def graph_capture(self, graph_capture_context: GraphCaptureContext | None = None) -> Iterator[GraphCaptureContext]:
        """Capture on the context's stream. vLLM calls this only at rank startup, so no peer takes part."""
        context = graph_capture_context or GraphCaptureContext(torch.cuda.Stream())
        if (current := torch.cuda.current_stream()) != context.stream:
            context.stream.wait_stream(current)
        with torch.cuda.stream(context.stream):
            yield context

    def destroy(self) -> None:
        """Do nothing: the epoch's connections own all resources."""


@dataclass
class EpochGroups:
    """A rank's DP, EP and EPLB groups. They share connections, because one thread starts all their collectives."""

    dp: EpochGroup
    ep: EpochGroup
    eplb: EpochGroup
    connections: EpochConnections | None = None

    @classmethod
    def install(cls, group_rank: int, group_size: int, device: torch.device) -> EpochGroups:
        """Replace vLLM's size-one groups in this process with unconnected groups of the planned size."""
        groups = cls(*(EpochGroup(name, group_rank, group_size, device) for name in ("dp", "ep", "eplb")))
        groups.register_with_vllm()
        return groups

    def register_with_vllm(self) -> None:
        world = parallel_state.get_world_group()
        replaced = parallel_state._replace_active_groups(
            world=world, dp=self.dp, ep=self.ep, eplb=self.eplb, node_count=1
        )
        for group in replaced:
            if group is not None and group is not world:
                group.destroy()

    @contextlib.contextmanager
    def warmup_mode(self, group_rank: int, group_size: int, num_short_ranks: int = 0) -> Iterator[None]:
        """Let this rank run its model alone, in a `WarmupProcessGroup`."""
        previous = PlaceholderProcessGroup(self.dp.world_size, self.dp.rank_in_group)
        self._bind_placeholder(WarmupProcessGroup(group_size, group_rank, num_short_ranks))
        try:
            with skip_dp_coordination():
                yield
        finally:
            self._bind_placeholder(previous)

    def bind(self, connections: EpochConnections) -> None:
        self.connections = connections
        for group in (self.dp, self.ep, self.eplb):
            group.bind(connections.host, connections.device)

    def set_num_physical_experts(self, num_experts: int) -> None:
        """Set the total on both groups, because with tensor parallelism either may dispatch."""
        self.dp.num_physical_experts = self.ep.num_physical_experts = num_experts

    def set_topology(self, hosts: Sequence[int]) -> None:
        """Set the node id of each rank in the bound group. `hosts` is empty if all share one node."""
        if hosts:
            ep_nodes = [node for node in hosts for _ in range(self.ep.world_size // len(hosts))]
            self.dp.hierarchical = HierarchicalExchange(hosts, self.dp.rank_in_group)
            self.ep.hierarchical = HierarchicalExchange(ep_nodes, self.ep.rank_in_group)

    def _bind_placeholder(self, placeholder: PlaceholderProcessGroup) -> None:
        for group in (self.dp, self.ep, self.eplb):
            group.bind(placeholder, placeholder)

    def abort(self) -> int:
        """Unblock this rank from any collective. The control thread calls this."""
        connections = self.connections
        return connections.abort() if connections is not None else 0

    def release(self) -> None:
        """Close the connections, and leave vLLM no reference to them."""
        connections, self.connections = self.connections, None
        if connections is None:
            return
        self._bind_placeholder(PlaceholderProcessGroup(self.dp.world_size, self.dp.rank_in_group))
        connections.close()
