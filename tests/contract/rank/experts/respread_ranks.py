"""Ranks of a real group that hold expert weights, step together, and move experts like an engine core."""

from collections import deque
from types import SimpleNamespace
from typing import Any

import torch
from vllm.config import ParallelConfig
from vllm.distributed import parallel_state
from vllm.distributed.eplb.eplb_state import EplbModelState

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import IntArray, Placement
from elastic_daemon.errors import PeerLost, WeightsChanged
from elastic_daemon.rank.distributed.expert_transfer import ExpertTransfer
from elastic_daemon.rank.engine.expert_tasks import BackgroundExpertTasks
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.respread import sync_dp_state
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage, StepTracker
from elastic_daemon.rank.integrity.weights import WeightChecker
from elastic_daemon.vllm_compat.rank_plan import AdditionalConfig, RankPlan
from elastic_daemon.wire.rank_messages import FromRank
from tests.contract.rank.distributed.group_ranks import GroupRank

EPOCH = 1
FORMATS = (
    (((6,), torch.float32), ((2, 3), torch.float32)),
    (((3,), torch.int16), ((700,), torch.int16), ((), torch.float64)),
    (((6,), torch.int32), ((0,), torch.int32), ((3, 2), torch.float32)),
)
"""Shapes and dtypes of an expert's parameters, by layer. A checkpoint may quantize only some layers."""


def weights_of(layer: int, expert: int) -> list[torch.Tensor]:
    """Return weights that are unique to this expert."""
    parameters = enumerate(FORMATS[layer % len(FORMATS)])
    return [torch.full(shape, 1000 * layer + 10 * expert + i, dtype=dtype) for i, (shape, dtype) in parameters]


class ServingRank(GroupRank):
    def __init__(self, store: tuple[str, int]) -> None:
        super().__init__(store)
        self._messages: deque[p.Respread | p.StoreExperts] = deque()
        self.sent: list[FromRank] = []
        self.steps = 0
        self._busy = True

    def hold_experts(self, placement: Placement) -> None:
        """Load this rank's experts of `placement`, and set up EPLB."""
        self._rank = placement.ranks[self._groups.ep.rank_in_group]
        expert_map = placement.expert_maps[self._rank]
        self._weights = [
            [torch.stack(parts) for parts in zip(*(weights_of(layer, int(e)) for e in row), strict=True)]
            for layer, row in enumerate(expert_map)
        ]
        parallel_state._EP = self._groups.ep
        self._slots = expert_map.shape[1]
        self._eplb = ElasticEplbState(ParallelConfig(), torch.device("cpu"))
        self._eplb.model_states["model"] = self._model_state(placement)
        largest = max(sum(part.nbytes for part in layer) for layer in self._weights)
        self._eplb._transfer = ExpertTransfer(self._groups.ep, largest)
        worker: Any = SimpleNamespace(
            vllm_config=SimpleNamespace(
                additional_config=AdditionalConfig(RankPlan(self._rank, placement.ranks, self._slots, ""), {})
            ),
            model_runner=SimpleNamespace(eplb_state=self._eplb, expert_slots=None, device=torch.device("cpu")),
            get_expert_map=self._get_expert_map,
            expert_mover=self._eplb,
        )
        identity = self._rank, self._rank + 1
        self._background = BackgroundExpertTasks(
            identity, worker, None, StepTracker(NullHeartbeatPage()), self.sent.append, lambda: None
        )
        self._background.begin_epoch(EPOCH)

    def check_weights(self, round_bytes: int) -> None:
        """Take reference checksums, which then move with the experts."""
        layers = [{str(i): part for i, part in enumerate(layer) if part.numel()} for layer in self._weights]
        self._eplb.weight_checker = self._checker = WeightChecker(layers, ["layer"] * len(layers))
        self._eplb._transfer = ExpertTransfer(self._groups.ep, 2 * self._checker.total_bytes, round_bytes)

    def damage_slots(self, layer: int) -> None:
        self._weights[layer][0].add_(1)

    def damage_transfers(self) -> None:
        """Flip a bit of the received weights, as a faulty link would."""
        exchange = self._eplb._transfer.exchange

        def damaging_exchange(*args: Any) -> Any:
            (received := exchange(*args)).sources[0][0] ^= 1
            return received

        self._eplb._transfer.exchange = damaging_exchange  # type: ignore[method-assign, assignment]

    def damaged_slots(self) -> tuple[tuple[int, int], ...]:
        return () if (damage := self._checker.find_damage()) is None else damage.slots

    def move(self, placement: Placement, layer: int) -> str | None:
        """Move one layer, and return the name of the error, if any. Damage breaks the group, as its fence would."""
        self._eplb.set_target_map(placement.physical_to_logical())
        try:
            self._eplb.move_layers((layer,))
        except WeightsChanged:
            self._groups.abort()
            return "WeightsChanged"
        except PeerLost:
            return "PeerLost"
        return None

    def _model_state(self, placement: Placement) -> EplbModelState:
        layers, physical = (table := torch.from_numpy(placement.physical_to_logical())).shape
        model: Any = SimpleNamespace(expert_weights=self._weights, num_moe_layers=layers)
        load = torch.zeros((layers, physical), dtype=torch.int32)
        return EplbModelState(
            physical_to_logical_map=table.clone(),
            physical_to_logical_map_buffer=table,
            logical_to_physical_map=torch.full((layers, placement.experts, physical), -1),
            logical_replica_count=torch.zeros((layers, placement.experts), dtype=torch.int64),
            expert_load_pass=load,
            expert_load_pass_buffer=load,
            expert_load_window=torch.ones((4, layers, physical), dtype=torch.int32),
            last_expert_load=torch.ones((layers, placement.experts), dtype=torch.int64),
            model_name="",
            model=model,
            expert_buffer=[],
            rebalanced=False,
            eplb_stats=None,
            device_index=None,
            communicator=None,
        )

    def _get_expert_map(self) -> IntArray:
        return self._eplb.get_expert_map(self._groups.ep.rank_in_group, self._slots)

    def submit(self, message: p.Respread | p.StoreExperts) -> None:
        self._messages.append(message)

    def finish_requests(self) -> None:
        self._busy = False

    def serve(self) -> int:
        """Step like an engine's busy loop until no rank has work, and return the number of steps."""
        while self._step():
            pass
        return self.steps

    def serve_steps(self, steps: int) -> None:
        for _ in range(steps):
            self._step()

    def _step(self) -> bool:
        while self._messages:
            self._background.submit(self._messages.popleft())
        self.gather()
        self.steps += 1
        self._background.advance_respread()
        return self._background.sync_dp_state(self._groups.dp.cpu_group, self._busy, False).running

    def sync_as_vllm(self, unfinished: bool, pausing: bool) -> tuple[tuple[bool, bool], tuple[bool, bool]]:
        """Return (running, paused) from vLLM's sync and from the daemon's."""
        group = self._groups.dp.cpu_group
        ours = sync_dp_state(group, unfinished, pausing, 0)
        return ParallelConfig().sync_dp_state(group, unfinished, pausing), (ours.running, ours.paused)

    def sync_quiescing(self, quiescing: bool) -> tuple[bool, bool]:
        """Return (running, quiesced) for a rank without requests."""
        result = sync_dp_state(self._groups.dp.cpu_group, False, False, 0, quiescing)
        return result.running, result.quiesced

    def state(self) -> dict[str, Any]:
        """Return the rank's tables, whether its weights match them, and the messages that it has sent."""
        expert_map = self._get_expert_map()
        matches = [
            all(
                torch.equal(part[slot], expected)
                for part, expected in zip(layer, weights_of(index, int(e)), strict=True)
            )
            for index, layer in enumerate(self._weights)
            for slot, e in enumerate(expert_map[index])
        ]
        (state,) = self._eplb.model_states.values()
        return {
            "expert_map": expert_map.tolist(),
            "table": state.physical_to_logical_map.tolist(),
            "weights_match": all(matches),
            "sent": self.sent,
            "window": int(state.expert_load_window.sum()),
            "rebalance_paused": self._eplb.rebalance_paused,
            "steps": self.steps,
        }

    def cancel(self) -> None:
        self._background.cancel()
