"""Weights that exist only inside a oneDNN handler are checked down to one bit, through the layer's own output."""

import itertools
from types import SimpleNamespace

import pytest
import torch
from vllm import _custom_ops as ops
from vllm.model_executor.kernels.linear.scaled_mm import cpu as int8_kernels
from vllm.model_executor.layers import utils as linear_utils
from vllm.utils.torch_utils import set_default_torch_dtype

from elastic_daemon.rank.integrity import references
from elastic_daemon.rank.integrity.model_weights import ModelWeightChecker
from elastic_daemon.rank.integrity.weights import ScanProgress
from elastic_daemon.vllm_compat.onednn import find_packed_matrix, iter_cpu_linear_state

HAS_ONEDNN = getattr(ops, "_supports_onednn", False)

pytestmark = [
    pytest.mark.long,
    pytest.mark.contract,
    pytest.mark.skipif(not HAS_ONEDNN, reason="needs vLLM's CPU build"),
]

# Without it, vLLM keeps such weights as ordinary parameters and creates no handler.
needs_bfloat16 = pytest.mark.skipif(
    not torch.ops.mkldnn._is_mkldnn_bf16_supported(), reason="oneDNN has no bfloat16 kernel for this CPU"
)
FLOATS = [torch.float32, pytest.param(torch.bfloat16, marks=needs_bfloat16)]
NAME = "0.packed_weight"


@pytest.fixture(autouse=True)
def small_pieces_in_onednn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(references, "CPU_PIECE_BYTES", 128)
    for module in (linear_utils, int8_kernels):  # with AMX, small layers would get another kernel
        monkeypatch.setattr(module, "check_cpu_sgl_kernel", lambda *_: False)


def random_weights(*shape: int) -> torch.Tensor:
    """Return values of very different sizes, of which a sum would lose the small ones."""
    generator = torch.Generator().manual_seed(sum(shape))
    return torch.randn(shape, generator=generator) * 2.0 ** torch.randint(-30, 4, shape, generator=generator)


def make_layer(**parameters: torch.Tensor) -> torch.nn.Module:
    layer = torch.nn.Module()
    for name, value in parameters.items():
        layer.register_parameter(name, torch.nn.Parameter(value, requires_grad=False))
    return layer


def make_float_layer(weight: torch.Tensor) -> torch.nn.Module:
    linear_utils.dispatch_cpu_unquantized_gemm(layer := make_layer(weight=weight), remove_weight=True)
    return layer


def make_int8_layer(weight: torch.Tensor, *, static: bool = False, symmetric: bool = True) -> torch.nn.Module:
    layer = make_layer(weight=weight, weight_scale=torch.full((len(weight), 1), 0.003, dtype=torch.float32))
    layer.logical_widths, layer.params_dtype = [len(weight)], torch.get_default_dtype()
    layer.input_scale = (
        torch.nn.Parameter(torch.tensor([5.0], dtype=torch.float32), requires_grad=False) if static else None
    )
    layer.input_zero_point = layer.azp_adj = None
    if static and not symmetric:
        layer.input_zero_point = torch.nn.Parameter(torch.tensor([-20], dtype=torch.int8), requires_grad=False)
    config = int8_kernels.Int8ScaledMMLinearLayerConfig(
        is_static_input_scheme=static, is_channelwise=True, input_symmetric=symmetric
    )
    names = ["weight", "weight_scale", "input_scale", "input_zero_point", "azp_adj"]
    layer.scheme = SimpleNamespace(kernel=int8_kernels.CPUInt8ScaledMMLinearKernel(config, names))
    layer.scheme.kernel.process_weights_after_loading(layer)
    return layer


def check(layer: torch.nn.Module, references_file=None) -> ModelWeightChecker:
    checker = ModelWeightChecker([torch.nn.Sequential(layer)], None, torch.device("cpu"), references_file)
    checker.add_derived_weights(None)
    return checker


def get_handler(layer: torch.nn.Module):
    if hasattr(layer, "scheme"):
        return layer.scheme.kernel.dnnl_handler
    return next(state for state in iter_cpu_linear_state(layer) if hasattr(state, "handler_tensor"))


def swap_packed_weights(first: torch.nn.Module, second: torch.nn.Module) -> None:
    """Change what oneDNN multiplies with, and no tensor of either layer."""
    one, other = get_handler(first), get_handler(second)
    one.handler_tensor, other.handler_tensor = other.handler_tensor, one.handler_tensor


def flip_bit(weight: torch.Tensor, row: int, column: int, bit: int) -> torch.Tensor:
    flipped = weight.clone()
    flipped[row, column].view(1).view(torch.uint8)[bit // 8] ^= 1 << bit % 8
    return flipped


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("shape", [(1, 8), (16, 128), (100, 70), (64, 1), (24, 3000)])
def test_every_weight_is_read_exactly(dtype: torch.dtype, shape: tuple[int, int]) -> None:
    weight = random_weights(*shape).to(dtype)
    matrix = find_packed_matrix(make_float_layer(weight))
    assert torch.equal(matrix.read(0, matrix.rows), weight.T)
    assert torch.equal(matrix.read(matrix.rows - 1, 1), weight.T[-1:])


@pytest.mark.parametrize("dtype", FLOATS)
def test_any_bit_of_any_input_column_is_found(dtype: torch.dtype) -> None:
    weight = random_weights(50, 70).to(dtype)  # three pieces, of which the last two overlap
    checker = check(layer := make_float_layer(weight))
    for column in range(70):
        damaged = make_float_layer(flip_bit(weight, column % 50, column, column % (8 * dtype.itemsize)))
        swap_packed_weights(layer, damaged)
        damage = checker.find_damage()
        assert damage is not None and (damage.tensors, damage.dense) == ((NAME,), True)
        swap_packed_weights(layer, damaged)
        assert checker.find_damage() is None


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("static", [False, True])
@pytest.mark.parametrize("symmetric", [False, True])
def test_lowest_bit_of_any_int8_value_is_found(dtype: torch.dtype, static: bool, symmetric: bool) -> None:
    weight = torch.arange(-128, 128, dtype=torch.int8).view(4, 64)
    with set_default_torch_dtype(dtype):
        checker = check(layer := make_int8_layer(weight, static=static, symmetric=symmetric))
        for row, column in itertools.product(range(4), range(64)):
            damaged = make_int8_layer(flip_bit(weight, row, column, 0), static=static, symmetric=symmetric)
            swap_packed_weights(layer, damaged)
            assert checker.find_damage().tensors == (NAME,)
            swap_packed_weights(layer, damaged)
    assert checker.find_damage() is None


@pytest.mark.parametrize("dtype", FLOATS)
def test_other_batches_and_thread_counts_raise_no_alarm(dtype: torch.dtype) -> None:
    weight = random_weights(48, 2048).to(dtype)  # narrow and deep, so that threads share each sum
    weight[:, ::7], weight[3] = -0.0, -weight[3].abs()
    checker = check(layer := make_float_layer(weight))
    previous = torch.get_num_threads()
    try:
        for threads in (1, 2, 5):
            torch.set_num_threads(threads)
            for tokens in range(33, 70):  # more shapes than the handler caches kernels for
                layer.cpu_linear(torch.ones(tokens, 2048, dtype=dtype), layer.weight, None)
            assert checker.find_damage() is None
    finally:
        torch.set_num_threads(previous)


def test_rolling_check_reads_a_layer_in_several_slices() -> None:
    weight = random_weights(50, 70)
    checker = check(layer := make_float_layer(weight))
    swap_packed_weights(layer, make_float_layer(flip_bit(weight, 0, 69, 0)))
    results = []
    for _ in range(3):
        checker.start_next(1)
        results.append(checker.poll())
    assert results == [ScanProgress(False, False), ScanProgress(False, False), ScanProgress(True, True)]


def test_embedding_that_vllm_would_pack_at_its_first_use_is_checked() -> None:
    weight = random_weights(50, 70)
    layer = make_layer(weight=weight)
    layer.cpu_linear = None
    checker = check(layer)
    swap_packed_weights(layer, make_float_layer(flip_bit(weight, 1, 2, 0)))
    assert checker.find_damage().tensors == (NAME,)


def test_a_later_rank_uses_the_references_of_the_first_until_one_differs(tmp_path) -> None:
    weight, file = random_weights(50, 70), tmp_path / "references"
    with check(make_float_layer(flip_bit(weight, 1, 2, 0)), file).proving():
        assert not file.exists()
    with (later := check(make_float_layer(weight), file)).proving():
        assert later.find_damage() is None
    assert check(make_float_layer(weight), file).find_damage().tensors == (NAME,)
    assert check(make_float_layer(weight), file).find_damage() is None
    assert check(make_float_layer(weight), file).find_damage() is None
    file.write_bytes(b"cut off")
    assert check(make_float_layer(weight), file).find_damage() is None
