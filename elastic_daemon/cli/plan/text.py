"""Renders a plan for the terminal: the alternatives, the recommendation, and how to start it."""

import math
import textwrap
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import yaml
from rich.table import Table
from rich.text import Text

from elastic_daemon.checkpoint.size.capacity import USEFUL_MODEL_LEN, default_batched_tokens
from elastic_daemon.checkpoint.size.moe_workspace import MAX_WORKSPACE_FRACTION
from elastic_daemon.cli.console import escaped_text
from elastic_daemon.cli.plan.autoscaling import describe_saving
from elastic_daemon.cli.plan.launch import HEAD_ADDRESS
from elastic_daemon.cli.plan.layout import Goal
from elastic_daemon.cli.plan.recommendation import Recommendation
from elastic_daemon.cli.plan.redundancy import GIB, RedundancyOption, RestartEstimate
from elastic_daemon.cli.plan.report import Launch, Plan
from elastic_daemon.cli.summaries import format_duration

MIB: Final = 2**20
USUAL_NODE_GPUS: Final = 8
WARNING: Final = "bold red"


def render_plan(plan: Plan) -> Iterator[Text | Table]:
    if plan.refusal is not None:
        yield escaped_text(f"serve would refuse this: {plan.refusal}")
        return
    model, layout, failures = plan.planner.model, plan.planner.layout, plan.planner.failures
    yield Text(
        f"{model.experts} experts in {model.layers} layers, {model.expert_bytes / MIB:,.3g} MiB each, "
        f"{model.other_bytes / GIB:,.3g} GiB of other weights; {layout.ranks * layout.shards} GPUs"
    )
    yield Text(
        f"a GPU fails every {failures.mtbf_hours:,.0f} h and is repaired in {failures.repair_hours:,.0f} h; a recovery "
        f"takes {failures.recovery_s:g} s; the availability leaves out failures of nodes and software"
    )
    if layout.shards > 1 and plan.restart is None:
        yield Text(f"a failed GPU takes down its whole rank of {layout.shards} GPUs, so losses count ranks")
    yield _options_table(plan)
    yield Text(f"all rows are for steps of {plan.batched_tokens:,} tokens (--max-num-batched-tokens)")
    yield Text()
    if plan.chosen is None:
        yield from _describe_failure(plan)
    elif plan.restart is not None:
        yield _describe_restart(plan.restart, layout.shards, failures.recovery_s)
        yield from _describe_way_to_fault_tolerance(plan)
    elif plan.chosen.is_fault_tolerant:
        yield from _describe_choice(plan, plan.chosen)
    else:
        yield Text("no fault tolerance: serving stops when any GPU fails, until it is repaired or replaced", WARNING)
        yield from _describe_way_to_fault_tolerance(plan)
    yield from _describe_node_loss(plan)
    yield from _describe_autoscaling(plan)
    if plan.chosen is not None and plan.launch is not None:
        yield from _describe_capacity(plan, plan.chosen)
        yield from _describe_small_steps(plan, plan.chosen)
        yield from _describe_host_memory(plan, plan.launch)
        yield from _describe_launch(plan, plan.launch)


def _select_rows(plan: Plan) -> list[RedundancyOption]:
    """Leave out the rows that only cost memory, because recoveries already cause most of the downtime."""
    enough = next((n for n, one in enumerate(plan.options) if one.no_capacity <= one.pauses), len(plan.options))
    rows = [*plan.options[: enough + 2], *([plan.chosen.option] if plan.chosen else [])]
    return sorted({row.slots_per_rank: row for row in reversed(rows)}.values(), key=lambda row: row.slots_per_rank)


def _options_table(plan: Plan) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in (
        *("survive losses", "slots per rank", "redundant experts", "weights GiB", "left GiB"),
        *("expert safety", "KV cache tokens", "context", "availability", "down per year"),
    ):
        table.add_column(column, justify="right")
    for option in _select_rows(plan):
        capacity = plan.estimate_row(option)
        misfit = "steps too large" if plan.planner.estimate_capacity(option).fits else "does not fit"
        tokens = capacity.count_tokens(plan.planner.layout.ranks)
        is_chosen = plan.chosen is not None and option.slots_per_rank == plan.chosen.option.slots_per_rank
        table.add_row(
            str(option.survive_losses),
            str(option.slots_per_rank),
            str(option.redundant_experts),
            format_gib(option.weight_bytes),
            format_gib(option.kv_bytes) if option.fits else "-",
            str(option.expert_safety),
            misfit if not capacity.fits else "unknown" if tokens is None else f"{tokens:,}",
            f"{capacity.max_model_len:,}" if capacity.fits and tokens is not None else "-",
            format_availability(option.unavailability),
            format_duration(option.downtime_s_per_year) if option.downtime_s_per_year >= 1 else "< 1 s",
            style="bold green" if is_chosen else None if capacity.fits else "dim",
        )
    return table


def format_gib(size: float) -> str:
    return f"{size / GIB:,.1f}" if size >= GIB else f"{size / GIB:.2g}"


def format_availability(unavailability: float) -> str:
    """The model is too rough for more digits."""
    return f"{100 - 100 * unavailability:.2f}%" if unavailability >= 1e-4 else ">99.99%"


def _format_ranks(plan: Plan, ranks: int) -> str:
    layout = replace(plan.planner.layout, ranks=ranks)
    nodes = f" in {layout.nodes} nodes" if layout.nodes > 1 else ""
    return f"{ranks * layout.shards} GPUs{nodes} (--data-parallel-size {ranks})"


def _describe_failure(plan: Plan) -> Iterator[Text]:
    needed = plan.ranks_needed
    if plan.requested is None:
        yield Text("nothing fits on these GPUs", WARNING)
    else:
        weights = format_gib(plan.planner.size(plan.requested).option.weight_bytes)
        yield Text(f"that redundancy does not fit, with {weights} GiB of weights per GPU", WARNING)
    if needed.to_fit is not None and needed.to_fit != needed.for_fault_tolerance:
        yield Text(f"it fits on {_format_ranks(plan, needed.to_fit)}")
    if needed.for_fault_tolerance is not None:
        yield from _describe_way_to_fault_tolerance(plan)
    shorter = "" if plan.planner.may_shorten else ", a smaller --max-model-len"
    yield Text(f"it needs less memory with a larger --tensor-parallel-size{shorter} or a more quantized checkpoint")


def _describe_restart(restart: RestartEstimate, shards: int, recovery_s: float) -> Text:
    fallback = f"restarts on {restart.gpus} of its {shards} GPUs" if restart.gpus else "is down until the repair"
    return Text(
        "no fault tolerance: a single rank stops serving when a GPU fails\n"
        f"it restarts with a spare GPU; without a spare it {fallback}\n"
        f"a restart takes about {recovery_s:g} s; requests resume afterwards if --hold-timeout is longer"
    )


def _describe_way_to_fault_tolerance(plan: Plan) -> Iterator[Text]:
    planner, ranks, shards = plan.planner, plan.ranks_needed.for_fault_tolerance, plan.planner.layout.shards
    if ranks is not None:
        outgrows_node = planner.layout.ranks * shards <= USUAL_NODE_GPUS < ranks * shards and planner.layout.nodes == 1
        nodes = "; for several nodes, pass --ranks-per-host" if outgrows_node else ""
        yield Text(f"surviving the loss of a GPU takes {_format_ranks(plan, ranks)}{nodes}", style="bold")
    if planner.layout.ranks == 1 and shards > 1:
        yield Text(f"for several ranks on these GPUs, plan with --data-parallel-size {shards} --tensor-parallel-size 1")
    if planner.layout.min_ranks > 1 and (one_loss := planner.size(Goal(1)).capacity).fits:
        context = f", and a context of {one_loss.max_model_len:,} tokens" if one_loss.requests else ""
        verdict = "fits on these GPUs" if plan.requested else "is too tight to recommend on these GPUs"
        cache = format_gib(one_loss.kv_cache_bytes)
        yield Text(f"--survive-losses 1 {verdict}: it leaves {cache} GiB of KV cache on each{context}")


def _describe_choice(plan: Plan, chosen: Recommendation) -> Iterator[Text]:
    goal, layout = chosen.goal, plan.planner.layout
    flag = f"--survive-hosts {goal.hosts}" if goal.hosts else f"--survive-losses {goal.losses}"
    note = "; some experts have no replica, so a recovery loads them from host memory or disk"
    yield Text(f"recommended: {flag}{'' if chosen.option.expert_safety else note}", style="bold")
    if layout.ranks - layout.min_ranks >= chosen.option.survivable_losses:
        yield Text("at the minimum size, serving stops when any GPU fails", WARNING)
    if goal.hosts and layout.local_ranks:
        yield Text("that covers the workers only: serving stops if the head node fails", WARNING)


def _describe_node_loss(plan: Plan) -> Iterator[Text]:
    layout, node_loss = plan.planner.layout, plan.planner.size_for_node_loss()
    if node_loss is None:
        guess = "; for several nodes, pass --ranks-per-host" if layout.ranks * layout.shards > USUAL_NODE_GPUS else ""
        subject = "all ranks are on one node" if layout.nodes == 1 else "at the minimum size, one node has all ranks"
        yield Text(f"{subject}: a node failure, which a GPU falling off the bus can cause, stops serving{guess}")
    elif plan.chosen is not None and plan.chosen.option.slots_per_rank < node_loss.option.slots_per_rank:
        option, left = node_loss.option, f"{format_gib(node_loss.capacity.kv_cache_bytes)} GiB for the KV cache"
        outcome = f"leaves {left}" if node_loss.capacity.fits else "does not fit"
        yield Text(
            f"this does not survive the loss of a node: --survive-hosts 1 needs {option.slots_per_rank} slots "
            f"and {format_gib(option.weight_bytes)} GiB of weights per GPU, which {outcome}",
            style=WARNING,
        )
        yield Text(f"to survive the loss of a node, {_describe_way_to_node_loss(plan)}")


def _describe_way_to_node_loss(plan: Plan) -> str:
    planner, ranks = plan.planner, plan.ranks_needed.for_node_loss
    if ranks is not None:
        return f"plan with {_format_ranks(plan, ranks)}{' and without --survive-losses' if plan.requested else ''}"
    if (node_loss := planner.size_for_node_loss()) is not None and node_loss.capacity.fits:
        return f"plan with --survive-hosts 1{' in place of --survive-losses' if plan.requested else ''}"
    if planner.layout.min_ranks < planner.layout.ranks:
        return "raise --autoscale-min-ranks; without that flag, plan shows how many nodes it takes"
    return "use GPUs with more memory, a larger --tensor-parallel-size or a more quantized checkpoint"


def _describe_autoscaling(plan: Plan) -> Iterator[Text]:
    if (scaling := plan.autoscale) is None:
        return
    yield Text(
        f"autoscaling between {scaling.min_ranks} and {plan.planner.layout.ranks} ranks, surviving "
        f"{scaling.survive_losses} at the minimum: {scaling.option.slots_per_rank} slots per rank instead of "
        f"{scaling.fixed.slots_per_rank}, or {format_gib(scaling.extra_weight_bytes)} GiB more per GPU at every size"
    )
    if plan.chosen is None:
        yield Text("a higher --autoscale-min-ranks needs less memory")
    if scaling.summary:
        yield Text(f"on {scaling.summary.minutes:,} minutes, it {describe_saving(scaling.summary)}", style="bold")


def _describe_capacity(plan: Plan, chosen: Recommendation) -> Iterator[Text]:
    capacity, ranks, after = chosen.capacity, plan.planner.layout.ranks, plan.ranks_after_loss
    workspace = f"{format_gib(capacity.workspace_bytes)} GiB" if capacity.workspace_bytes else "an unknown size"
    yield Text(
        f"each GPU: {format_gib(chosen.option.weight_bytes)} GiB of weights, {workspace} of MoE workspace at "
        f"--max-num-batched-tokens {capacity.batched_tokens}, and {format_gib(capacity.kv_cache_bytes)} GiB of KV cache"
    )
    if capacity.requests is None:
        missing = "--max-model-len" if plan.planner.workload.kv_cache else "--kv-bytes-per-token and --max-model-len"
        yield Text(f"for the number of tokens and requests, pass {missing}")
        if capacity.max_model_len:
            yield Text(f"it is unknown whether a request of {capacity.max_model_len:,} tokens fits", WARNING)
        return
    for label, count in [
        ("all ranks", ranks),
        *([(f"after the loss, with {after} of {ranks} ranks", after)] if after else []),
    ]:
        yield Text(
            f"{label}: {capacity.count_tokens(count):,} tokens of KV cache; concurrent requests of "
            f"{capacity.max_model_len:,} tokens: {capacity.count_requests(count):,}"
        )
    workload, needed = plan.planner.workload, plan.ranks_needed.for_full_context
    if workload.kv_cache is not None and workload.kv_cache.has_window:
        yield Text("as in vLLM's log, these count each request at its peak during prefill, so more fit while decoding")
    if capacity.max_model_len != workload.max_model_len:
        way = f"; it does with {_format_ranks(plan, needed)}" if needed else ""
        yield Text(
            f"a request of the model's {workload.max_model_len:,} tokens does not fit on a rank at this step size{way}"
        )
        if workload.has_16_bit_kv:
            yield Text("--kv-cache-dtype fp8 allows a longer context, at some cost in accuracy")


def _describe_small_steps(plan: Plan, chosen: Recommendation) -> Iterator[Text]:
    if (larger := plan.estimate_larger_steps()) is None:
        return
    tokens, default = plan.batched_tokens, default_batched_tokens(plan.planner.gpu_bytes)
    prompt = min(chosen.capacity.max_model_len or USEFUL_MODEL_LEN, USEFUL_MODEL_LEN)
    yield Text(
        f"prefill is slower than with vLLM's default of {default:,} tokens per step: a prompt of {prompt:,} tokens "
        f"takes {math.ceil(prompt / tokens)} steps instead of {math.ceil(prompt / default)}"
    )
    outcome = f"leaves {format_gib(larger.kv_cache_bytes)} GiB of KV cache on each GPU"
    if larger.requests is not None:
        outcome += f" and a context of {larger.max_model_len:,} tokens"
    if larger.workspace_bytes > MAX_WORKSPACE_FRACTION * chosen.option.kv_bytes:
        outcome += "; the daemon warns about so large a workspace"
    flag = f"--max-num-batched-tokens {larger.batched_tokens}"
    yield Text(f"with the same redundancy, {flag} {outcome if larger.fits else 'does not fit'}")


def _describe_host_memory(plan: Plan, launch: Launch) -> Iterator[Text]:
    host, pool = launch.host_memory, plan.kv_pool
    event = "recovery" if plan.chosen and plan.chosen.is_fault_tolerant else "restart"
    yield Text(
        f"host memory per node: at least {format_gib(host.required_bytes)} GiB; with "
        f"{format_gib(host.recommended_bytes)} GiB, no {event} waits for storage"
    )
    useful = format_gib(pool.useful_bytes_per_rank)
    if pool.bytes_per_rank:
        yield Text(
            f"KV pool: up to {format_gib(pool.bytes_per_node)} GiB of that, in {pool.segments_per_node} segments "
            f"including those of dead ranks; more than {useful} GiB per rank is of no use"
        )
    else:
        yield Text(
            f"KV pool: off; --kv-pool-size {useful.replace(',', '')} would cover a full KV cache, with another "
            f"{format_gib(pool.useful_bytes_per_rank * pool.segments_per_node)} GiB per node"
        )


def _describe_launch(plan: Plan, launch: Launch) -> Iterator[Text]:
    layout = plan.planner.layout
    has_workers, head = layout.nodes > 1, "the head" if layout.local_ranks else "a head that needs no GPU"
    if plan.traits.has_custom_code:
        yield Text("this model runs Python code from its checkpoint: review it before you pass --trust-remote-code")
    yield Text(f"\non {head}, and then on each worker:" if has_workers else "\nto serve it:", style="bold")
    yield escaped_text(f"  {launch.serve_command}")
    if has_workers:
        yield Text(f"  elastic-daemon agent {HEAD_ADDRESS} --hosts-key hosts.pem")
    if launch.helm_values is not None:
        yield Text("or with these Helm values:", style="bold")
        values = yaml.safe_dump(launch.helm_values, default_flow_style=None, sort_keys=False, width=1000)
        yield Text(textwrap.indent(values.rstrip(), "  "))
    else:
        yield Text(f"no Helm values: {launch.no_helm_values_reason}", style="bold")
        if has_workers and plan.chosen is not None and not plan.chosen.goal.hosts:
            yield Text(f"for the chart, {_describe_way_to_node_loss(plan)}")
