"""What must hold for all advice of `elastic-daemon plan`, over the published models and many sizes."""

import json
import math
from itertools import pairwise

import pytest

from elastic_daemon.checkpoint.size.capacity import default_batched_tokens
from elastic_daemon.checkpoint.size.moe_workspace import MAX_WORKSPACE_FRACTION
from elastic_daemon.cli.plan.report import to_json
from elastic_daemon.errors import ConfigError
from tests.contract.models.published_models import DEEPSEEK_V3, MODELS, PublishedModel
from tests.support.plans import DISTINCT_MODELS, plan_for, plan_json, plan_text, serve_arguments

KIMI, GLM, V4_FLASH = "nvidia/Kimi-K2.5-NVFP4", "zai-org/GLM-5-FP8", "deepseek-ai/DeepSeek-V4-Flash"
NODE = "-dp 8 --gpu-memory 141"
GROUP_SIZES = range(2, 73)


@pytest.fixture
def model(tmp_path):
    return lambda name: MODELS[name].write(tmp_path / name)


def value_of(flag, body):
    arguments = serve_arguments(body)
    return int(arguments[arguments.index(flag) + 1])


def check_context_fits(plan, body):
    ranks, after = plan.planner.layout.ranks, body["after_loss"]
    assert body["max_model_len"] == value_of("--max-model-len", body) <= plan.traits.max_model_len
    assert body["concurrent_requests"] >= ranks
    if body["fault_tolerant"]:
        assert after["concurrent_requests"] >= after["ranks"] == ranks - body["recommended_survive_losses"] > 0
        assert after["ranks"] * plan.chosen.option.slots_per_rank >= body["model"]["experts"]


def check_text_agrees(plan, body):
    advice = plan_text(plan).partition("\n\n")[2]
    assert ("elastic-daemon serve" in advice) == bool(body["serve_command"])
    assert ("no fault tolerance" in advice) == (body["fault_tolerant"] is False)
    if not body["fault_tolerant"]:
        assert not [word for word in ("recovery", "after the loss", "recommended:") if word in advice]
    if body["serve_command"]:
        assert body["serve_command"] in advice and f"{body['kv_cache_tokens']:,} tokens" in advice
    for ranks in filter(None, body["ranks_needed"].values()):
        assert f"(--data-parallel-size {ranks})" in advice


def check_rows_are_comparable(plan, body):
    (steps,) = {row["max_num_batched_tokens"] for row in body["options"]}
    assert f"steps of {steps:,} tokens" in plan_text(plan)
    for fewer, more in pairwise(body["options"]):
        assert more["kv_cache_tokens"] <= fewer["kv_cache_tokens"] and more["max_model_len"] <= fewer["max_model_len"]
    if plan.chosen:
        row = plan.estimate_row(plan.chosen.option)
        assert (row.batched_tokens, row.max_model_len) == (steps, body["max_model_len"])


def check_small_steps_are_explained(plan, body, plan_with):
    steps, larger = value_of("--max-num-batched-tokens", body), body["larger_steps"]
    assert ("prefill is slower" in plan_text(plan)) == (steps < default_batched_tokens(plan.planner.gpu_bytes))
    if steps < 2048 and body["max_model_len"] > 131072:
        would_warn = 2 * body["workspace_bytes"] > MAX_WORKSPACE_FRACTION * plan.chosen.option.kv_bytes
        doubled = plan.planner.with_steps(2 * steps).estimate_capacity(plan.chosen.option)
        assert would_warn or doubled.max_model_len < 131072
    if larger:
        flag = f"--max-num-batched-tokens {larger['max_num_batched_tokens']}"
        assert larger["max_num_batched_tokens"] > steps and flag in plan_text(plan)
        assert larger.items() <= plan_with(f"{flag} --survive-losses {body['recommended_survive_losses']}").items()


def check_missing_helm_values_are_explained(plan, body):
    reason, nodes = body["no_helm_values_reason"], plan.planner.layout.nodes
    assert bool(reason) == (body["helm_values"] is None)
    assert not reason or reason in plan_text(plan)
    if nodes > 1 and not body["recommended_survive_hosts"]:
        assert "surviveNodes" in reason
        assert f"{body['ranks_needed']['for_node_loss'] // 8} nodes" in plan_text(plan).partition(reason)[2]


def level(body):
    return bool(body["serve_command"]) + bool(body["fault_tolerant"]) + bool(body["recommended_survive_hosts"])


def free_bytes(body):
    return body["kv_cache_bytes"] + body["workspace_bytes"]


def check_more_ranks_are_no_worse(fewer, more):
    """Only a higher level may cost context up to 128K, and only smaller weights may cost a loss beyond the first."""
    assert level(more) >= level(fewer)
    if level(more) == level(fewer) > 0:
        assert more["max_model_len"] >= min(fewer["max_model_len"], 131072)
        is_as_safe = more["recommended_survive_losses"] >= fewer["recommended_survive_losses"]
        assert is_as_safe or free_bytes(more) > free_bytes(fewer)


@pytest.mark.long
@pytest.mark.parametrize("nodes", ["", "--ranks-per-host 8"], ids=["one node", "nodes of 8"])
@pytest.mark.parametrize("memory", [80, 141, 180])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == GLM else pytest.mark.slow) for name in DISTINCT_MODELS]
)
def test_advice_holds_at_every_size(model, name, memory, nodes):
    directory, bodies = model(name), {}
    for ranks in GROUP_SIZES:
        flags = f"-dp {ranks} --gpu-memory {memory} {nodes}"
        plan = plan_for(directory, flags)
        bodies[ranks] = body = to_json(plan)
        check_text_agrees(plan, body)
        check_rows_are_comparable(plan, body)
        if plan.chosen:
            check_context_fits(plan, body)
            check_small_steps_are_explained(
                plan, body, lambda more, flags=flags: plan_json(directory, f"{flags} {more}")
            )
            check_missing_helm_values_are_explained(plan, body)
    for fewer, more in pairwise(bodies.values()):
        check_more_ranks_are_no_worse(fewer, more)
    whole = [ranks for ranks in bodies if not nodes or ranks % 8 == 0]
    for body in bodies.values():
        needed = body["ranks_needed"]
        assert not nodes or all(size % 8 == 0 for size in filter(None, needed.values()))
        for key, least in ("to_fit", 1), ("for_fault_tolerance", 2):
            assert needed[key] == (min(n for n in whole if level(bodies[n]) >= least) if level(body) < least else None)
        if size := needed["for_node_loss"]:
            assert size == min(n for n in whole if level(bodies[n]) == 3)
            assert bodies[size]["helm_values"]["surviveNodes"] == 1
        if (full := needed["for_full_context"]) in bodies:
            assert bodies[full]["max_model_len"] == plan.traits.max_model_len


def test_model_without_room_for_a_loss_is_told_how_many_gpus_have_it(model):
    plan = plan_json(model(GLM), NODE)
    assert (plan["fault_tolerant"], plan["ranks_needed"]["for_fault_tolerance"]) == (False, 9)
    assert plan_json(model(GLM), "-dp 9 --gpu-memory 141")["fault_tolerant"]


def test_steps_are_not_cut_to_enlarge_the_kv_cache(model):
    """The workspace of the default step takes too much of the KV cache, so that step is only offered."""
    plan = plan_json(model("deepseek-ai/DeepSeek-V3.2"), "-dp 32 --ranks-per-host 8 --gpu-memory 76")
    sizes = [(one["max_num_batched_tokens"], one["max_model_len"]) for one in (plan, plan["larger_steps"])]
    assert sizes == [(4096, 163840), (8192, 163840)]


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("-dp 16 --gpu-memory 80", "24 GPUs in 3 nodes"),
        ("-dp 16 --gpu-memory 80 --survive-losses 1", "24) and without --survive-losses"),
        ("-dp 16 --gpu-memory 141 --survive-losses 8", "--survive-hosts 1"),
        ("-dp 20 --gpu-memory 141", "--data-parallel-size"),
        ("-dp 24 --gpu-memory 141 --local-ranks 8", "--local-ranks"),
        ("-dp 24 --gpu-memory 141 --autoscale-min-ranks 20", "--autoscale-min-ranks"),
        ("-dp 24 --gpu-memory 80 --autoscale-min-ranks 16", "--autoscale-min-ranks"),
    ],
)
def test_plan_says_what_the_chart_needs(model, flags, advice):
    plan = plan_for(model("deepseek-ai/DeepSeek-V3"), f"--ranks-per-host 8 {flags}")
    assert advice in plan_text(plan).partition("no Helm values")[2]


def test_advised_size_fills_the_workers_beside_a_smaller_head(model):
    plan = plan_json(model(GLM), "-dp 3 --local-ranks 2 --ranks-per-host 8 --gpu-memory 141")
    assert plan["ranks_needed"]["to_fit"] == 10


def test_no_size_is_suggested_that_serve_refuses(model):
    flags = "-dp 1 -tp 8 --gpu-memory 141"
    assert plan_json(model(GLM), flags)["ranks_needed"]["for_fault_tolerance"] is None
    assert plan_json(model(GLM), f"{flags} --experimental")["ranks_needed"]["for_fault_tolerance"] == 2


def test_second_loss_must_pay_for_its_memory(model):
    plan = plan_json(model(KIMI), f"{NODE} --repair-hours 24")
    assert (plan["recommended_survive_losses"], plan["max_model_len"]) == (1, 262144)
    assert plan_json(model("openai/gpt-oss-120b"), NODE)["recommended_survive_losses"] == 2


def test_smaller_steps_come_before_a_shorter_context(model):
    directory, flags = model("MiniMaxAI/MiniMax-M2"), "-dp 4 --gpu-memory 139"
    plan = plan_json(directory, flags)
    assert (plan["max_model_len"], plan["recommended_max_num_batched_tokens"]) == (196608, 2048)
    assert plan_json(directory, f"{flags} --max-num-batched-tokens 8192")["max_model_len"] == 131072


def test_single_rank_restarts_on_fewer_gpus_only_if_its_context_fits(model):
    directory, flags = model("MiniMaxAI/MiniMax-M2"), "-dp 1 -tp 4 --gpu-memory 141"
    assert plan_json(directory, flags)["restart"]["gpus"] is None
    assert plan_json(directory, f"{flags} --max-model-len 32K")["restart"]["gpus"] == 2


def test_autoscaling_down_to_one_rank_is_not_called_safe(model):
    plan = plan_for(model("openai/gpt-oss-120b"), f"{NODE} --autoscale-min-ranks 1")
    assert "at the minimum size, serving stops" in plan_text(plan)


def test_unknown_kv_cache_gets_a_modest_context(tmp_path):
    directory = PublishedModel(671, DEEPSEEK_V3 | {"mamba_d_state": 128}).write(tmp_path)
    plan = plan_json(directory, NODE)
    assert (plan["kv_cache_tokens"], value_of("--max-model-len", plan)) == (None, 32768)


def test_step_holds_a_whole_image_if_the_model_needs_that(tmp_path):
    config = MODELS[KIMI].config | {"use_bidirectional_attention": "vision"}
    plan = plan_json(PublishedModel(1026, config).write(tmp_path), "-dp 72 --gpu-memory 48")
    assert value_of("--max-num-batched-tokens", plan) == 4096


@pytest.mark.parametrize(("flags", "gib"), [("-dp 8 --survive-losses 1", 16), ("-dp 32 --ranks-per-host 8", 75)])
def test_deepseek_on_h200s_keeps_its_kv_cache_with_the_default_step(model, flags, gib):
    plan = plan_json(model("deepseek-ai/DeepSeek-V3"), f"{flags} --gpu-memory 140.4")
    assert (plan["max_num_batched_tokens"], plan["max_model_len"]) == (8192, 163840)
    assert plan["fault_tolerant"] and plan["kv_cache_bytes"] >= gib << 30


AUTO_MAP = {"auto_map": {"AutoConfig": "configuration.Config"}}


@pytest.mark.parametrize(
    ("published", "is_needed"),
    [
        (MODELS[KIMI], True),
        (MODELS["moonshotai/Kimi-K2-Instruct"], True),
        (PublishedModel(671, DEEPSEEK_V3 | AUTO_MAP), False),
        (PublishedModel(671, DEEPSEEK_V3 | AUTO_MAP | {"model_type": "new"}), True),
        (PublishedModel(671, DEEPSEEK_V3, {"tokenizer_config.json": {"auto_map": {"AutoTokenizer": ["a.B"]}}}), True),
    ],
)
def test_remote_code_is_trusted_only_if_vllm_needs_it(tmp_path, published, is_needed):
    plan = plan_json(published.write(tmp_path), "-dp 16 --gpu-memory 141 --other-bytes 2e10")
    assert ("--trust-remote-code" in serve_arguments(plan)) == is_needed
    assert ("--trust-remote-code" in plan["helm_values"]["extraArgs"]) == is_needed


@pytest.mark.parametrize(
    ("name", "changes", "flags", "reason"),
    [
        (GLM, {}, "-tp 2", "--experimental"),
        (GLM, {}, "-tp 3", "num_attention_heads"),
        (GLM, {}, "--max-model-len 1M", "202752"),
        (GLM, {"quantization_config": {"quant_method": "modelopt", "quant_algo": "FP8"}}, "", "--experimental"),
        (GLM, {"architectures": ["JambaForCausalLM"]}, "", "Jamba"),
        (V4_FLASH, {}, "--kv-cache-dtype bfloat16", "fp8"),
    ],
)
def test_refusal_replaces_the_command(tmp_path, name, changes, flags, reason):
    directory = PublishedModel(math.nan, MODELS[name].config | changes).write(tmp_path)
    plan = plan_for(directory, f"{NODE} {flags}")
    body = json.loads(json.dumps(to_json(plan)))
    assert (body["serve_command"], body["helm_values"]) == (None, None)
    assert reason in body["refusal"] and body["refusal"] in plan_text(plan)
    accepted = plan_json(directory, f"{NODE} {flags} --experimental")
    assert (not accepted["refusal"] and "--experimental" in serve_arguments(accepted)) == (reason == "--experimental")


def test_url_is_answered_with_what_to_copy():
    with pytest.raises(ConfigError, match=r"\.json files to a directory"):
        plan_for("s3://bucket/model", NODE)
