"""A `WeightChecker` finds changed weights of any format, and nothing else."""

import time
from collections.abc import Callable
from unittest.mock import MagicMock

import pytest
import torch
from vllm.model_executor.offloader import base as offloaders
from vllm.model_executor.offloader import prefetch

from elastic_daemon.errors import WeightsChanged
from elastic_daemon.rank.integrity import references
from elastic_daemon.rank.integrity.model_weights import AdapterReferences, ModelWeightChecker
from elastic_daemon.rank.integrity.weights import ScanProgress, WeightChecker

pytestmark = pytest.mark.contract

PIECE_BYTES = 128
VIEWS: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "matrix": lambda flat: flat[:96].view(6, 16),
    "odd rows": lambda flat: flat[:63].view(9, 7),
    "misaligned": lambda flat: flat[1:65].view(8, 8),
    "transposed": lambda flat: flat[:96].view(6, 16).T,
    "padded": lambda flat: flat[:96].view(6, 16)[:, :9],
    "expanded": lambda flat: flat[:8].expand(5, 8),
    "vector": lambda flat: flat[:75],
    "strided vector": lambda flat: flat[::3],
    "one strided element": lambda flat: flat[::200],
    "scalar": lambda flat: flat[5],
}


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(references, "CPU_PIECE_BYTES", PIECE_BYTES)


def random_tensor(*shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def check_dense(tensor: torch.Tensor) -> WeightChecker:
    checker = WeightChecker()
    checker.add_dense({"tensor": tensor, "empty": tensor.new_empty(0, 4)})
    return checker


def make_experts() -> tuple[list[dict[str, torch.Tensor]], WeightChecker]:
    """Two layers of four slots. `w` takes several pieces per slot, and the scales share one."""
    layers = [
        {
            "w": random_tensor(4, 9 + layer, 8),
            "block_scale": random_tensor(4, 2, 3).transpose(1, 2),
            "scale": random_tensor(4),
        }
        for layer in range(2)
    ]
    return layers, WeightChecker(layers, ["first", "second"])


def run_pass(checker: WeightChecker) -> bool:
    """Return whether a whole pass finds a mismatch."""
    results: list[ScanProgress] = []
    size = 0
    while not (results and results[-1].pass_finished):
        size += (queued := checker.start_next(PIECE_BYTES))
        assert 0 < queued <= PIECE_BYTES
        results.append(checker.poll())
    assert size == checker.total_bytes
    return any(result.mismatch for result in results)


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize("dtype", [torch.bool, torch.float8_e4m3fn, torch.bfloat16, torch.float32, torch.int64])
def test_exactly_the_bits_of_the_tensor_count(view: str, dtype: torch.dtype) -> None:
    memory = torch.zeros(100, dtype=dtype)
    checker, members = check_dense(VIEWS[view](memory)), set(VIEWS[view](torch.arange(100)).flatten().tolist())
    content = memory.view(torch.uint8).numpy()
    for index in range(len(content)):
        bit = 1 if dtype == torch.bool else 1 << (index + index // 8) % 8
        content[index] ^= bit
        assert (checker.find_damage() is not None) == (index // dtype.itemsize in members), index
        content[index] ^= bit
    assert not run_pass(checker)


@pytest.mark.parametrize("shape", [(4, 2), (16, 3), (64, 16)])
@pytest.mark.parametrize("value", [0.0, torch.nan, -1.0, None])
def test_fills_and_swapped_rows_are_found(shape: tuple[int, int], value: float | None) -> None:
    tensor = (random_tensor(*shape) if value is None else torch.ones(shape)).bfloat16()
    checker = check_dense(tensor)
    if value is None:
        tensor[[0, 1]] = tensor[[1, 0]]
    else:
        tensor.fill_(value)
    assert run_pass(checker)


def test_damage_names_all_tensors_and_slots_and_the_last_good_pass() -> None:
    layers, checker = make_experts()
    checker.add_dense({"norm": (norm := torch.ones(8))})
    started = time.monotonic()
    assert not run_pass(checker)
    damaged_at = time.monotonic()
    layers[0]["w"][2, -1, -1] = layers[1]["scale"][1] = 0
    assert run_pass(checker) and run_pass(checker)
    damage = checker.find_damage()
    assert damage is not None and started <= damage.last_good_at <= damaged_at
    assert (damage.tensors, damage.slots, damage.dense) == (("first.w", "second.scale"), ((0, 2), (1, 1)), False)
    norm[0] = 2
    assert (damage := checker.find_damage()) and damage.dense
    assert checker.find_damage([(1, 0), (0, 3)]) is None
    assert (damage := checker.find_damage([(1, 1)])) and (damage.slots, damage.dense) == (((1, 1),), False)
    checker.require_intact([(1, 0), (0, 3)])
    with pytest.raises(WeightsChanged):
        checker.require_intact([(1, 0), (0, 2)])


def test_reference_comes_from_the_source_and_drops_earlier_results() -> None:
    layers, checker = make_experts()
    layers[0]["w"][1:3] = 0
    assert checker.start_next(checker.total_bytes) == checker.total_bytes
    assert checker.start_next(checker.total_bytes) == 0
    source = {name: part[0].contiguous() + 1 for name, part in layers[0].items()}
    for slot in (1, 2):
        for name, part in source.items():
            layers[0][name][slot] = part
        layers[0]["w"][2, 0, 0] = 0  # a faulty memory cell
        checker.renew(0, slot, source)
    assert checker.poll() == ScanProgress(mismatch=False, pass_finished=False)
    assert (damage := checker.find_damage()) and damage.slots == ((0, 2),)


def test_adapter_keeps_its_first_reference_in_every_slot() -> None:
    stacked, checker, adapter = torch.zeros(3, 1, 4, 8), WeightChecker(), torch.nn.Module()
    checker.add(adapters := AdapterReferences({"lora_a": stacked}))
    for slot in (0, 1):
        stacked[slot] = 1
        adapters.on_activated(slot, adapter)
    assert not run_pass(checker)
    stacked[2] = 1.5  # the copy in host memory has changed
    adapters.on_activated(2, adapter)
    assert (damage := checker.find_damage()) and damage.dense and not damage.slots


class LayerOnDevice(torch.nn.Linear):
    """vLLM refuses to offload a layer from the device `cpu`, but not from `cpu:0`."""

    def parameters(self):
        yield MagicMock(device=torch.device("cpu", 0))


@pytest.mark.parametrize("prefetch_step", [1, 2])
@torch.no_grad()
def test_buffers_of_offloaded_layers_are_not_taken_for_constants(prefetch_step: int, monkeypatch) -> None:
    """`--offload-group-size 2` on six layers, of which the odd ones take turns in the same device memory."""
    for name in ("Stream", "Event", "stream", "current_stream", "is_current_stream_capturing"):
        monkeypatch.setattr(torch.cuda, name, MagicMock())
    monkeypatch.setattr(prefetch, "should_pin_memory", lambda: False)
    offloader = prefetch.PrefetchOffloader(group_size=2, num_in_group=1, prefetch_step=prefetch_step)
    monkeypatch.setattr(offloaders, "_instance", offloader)
    model = torch.nn.ModuleList(offloader.wrap_modules(LayerOnDevice(8, 8, bias=False) for _ in range(6)))
    offloader.post_init()
    model[1].W_UK = model[1].weight[2:].T  # a derived view, as in MLA

    checker = ModelWeightChecker([model], None, torch.device("cpu"))
    checker.add_derived_weights(None)
    for layer in offloader.module_offloaders:
        layer.start_onload_to_static()
        assert checker.find_damage() is None
    assert checker.unchecked == {"1.weight", "1.W_UK", "3.weight", "5.weight"}
    model[2].weight[0, 0] += 1
    assert checker.find_damage().tensors == ("2.weight",)
