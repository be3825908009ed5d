"""Communication groups that survive a change of membership.

vLLM keeps references to its DP, EP and EPLB groups in layers, managers and metadata. An `EpochGroup` is created once
per process and stays; what changes with every epoch are the process groups that it is bound to, one for tensors in host
memory and one for those on the device. Binding costs an attribute swap or two, so a regroup never has to hunt for stale
references inside vLLM.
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
from elastic_daemon.rank.distributed.host_group import CompletedWork, HierarchicalExchange, HostProcessGroup


class EpochConnections(Protocol):
    """The connections among the members of one epoch, and the means to get out of them."""

    host: HostProcessGroup
    """For tensors in host memory: what the engines agree on."""

    @property
    def device(self) -> Any:
        """For tensors on the device of the rank; on CPU the same group as `host`."""

    def abort(self) -> int:
        """Free whoever is blocked in a collective. Safe from any thread. Returns how much was still open."""

    def close(self) -> None:
        """Abort, and give back what the connections hold. Called by the thread that starts the collectives."""


@dataclass(frozen=True)
class PlaceholderProcessGroup:
    """Stands for a process group that does not exist yet: layers are built from its size and rank alone."""

    group_size: int
    group_rank: int

    def size(self) -> int:
        return self.group_size

    def rank(self) -> int:
        return self.group_rank


NO_EXPERT = -1
"""What vLLM has for expert id where a batch is only padded; kernels pass over it."""

GATHER_FILL_BYTE = 0x80
"""Each byte of what a gather is to fill, and all there is after one that was aborted or passed over. As an id it is
negative, so of no expert; as a float of any width it is next to nothing. Zeros would send the tokens of all ranks to
the first expert, several times each, and the recovery would wait for the rank that has it."""

LARGE_GATHER_BYTES = 32 << 20
"""Hidden states of all ranks that take so much are neither filled nor packed: with long prompts that would be gigabytes
of copies in each layer. If a gather of them is passed over, so is that of the ids, and no expert reads them."""

TENSOR_ALIGNMENT = 512
"""Bytes, of tensors that share an allocation: kernels expect what torch's allocator gives."""

ROW_ALIGNMENT = 16
"""Bytes. NCCL copies the part of a rank byte by byte if it begins elsewhere, as with a scale for each token."""


@dataclass(frozen=True)
class WarmupProcessGroup(PlaceholderProcessGroup):
    """A group whose other members seem to do what this one does: a rank warms up alone, with the shapes to come.

    `missing`: so many of them, fewer than all, seem to have a token less.
    """

    num_short_ranks: int = 0

    def adjust_token_counts(self, counts: list[int]) -> list[int]:
        """Tokens of each member. `counts`: if none were missing."""
        fewer = {(self.group_rank + 1 + number) % self.group_size for number in range(self.num_short_ranks)}
        return [count - (member in fewer) for member, count in enumerate(counts)]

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
    """Dispatch and combine of expert-parallel layers, for groups of any size including one.

    vLLM's CPU communicator has neither `all_gatherv` nor `reduce_scatterv`, and its all2all managers are bound to
    groups of the start. Here one collective moves hidden states, weights and ids together, or two in a large uneven
    step, and one brings the sums of partial outputs home. None pads: where one rank has the thousands of tokens of a
    prompt, most have few.
    """

    def __init__(self, group: EpochGroup) -> None:
        self._group = group
        self.all2all_manager = self
        self.support_fault_tolerance = False  # of vLLM's kind, which masks ranks inside kernels

    @property
    def world_size(self) -> int:
        return self._group.world_size

    def destroy(self) -> None:
        """Nothing of its own to release; the group owns the connections."""

    def _token_counts(self, num_tokens: int) -> list[int]:
        metadata = get_forward_context().dp_metadata
        if metadata is None:
            return [num_tokens] * self.world_size
        counts = metadata.get_chunk_sizes_across_dp_rank()
        assert counts is not None and len(counts) == self.world_size
        group = self._group.device_group
        return group.adjust_token_counts(counts) if isinstance(group, WarmupProcessGroup) else counts

    def _get_hierarchical(self, tensor: torch.Tensor) -> HierarchicalExchange | None:
        """The rings of NCCL enter each host once by themselves."""
        return self._group.hierarchical if tensor.is_cpu else None

    def all_gatherv(self, tensors: list[torch.Tensor], counts: list[int]) -> list[torch.Tensor]:
        """Concatenate every rank's rows. `tensors[i]` is [rows, ...]; `counts` are the rows of each rank, or zero."""
        if not any(counts):
            return list(tensors)  # on every rank alike: nobody waits for a collective
        first, *others = tensors
        large = bool(others) and sum(counts) * math.prod(first.shape[1:]) * first.itemsize >= LARGE_GATHER_BYTES
        if first.is_cuda and len(set(counts)) == 1:
            return self._gather_uniform(tensors, large)
        if large:
            return self._gather_packed([first], counts, prefill_output=False) + self._gather_packed(others, counts)
        return self._gather_packed(tensors, counts)

    def _gather_packed(
        self, tensors: list[torch.Tensor], counts: list[int], prefill_output: bool = True
    ) -> list[torch.Tensor]:
        """In one kernel of NCCL: each that is queued would hold up a recovery."""
        flat = [t.reshape(t.shape[0], math.prod(t.shape[1:])).contiguous().view(torch.uint8) for t in tensors]
        widths = [t.shape[1] for t in flat]
        if len(flat) > 1 and (short := -sum(widths) % ROW_ALIGNMENT):
            flat.append(flat[0].new_empty((len(flat[0]), short)))
        packed = torch.cat(flat, dim=1) if len(flat) > 1 else flat[0]
        if (by_host := self._get_hierarchical(packed)) is not None:
            gathered = by_host.all_gather(self._group.device_group, packed, counts)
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
        """Where all ranks have as many rows, as in each CUDA graph: two kernels, and nothing is packed or unpacked."""
        sizes = [self.world_size * tensor.nbytes for tensor in tensors]
        rooms = [size + -size % TENSOR_ALIGNMENT for size in sizes]
        memory = tensors[0].new_empty((sum(rooms),), dtype=torch.uint8)
        (memory[rooms[0] :] if large else memory).fill_(GATHER_FILL_BYTE)
        parts = [room[:size] for room, size in zip(memory.split_with_sizes(rooms), sizes, strict=True)]
        self._group.device_group.allgather_batch(parts, [byte_view(tensor.contiguous()) for tensor in tensors]).wait()
        return [part.view(t.dtype).view(-1, *t.shape[1:]) for part, t in zip(parts, tensors, strict=True)]

    def reduce_scatterv(
        self, tensor: torch.Tensor, counts: list[int], into: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Sum [total rows, width] over ranks; returns this rank's rows. `into`: memory that it may use for them."""
        if not any(counts):
            return tensor
        if (by_host := self._get_hierarchical(tensor)) is not None:
            return by_host.reduce_scatter(self._group.device_group, tensor, counts)
        # Where no other rank has a token, vLLM has experts write to the output of the layer: the two may be one.
        if into is None or into.dtype != tensor.dtype or not into.is_contiguous() or len(into) == len(tensor):
            into = tensor.new_empty((counts[self._group.rank_in_group], tensor.shape[1]))
        summed = into.zero_()  # or NaN of old memory might be sampled after an abort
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
        """Every rank gets the tokens, routing weights and physical expert ids of all ranks."""
        tensors = [hidden_states, topk_weights, topk_ids, *(extra_tensors or [])]
        if self.world_size > 1:
            tensors = self.all_gatherv(tensors, self._token_counts(hidden_states.shape[0]))
            if self._group.num_physical_experts is not None and topk_ids.dtype in (torch.int32, torch.int64):
                # A gather that was aborted may leave what was in NCCL's buffers. The kernels behind it still run, and
                # an id without an expert would end the device's context, and with it this rank.
                tensors[2].clamp_(NO_EXPERT, self._group.num_physical_experts - 1)
        head = tuple(tensors[:3])
        return head if extra_tensors is None else (*head, tensors[3:])

    def combine(
        self, hidden_states: torch.Tensor, is_sequence_parallel: bool = False, into: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Bring each token's partial expert outputs back to its rank and add them."""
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
            group = self._group.cpu_group if tensor.is_cpu else self._group.device_group
            group.allreduce([tensor]).wait()  # a sum, as by torch's default
        return tensor

    def all_gather(self, tensor: torch.Tensor, dim: int = -1) -> torch.Tensor:
        """What all ranks have, side by side along `dim`. Only for tensors of one shape."""
        gathered = tensor.new_zeros((self.world_size * tensor.shape[0], *tensor.shape[1:]))
        self._group.device_group._allgather_base(gathered, tensor.contiguous()).wait()
        return gathered if dim == 0 else torch.cat(gathered.chunk(self.world_size), dim)

    def reduce_scatter(self, tensor: torch.Tensor, dim: int = -1) -> torch.Tensor:
        """The sum over all ranks of this rank's part along `dim`, of which all have as much."""
        moved = tensor.movedim(dim, 0)
        own = moved.shape[0] // self.world_size
        summed = self.reduce_scatterv(moved.reshape(moved.shape[0], -1), [own] * self.world_size)
        return summed.view(own, *moved.shape[1:]).movedim(0, dim)


def byte_view(tensor: torch.Tensor) -> torch.Tensor:
    """A view of a contiguous tensor as bytes."""
    return tensor.view(-1).view(torch.uint8)


class EpochGroup(GroupCoordinator):
    """A vLLM group coordinator whose process groups are replaced with every epoch.

    `experts`: the physical experts of all its ranks, once that is known.
    """

    def __init__(self, name: str, group_rank: int, group_size: int, device: torch.device) -> None:
        self.unique_name = f"{name}:elastic"
        self.local_rank = device.index or 0
        self.device_index = device.index or 0
        self.device = device
        self.backend = "gloo" if device.type == "cpu" else "nccl"
        self.mq_broadcaster = None
        self.cpu_timeout = None  # the connections have their own
        self.dead_dp_ranks: set[int] = set()  # none is ever masked: a group without it takes the place of this one
        self.use_custom_op_call = False
        self.use_cpu_custom_send_recv = False
        self.device_communicator: Any = EpochCommunicator(self)
        self.num_physical_experts: int | None = None
        self.hierarchical: HierarchicalExchange | None = None
        """Where its ranks are on several hosts."""
        planned = PlaceholderProcessGroup(group_size, group_rank)
        self.bind(planned, planned)

    def bind(self, cpu_group: Any, device_group: Any) -> None:
        """Use these process groups from now on. All attributes that depend on size or rank follow."""
        self.cpu_group: Any = cpu_group
        self.device_group: Any = device_group
        self.world_size = cpu_group.size()
        self.rank = self.rank_in_group = cpu_group.rank()
        self.ranks = list(range(self.world_size))
        self.hierarchical = None

    def cpu_all_reduce_(self, tensor: torch.Tensor) -> torch.Tensor:
        """What vLLM 0.35 has the ranks agree on before each step. Its own way sends to single members."""
        self.cpu_group.allreduce([tensor]).wait()
        return tensor

    @contextlib.contextmanager
    def graph_capture(self, graph_capture_context: GraphCaptureContext | None = None) -> Iterator[GraphCaptureContext]:
        """Capture on the stream of the context. vLLM asks for it while a rank starts, alone: nothing is exchanged."""
        context = graph_capture_context or GraphCaptureContext(torch.cuda.Stream())
        if (current := torch.cuda.current_stream()) != context.stream:
            context.stream.wait_stream(current)
        with torch.cuda.stream(context.stream):
            yield context

    def destroy(self) -> None:
        """The epoch's connections own what there is to release."""


@dataclass
class EpochGroups:
    """DP, EP and EPLB groups of a rank. The same connections serve all three: their collectives come from one thread.

    `current`: the connections of this epoch.
    """

    dp: EpochGroup
    ep: EpochGroup
    eplb: EpochGroup
    connections: EpochConnections | None = None

    @classmethod
    def install(cls, group_rank: int, group_size: int, device: torch.device) -> EpochGroups:
        """Replace vLLM's size-one groups of this process by planned groups of `members`."""
        groups = cls(*(EpochGroup(name, group_rank, group_size, device) for name in ("dp", "ep", "eplb")))
        groups.register_with_vllm()
        return groups

    def register_with_vllm(self) -> None:
        """Have vLLM use these groups."""
        world = parallel_state.get_world_group()
        replaced = parallel_state._replace_active_groups(
            world=world, dp=self.dp, ep=self.ep, eplb=self.eplb, node_count=1
        )
        for group in replaced:
            if group is not None and group is not world:
                group.destroy()

    @contextlib.contextmanager
    def warmup_mode(self, group_rank: int, group_size: int, num_short_ranks: int = 0) -> Iterator[None]:
        """Let this rank run its model alone, as if the others of such a group did the same. `missing`: so many others
        have a token less."""
        planned = PlaceholderProcessGroup(self.dp.world_size, self.dp.rank_in_group)
        self._bind_placeholder(WarmupProcessGroup(group_size, group_rank, num_short_ranks))
        try:
            with skip_dp_coordination():
                yield
        finally:
            self._bind_placeholder(planned)

    def bind(self, connections: EpochConnections) -> None:
        self.connections = connections
        for member in (self.dp, self.ep, self.eplb):
            member.bind(connections.host, connections.device)

    def set_num_physical_experts(self, num_experts: int) -> None:
        """All ranks have so many physical experts. Where they have several processes, either group may dispatch."""
        self.dp.num_physical_experts = self.ep.num_physical_experts = num_experts

    def set_topology(self, hosts: Sequence[int]) -> None:
        """Where the ranks of the group that is bound now are; empty: all on one host."""
        if hosts:
            self.dp.hierarchical = HierarchicalExchange(hosts, self.dp.rank_in_group)
            size = self.ep.world_size // len(hosts)  # processes of a rank
            self.ep.hierarchical = HierarchicalExchange(
                [host for host in hosts for _ in range(size)], self.ep.rank_in_group
            )

    def _bind_placeholder(self, placeholder: PlaceholderProcessGroup) -> None:
        for member in (self.dp, self.ep, self.eplb):
            member.bind(placeholder, placeholder)

    def abort(self) -> int:
        """Free this rank from whatever collective it is in. Called from the control thread."""
        connections = self.connections
        return connections.abort() if connections is not None else 0

    def release(self) -> None:
        """Drop the broken connections; vLLM holds no reference to them afterwards."""
        connections, self.connections = self.connections, None
        if connections is None:
            return
        self._bind_placeholder(PlaceholderProcessGroup(self.dp.world_size, self.dp.rank_in_group))
        connections.close()
