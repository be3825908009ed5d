"""Tests `elastic-daemon plan`: its availability model against closed forms, and how it reads model sizes."""

import json
import math
import re
import shlex
import struct
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.checkpoint.size.config_fields import moe_layers
from elastic_daemon.checkpoint.size.estimate import ModelSize, read_model_size
from elastic_daemon.cli import main
from elastic_daemon.cli.plan.redundancy import (
    GIB,
    FailureModel,
    expected_downtime,
    failed_gpu_distribution,
    list_options,
)
from elastic_daemon.cli.plan.text import format_availability
from elastic_daemon.controller.placement import PlacementError, expert_safety, initial, survivable_losses
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.models.published_models import MODELS

DEEPSEEK = ModelSize(experts=256, layers=58, expert_bytes=44e6, other_bytes=17e9)

rates = st.builds(FailureModel, st.floats(10, 1e6), st.floats(0, 1000), st.floats(0, 100))


@given(st.integers(1, 80), rates)
def test_failed_gpus_are_binomial(gpus: int, failures: FailureModel) -> None:
    down = failures.repair_hours / (failures.mtbf_hours + failures.repair_hours)
    for failed, probability in enumerate(failed_gpu_distribution(gpus, failures)):
        expected = math.comb(gpus, failed) * down**failed * (1 - down) ** (gpus - failed)
        assert probability == pytest.approx(expected, rel=1e-9, abs=1e-300)


def test_single_gpu_availability() -> None:
    no_capacity, pauses = expected_downtime(1, 1, FailureModel(mtbf_hours=900, repair_hours=100, recovery_s=3600))
    assert no_capacity == pytest.approx(0.1)
    # One rejoin of an hour per 1000-hour cycle. Losing the last GPU adds no pause.
    assert pauses == pytest.approx(1 / 1000)


def test_one_of_two_gpus_suffices() -> None:
    no_capacity, pauses = expected_downtime(2, 1, FailureModel(mtbf_hours=900, repair_hours=100, recovery_s=3600))
    assert no_capacity == pytest.approx(0.1**2)
    # Per hour, 2 -> 1 GPUs and back happen 0.81 * 2 / 900 times each, and 0 -> 1 happens 0.18 / 900 times.
    assert pauses == pytest.approx(2 * 0.81 * 2 / 900 + 0.18 / 900)


def test_small_probabilities_are_not_rounded_away() -> None:
    no_capacity, _ = expected_downtime(16, 8, FailureModel(1e5, 1, 1))
    assert no_capacity == pytest.approx(math.comb(16, 9) * 1e-5**9, rel=1e-3)


@pytest.mark.parametrize("values", [(0, 1, 1), (-1, 1, 1), (1, -1, 1), (1, 1, -1), (math.nan, 1, 1)])
def test_invalid_failure_rates_are_rejected(values: tuple[float, float, float]) -> None:
    with pytest.raises(PlacementError, match="MTBF"):
        FailureModel(*values)


def test_options_of_a_known_model() -> None:
    options = list_options(DEEPSEEK, 16, 80 * GIB, FailureModel())
    assert [option.slots_per_rank for option in options] == [16, 18, 19, 20, 22, 24, 26]
    assert [option.redundant_experts for option in options[:3]] == [0, 32, 48]
    assert options[1].weight_bytes == 17e9 + 58 * 18 * 44e6
    assert [option.fits for option in options] == [True] * 6 + [False]
    assert all(left.unavailability >= right.unavailability for left, right in pairwise(options))


@pytest.mark.long
@given(st.integers(1, 300), st.integers(1, 72))
def test_options_match_real_placements(experts: int, ranks: int) -> None:
    model = ModelSize(experts, 1, 1.0, 0.0)
    for option in list_options(model, ranks, GIB, FailureModel())[:3]:
        placement = initial(experts, 1, range(ranks), option.slots_per_rank)
        assert option.expert_safety == expert_safety(placement)
        assert option.survivable_losses == survivable_losses(experts, ranks, option.slots_per_rank)
        assert option.redundant_experts == ranks * option.slots_per_rank - experts


def test_tensor_parallel_ranks_shard_their_weights() -> None:
    (tp1, *_), (tp2, *_) = (list_options(DEEPSEEK, 16 // shards, 80 * GIB, FailureModel(), shards) for shards in (1, 2))
    assert tp2.weight_bytes == (17e9 + 58 * 32 * 44e6) / 2 < tp1.weight_bytes
    assert tp2.no_capacity == tp1.no_capacity == pytest.approx(expected_downtime(16, 16, FailureModel())[0])


@pytest.mark.parametrize(("memory", "needed"), [(141, 8), (282, 4), (1100, 1)])
def test_single_rank_needs_smallest_tp_size_that_fits(capsys, memory: float, needed: int) -> None:
    """The model has 670 GB of weights."""
    (only,) = plan_of(capsys, *SIZE_FLAGS, "-dp", "1", "-tp", "8", "--gpu-memory", str(memory))["options"]
    assert (only["no_capacity"], only["survivable_losses"]) == (expected_downtime(8, needed, FailureModel())[0], 0)


@pytest.mark.parametrize(("ranks", "memory"), [(0, GIB), (4, 0.0), (4, math.nan)])
def test_non_positive_ranks_or_memory_are_rejected(ranks: int, memory: float) -> None:
    with pytest.raises(PlacementError, match=f"{ranks} GPUs with {memory / GIB:g} GiB"):
        list_options(DEEPSEEK, ranks, memory, FailureModel())


@pytest.mark.parametrize(("unavailability", "text"), [(0.1, "90.00%"), (0.0076, "99.24%"), (8e-7, ">99.99%")])
def test_availability_format_keeps_two_digits_after_the_nines(unavailability: float, text: str) -> None:
    assert format_availability(unavailability) == text


def model_dir(path: Path, tensors: dict[str, int] | None = None, **config: Any) -> Path:
    (path / "config.json").write_text(json.dumps(config))
    if tensors is not None:
        header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
        offset = 0
        for name, size in tensors.items():
            header[name] = {"dtype": "U8", "shape": [size], "data_offsets": [offset, offset + size]}
            offset += size
        text = json.dumps(header).encode()
        (path / "model.safetensors").write_bytes(struct.pack("<Q", len(text)) + text)
    return path


DEEPSEEK_CONFIG: dict[str, Any] = {
    "n_routed_experts": 4,
    "num_hidden_layers": 3,
    "first_k_dense_replace": 1,
    "hidden_size": 10,
    "moe_intermediate_size": 2,
    "dtype": "bfloat16",
}


def test_bundled_model_size_is_exact() -> None:
    model = read_model_size(BUNDLED_MODEL)
    assert (model.experts, model.layers, model.expert_bytes) == (16, 4, 3 * 128 * 64 * 2)  # stored as bfloat16
    file = (BUNDLED_MODEL / "model.safetensors").read_bytes()
    (header,) = struct.unpack("<Q", file[:8])
    assert model.other_bytes + 16 * 4 * model.expert_bytes == len(file) - 8 - header


def test_shared_experts_and_dense_layers_count_as_other_bytes(tmp_path: Path) -> None:
    tensors = {"model.embed_tokens.weight": 7, "model.layers.0.mlp.up_proj.weight": 5, "lm_head.weight": 1}
    for layer in (1, 2, 3):  # layer 3 is an MTP layer
        tensors[f"model.layers.{layer}.mlp.shared_experts.up_proj.weight"] = 11
        for expert in range(4):
            tensors[f"model.layers.{layer}.mlp.experts.{expert}.up_proj.weight"] = 100
            tensors[f"model.layers.{layer}.mlp.experts.{expert}.up_proj.weight_scale_inv"] = 3
    model = read_model_size(model_dir(tmp_path, tensors, **DEEPSEEK_CONFIG))
    assert model == ModelSize(experts=4, layers=2, expert_bytes=103, other_bytes=7 + 5 + 1 + 2 * 11)


def test_mtp_layers_with_own_prefix_are_excluded(tmp_path: Path) -> None:
    tensors = {"embed.weight": 7}
    for layer in ("layers.1", "layers.2", "mtp.0", "mtp.layers.1"):
        tensors[f"{layer}.ffn.experts.0.w1.weight"] = 100
        tensors[f"{layer}.attn.wq_a.weight"] = 11
    model = read_model_size(model_dir(tmp_path, tensors, **DEEPSEEK_CONFIG))
    assert model == ModelSize(experts=4, layers=2, expert_bytes=25, other_bytes=7 + 2 * 11)


def test_omni_model_counts_only_the_thinker(tmp_path):
    tensors = {f"{part}.model.layers.1.mlp.experts.weight": 40 for part in ("thinker", "talker")}
    tensors |= {"thinker.lm_head.weight": 7, "code2wav.weight": 100}
    size = read_model_size(model_dir(tmp_path, tensors, thinker_config={"text_config": DEEPSEEK_CONFIG}))
    assert size == ModelSize(experts=4, layers=1, expert_bytes=10, other_bytes=7)


def test_slot_holds_one_expert_of_each_modality(tmp_path):
    sets = {"moe_num_experts": [4, 4], "moe_intermediate_size": [2, 1], "moe_layer_start_index": [1, 1]}
    directory = model_dir(tmp_path, num_hidden_layers=3, hidden_size=10, dtype="bfloat16", **sets)
    assert read_model_size(directory, other_bytes=7) == ModelSize(4, 2, 3 * 10 * (2 + 1) * 2, 7)


def test_unrecognized_expert_tensors_are_not_counted_twice(tmp_path: Path) -> None:
    tensors = {f"model.layers.{layer}.block_sparse_moe.input_linear.weight": 480 for layer in (1, 2)}
    model = read_model_size(model_dir(tmp_path, {**tensors, "lm_head.weight": 5}, **DEEPSEEK_CONFIG))
    assert model == ModelSize(experts=4, layers=2, expert_bytes=120, other_bytes=5)


def test_without_weights_sizes_are_computed(tmp_path: Path) -> None:
    path = model_dir(tmp_path, **DEEPSEEK_CONFIG)
    with pytest.raises(ConfigError, match="--other-bytes"):
        read_model_size(path)
    assert read_model_size(path, other_bytes=9) == ModelSize(4, 2, 3 * 10 * 2 * 2, 9)
    (path / "model.safetensors.index.json").write_text(json.dumps({"metadata": {"total_size": 1000}}))
    assert read_model_size(path) == ModelSize(4, 2, 120, 1000 - 4 * 2 * 120)


FIRST, SECOND = (f"model-0000{part}-of-00002.safetensors" for part in (1, 2))


@pytest.mark.parametrize("indexed", [True, False])
def test_incomplete_weights_fall_back_to_config(tmp_path: Path, indexed: bool) -> None:
    """An interrupted download must not look like a small model."""
    tensors = {f"model.layers.{layer}.mlp.experts.0.up_proj.weight": 480 for layer in (1, 2)}
    path = model_dir(tmp_path, {**tensors, "lm_head.weight": 40}, **DEEPSEEK_CONFIG)
    (path / "model.safetensors").rename(path / FIRST)
    if indexed:
        index = {"metadata": {"total_size": 2000}, "weight_map": {"lm_head.weight": FIRST, "other": SECOND}}
        (path / "model.safetensors.index.json").write_text(json.dumps(index))
        assert read_model_size(path) == ModelSize(4, 2, 120, 2000 - 4 * 2 * 120)
    else:
        assert read_model_size(path, other_bytes=9) == ModelSize(4, 2, 120, 9)
    model_dir(path, {"model.norm.weight": 2}, **DEEPSEEK_CONFIG)
    (path / "model.safetensors").rename(path / SECOND)
    assert read_model_size(path) == ModelSize(4, 2, 120, 42)


def test_files_missing_from_the_index_are_not_counted(tmp_path: Path) -> None:
    tensors = {f"model.layers.{layer}.mlp.experts.0.up_proj.weight": 480 for layer in (1, 2)}
    path = model_dir(tmp_path, {**tensors, "lm_head.weight": 40}, **DEEPSEEK_CONFIG)
    (path / "consolidated.safetensors").write_bytes((path / "model.safetensors").read_bytes())
    index = {"weight_map": {"lm_head.weight": "model.safetensors"}}
    (path / "model.safetensors.index.json").write_text(json.dumps(index))
    assert read_model_size(path) == ModelSize(4, 2, 120, 40)


@pytest.mark.parametrize(
    ("changes", "expert_bytes"),
    [
        ({"quantization_config": {"quant_method": "fp8"}}, 60),
        ({"quantization_config": {"quant_method": "gptq", "bits": 4}}, 30),
        ({"quantization_config": {"quant_method": "awq", "bits": 4, "group_size": 32}}, 34.6875),
        ({"quantization_config": {"quant_method": "modelopt", "quant_algo": "NVFP4"}}, 33.75),
        ({"quantization_config": {"quant_method": "fp8"}, "expert_dtype": "fp4"}, 31.875),
        ({"quantization_config": {"quant_method": "fp8", "ignore": ["re:.*experts.*"]}}, 120),
        (
            {
                "quantization_config": {
                    "quant_method": "compressed-tensors",
                    "ignore": ["lm_head"],
                    "config_groups": {"group_0": {"weights": {"num_bits": 8}}},
                }
            },
            60,
        ),
        ({"dtype": None, "torch_dtype": "float32"}, 240),
        ({"moe_intermediate_size": None, "intermediate_size": 3}, 180),
    ],
)
def test_expert_bytes_follow_dtype_and_quantization(
    tmp_path: Path, changes: dict[str, Any], expert_bytes: float
) -> None:
    model = read_model_size(model_dir(tmp_path, **{**DEEPSEEK_CONFIG, **changes}), other_bytes=0)
    assert model.expert_bytes == expert_bytes


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"n_routed_experts": None}, "n_routed_experts"),
        ({"first_k_dense_replace": 3}, "no MoE layer"),
        ({"hidden_size": None}, "hidden_size"),
        ({"dtype": "int3"}, "int3.*--expert-bytes"),
        ({"quantization_config": {"quant_method": "new"}}, "quantization new.*--expert-bytes"),
        ({"model_type": "qwen3_moe"}, "vocab_size.*--other-bytes"),
    ],
)
def test_uncomputable_size_is_reported(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_model_size(model_dir(tmp_path, **{**DEEPSEEK_CONFIG, **changes}))


def test_broken_files_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"config\.json does not exist"):
        read_model_size(tmp_path)
    (tmp_path / "config.json").write_text("[")
    with pytest.raises(ConfigError, match=r"config\.json cannot be read"):
        read_model_size(tmp_path)
    model_dir(tmp_path, **DEEPSEEK_CONFIG)
    (tmp_path / "model.safetensors").write_bytes(b"short")
    with pytest.raises(ConfigError, match=r"model\.safetensors"):
        read_model_size(tmp_path)


def test_moe_layers() -> None:
    assert moe_layers({"num_hidden_layers": 4}) == [0, 1, 2, 3]
    assert moe_layers({"num_hidden_layers": 6, "decoder_sparse_step": 2, "mlp_only_layers": [3]}) == [1, 5]
    assert moe_layers({"num_hidden_layers": 4, "interleave_moe_layer_step": 2}) == [1, 3]  # Llama 4
    assert moe_layers({"num_hidden_layers": 6, "first_k_dense_replace": 1, "moe_layer_freq": 2}) == [2, 4]  # DeepSeek
    assert moe_layers({"num_hidden_layers": 4, "moe_layer_freq": [0, 1, 1, 1]}) == [1, 2, 3]  # MiMo-V2
    assert moe_layers({"num_hidden_layers": 5, "hybrid_override_pattern": "MEM*E"}) == [1, 4]  # Nemotron 3
    assert moe_layers({"llm_config": {"num_hidden_layers": 3, "moe_layers_enum": "1,2,3"}}) == [1, 2]
    assert moe_layers({"num_hidden_layers": 5, "moe_layer_start_index": 1, "moe_layer_end_index": 3}) == [1, 2, 3]


SIZE_FLAGS = ["--experts", "256", "--layers", "58", "--expert-bytes", "44e6", "--other-bytes", "17e9"]
SIXTEEN_GPUS = ["--data-parallel-size", "16", "--gpu-memory", "80"]


def run(*args: str) -> int:
    with pytest.raises(SystemExit) as exit_info:
        main(["plan", *args])
    assert isinstance(exit_info.value.code, int)
    return exit_info.value.code


def test_plan_prints_a_table_and_a_recommendation(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(*SIZE_FLAGS, *SIXTEEN_GPUS) == 0
    lines = capsys.readouterr().out.splitlines()
    assert re.match(r"256 experts in 58 layers, 42 MiB .*15\.8 GiB.* 16 GPUs", lines[0])
    assert lines[4].split()[:6] == ["1", "18", "32", "58.6", "15.0", "0"]
    assert any(line.startswith("recommended: --survive-losses 2") for line in lines)
    assert "--kv-bytes-per-token" in "".join(lines)  # it asks for what it cannot know


def test_plan_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(str(BUNDLED_MODEL), "--data-parallel-size", "4", "--gpu-memory", "1", "--json") == 0
    body = json.loads(capsys.readouterr().out)
    assert body["model"]["experts"] == 16
    assert [row["survive_losses"] for row in body["options"]] == [0, 1, 2, 3]
    assert body["recommended_survive_losses"] == 2
    assert body["recommended_max_num_batched_tokens"] is None


def plan_of(capsys, *args):
    run(*args, "--json")
    return json.loads(capsys.readouterr().out)


def test_plan_recommends_smaller_batches_for_many_ranks(tmp_path, capsys):
    plan = plan_of(capsys, str(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path)), *SIXTEEN_GPUS)
    assert plan["recommended_max_num_batched_tokens"] == 2048
    assert "--max-num-batched-tokens 2048" in plan["serve_command"]


@pytest.mark.parametrize("node_flag", ["--local-ranks", "--ranks-per-host"])
@pytest.mark.parametrize(("ranks", "slots", "hosts"), [(32, 11, 1), (16, 32, 0), (8, None, None)])
def test_plan_recommends_surviving_a_node_where_that_fits(capsys, node_flag, ranks, slots, hosts):
    plan = plan_of(capsys, *SIZE_FLAGS, "--data-parallel-size", str(ranks), node_flag, "8", "--gpu-memory", "80")
    assert (plan["survive_host"] or {}).get("slots_per_rank") == slots
    assert plan["recommended_survive_hosts"] == hosts


def test_deepseek_on_two_nodes_survives_one_and_counts_the_workspace(tmp_path, capsys):
    model = str(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path))
    flags = model, "-dp", "16", "--ranks-per-host", "8", "--gpu-memory", "141", "--max-model-len", "32K"
    plan = plan_of(capsys, *flags)
    assert (plan["recommended_survive_hosts"], plan["after_loss"]["ranks"]) == (1, 8)
    # 35.8 GiB are left beside the weights. The workspace takes 4.4 of them, and 3 are reserved.
    assert plan["kv_cache_tokens"] == pytest.approx(16 * 28.5 * GIB / (61 * 576 * 2), rel=0.01)
    assert (plan["concurrent_requests"], plan["after_loss"]["concurrent_requests"]) == (208, 104)
    assert (
        plan_of(capsys, *flags, "--max-num-batched-tokens", "32768")["kv_cache_tokens"] < plan["kv_cache_tokens"] * 0.6
    )
    assert plan_of(capsys, *flags, "--kv-cache-dtype", "fp8")["kv_cache_tokens"] > 1.7 * plan["kv_cache_tokens"]
    assert plan["host_memory"]["recommended_bytes"] > 671e9 > plan["host_memory"]["required_bytes"]


@pytest.mark.parametrize(
    "flags",
    ["-dp 4", "-dp 4 -tp 2 --survive-losses 1", "-dp 8 --ranks-per-host 4", "-dp 8 --autoscale-min-ranks 4", "-dp 1"],
)
def test_printed_command_is_accepted_by_serve(capsys, flags):
    plan = plan_of(capsys, str(BUNDLED_MODEL), "--gpu-memory", "24", *flags.split())
    command = shlex.split(plan["serve_command"].replace("HEAD_IP", "127.0.0.1"))
    with pytest.raises(SystemExit) as exit_info:
        main([*command[1:], "--print-config"])
    assert not exit_info.value.code, capsys.readouterr().err


NVFP4 = {"quant_method": "modelopt", "quant_algo": "NVFP4", "group_size": 16}
MXFP4 = {"num_bits": 4, "type": "float", "group_size": 32, "scale_dtype": "torch.uint8"}


@pytest.mark.parametrize(
    ("config", "expert_bytes"),
    [
        (  # Gemma 4, where `mlp` is the dense block beside the experts
            {"model_type": "gemma4_text", "hidden_size": 2816, "moe_intermediate_size": 704}
            | {"quantization_config": NVFP4 | {"ignore": [f"model.language_model.layers.{n}.mlp*" for n in range(3)]}},
            3.35e6,
        ),
        (  # Kimi K3, whose experts work in a latent space
            {"hidden_size": 7168, "routed_expert_hidden_size": 3584, "moe_intermediate_size": 3072}
            | {
                "quantization_config": {
                    "quant_method": "compressed-tensors",
                    "config_groups": {"0": {"weights": MXFP4}},
                }
            },
            17.5e6,
        ),
    ],
)
def test_published_experts_are_sized_within_two_percent(tmp_path, config, expert_bytes):
    directory = model_dir(tmp_path, **DEEPSEEK_CONFIG | config)
    assert read_model_size(directory, other_bytes=0).expert_bytes == pytest.approx(expert_bytes, rel=0.02)


def test_each_projection_of_attention_has_its_own_format(tmp_path):
    kept = "q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "kv_b_proj"
    excluded = ["lm_head", *(f"model.layers.{layer}.self_attn.{name}" for layer in range(61) for name in kept)]
    config = MODELS["deepseek-ai/DeepSeek-V3"].config | {"quantization_config": NVFP4 | {"exclude_modules": excluded}}
    assert read_model_size(model_dir(tmp_path, **config)).other_bytes == pytest.approx(18.6e9, rel=0.02)


def test_experts_that_exceed_the_checkpoint_are_an_error(tmp_path):
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"metadata": {"total_size": 900}}))
    with pytest.raises(ConfigError, match="--expert-bytes"):
        read_model_size(model_dir(tmp_path, **DEEPSEEK_CONFIG))


def test_plan_shows_the_host_memory_of_the_kv_pool(capsys: pytest.CaptureFixture[str]) -> None:
    def pool(*flags: str) -> dict[str, int]:
        assert run(*SIZE_FLAGS, *SIXTEEN_GPUS, "--local-ranks", "8", "--json", *flags) == 0
        return json.loads(capsys.readouterr().out)["kv_pool"]

    assert pool()["bytes_per_node"] == 0 < pool()["useful_bytes_per_rank"]
    assert pool("--kv-pool-size", "4")["bytes_per_node"] == (8 + 2) * (4 << 30)
    run(*SIZE_FLAGS, *SIXTEEN_GPUS, "--local-ranks", "8", "--kv-pool-size", "4")
    assert "40.0 GiB" in capsys.readouterr().out.partition("KV pool")[2]


def test_plan_fails_if_nothing_fits(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(*SIZE_FLAGS, "--data-parallel-size", "4", "--gpu-memory", "80") == 1
    assert "nothing fits" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((*SIXTEEN_GPUS,), "MODEL.*--experts, --layers"),
        ((str(BUNDLED_MODEL), "--experts", "3", *SIXTEEN_GPUS), "--experts and --layers.*MODEL"),
        ((*SIZE_FLAGS, "--data-parallel-size", "0", "--gpu-memory", "80"), "0 GPUs"),
        ((*SIZE_FLAGS, *SIXTEEN_GPUS, "--local-ranks", "0"), "1 rank, got 0"),
        ((*SIZE_FLAGS, *SIXTEEN_GPUS, "--mtbf-hours", "0"), "mtbf_hours=0.0"),
        ((*SIZE_FLAGS, "--layers", "0", *SIXTEEN_GPUS), "layers=0"),
        ((*SIZE_FLAGS, *SIXTEEN_GPUS, "--recovery-seconds", "inf"), "--recovery-seconds: .*'inf'"),
        ((*SIZE_FLAGS, *SIXTEEN_GPUS, "--mtbf-hours", "nan"), "--mtbf-hours: .*'nan'"),
    ],
)
def test_plan_rejects_invalid_arguments(
    args: tuple[str, ...], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*args) == 2
    assert re.search(message, capsys.readouterr().err)


@pytest.mark.parametrize(
    ("memory", "gpus", "seconds", "expected"),
    [(141, None, 47, "down until the repair"), (282, 4, 94, "on 4 of its 8"), (1100, 4, 94, "on 4 of its 8")],
)
def test_plan_estimates_restart_of_a_single_rank(
    memory: int, gpus: int | None, seconds: int, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    single_rank = [*SIZE_FLAGS, "--data-parallel-size", "1", "--tensor-parallel-size", "8", "--gpu-memory", str(memory)]
    assert run(*single_rank, "--json") == 0
    body = json.loads(capsys.readouterr().out)
    assert (body["restart"], body["failures"]["recovery_s"]) == ({"gpus": gpus, "seconds": seconds}, seconds)
    assert run(*single_rank, "--recovery-seconds", "300") == 0
    text = " ".join(capsys.readouterr().out.split())
    assert expected in text and "about 300 s" in text
