"""The parts: what each does, needs and has to reach, and the flags of the daemon that it is run with."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.gpu_drill import expert_sources, scenarios
from bench.gpu_drill.results import PartResult
from bench.gpu_drill.session import DaemonSession, DrillConfig

EAGER_FLAGS = ("--enforce-eager",)
EPLB_CONFIG = json.dumps({"window_size": 16, "step_interval": 32})
OFFLOAD_CONFIG = {"cpu_bytes_to_use": 12 << 20, "offload_prompt_only": False}
OFFLOAD_FLAGS = (
    *("--experimental", "--block-size", "32", "--max-model-len", "512", "--kv-cache-memory-bytes", str(5 << 18)),
    *("--kv-transfer-config.kv_connector", "OffloadingConnector", "--kv-transfer-config.kv_role", "kv_both"),
    *("--kv-transfer-config.kv_connector_extra_config", json.dumps(OFFLOAD_CONFIG)),
)
FATAL_XID_SIGNALS = Path(__file__).with_name("fatal_xid.toml")

STARTUP_ESTIMATE_S = {"cuda": 95.0, "cpu": 40.0}
"""Until a daemon serves, and its undisturbed runs are over."""

STREAM_CRITERIA = "0 lost, 0 changed, all expert slots right"
FIRST_TOKEN_CRITERIA = f"{STREAM_CRITERIA}; kill to first token <= {scenarios.MAX_FIRST_TOKEN_S:g} s"
JOIN_CRITERIA = f"{STREAM_CRITERIA}; pause at the join <= {scenarios.MAX_JOIN_PAUSE_S:g} s"
NEEDS_TWO_RANKS = "2 ranks at least"


@dataclass(frozen=True)
class Part:
    """`run`: does so many trials. `trials`: how many unless --trials says otherwise; `trial_s`: of each, on GPUs and on
    a CPU; `overhead_s`: beside them."""

    name: str
    run: Callable[[DaemonSession, PartResult, int], Awaitable[None]]
    description: str
    requirements: str
    criteria: str
    trials: int
    trial_s: tuple[float, float]
    overhead_s: float = 15.0
    flags: tuple[str, ...] = EAGER_FLAGS

    def num_trials(self, config: DrillConfig) -> int:
        return config.trials or self.trials

    def estimate_s(self, config: DrillConfig) -> float:
        watched = config.watch_minutes * 60 if self.name == "nvml" else 0.0
        return self.num_trials(config) * self.trial_s[config.device == "cpu"] + self.overhead_s + watched


_ALL_PARTS = (
    Part("kill", scenarios.run_kill, "SIGKILL of ranks under streams, rank 0 included, each back before the next",
         NEEDS_TWO_RANKS, FIRST_TOKEN_CRITERIA, 5, (30, 8)),
    Part("hang", scenarios.run_hang, "SIGSTOP of ranks in decode: found by heartbeats, fenced, replaced",
    "the watchdog",
         f"{STREAM_CRITERIA}; the right rank alone is named; stop to exclusion <= {scenarios.MAX_HANG_DETECTION_S:g} s",
         2, (35, 13)),
    Part("rejoin", scenarios.run_rejoin, "what clients see of a rank that joins, after SIGKILL", NEEDS_TWO_RANKS,
    JOIN_CRITERIA, 3, (30, 8)),
    Part("scale", scenarios.run_scale, "to half of the ranks and back by order, under streams", NEEDS_TWO_RANKS,
    JOIN_CRITERIA, 2, (45, 14)),
    Part("supervisor", scenarios.run_supervisor,
    "SIGKILL of the supervisor under streams: another one takes over the ranks",
         "nothing", f"{STREAM_CRITERIA}; kill to takeover <= {scenarios.MAX_FAILOVER_S:g} s", 5, (8, 5)),
    Part("xid", scenarios.run_xid,
         "an Xid on the GPU of a rank, which goes on on a spare one (the table of signals makes it fatal)",
         "the watchdog, a GPU more than ranks (with cpu: --serve-args='--spare-gpus 1')",
         f"{STREAM_CRITERIA}; the right GPU alone is named; Xid to verdict <= {scenarios.MAX_VERDICT_S:g} s, to "
         "first token "
         f"<= {scenarios.MAX_FIRST_TOKEN_S:g} s", 2, (80, 75),
         flags=(*EAGER_FLAGS, f"--watchdog-flags=--max-exclusions 100 --signals {FATAL_XID_SIGNALS}")),
    Part("nvml", scenarios.run_nvml,
         "ranks on the GPUs of the driver, a watch of --watch-minutes under streams, then an error of another program "
         "on the GPU of a rank", "the watchdog", f"{STREAM_CRITERIA}; no verdict but ok", 0, (0, 0), 60),
    Part("straggler", scenarios.run_straggler,
         "processes that compute on the GPU of one rank, which is named as long as they do",
         "the watchdog, a GPU for each rank (--ranks-per-gpu 1), no CUDA graphs",
         f"{STREAM_CRITERIA}; the slow rank alone is named, within {scenarios.MAX_STRAGGLER_DETECTION_S:g} s, "
         "and within "
         f"{scenarios.MAX_STRAGGLER_CLEAR_S:g} s of the end no more; no exclusion", 3, (80, 1)),
    Part("ties", scenarios.run_ties,
         "no fault: each stream is taken up from its middle, which may change tokens that are about as likely",
         "streams that are greedy, or seeded with runner V2",
         "at least one stream is taken up; it says how often tokens differ", 0, (0, 0), 75),
    Part("leak", scenarios.run_leak, "SIGKILL and rejoin, with memory by NVML at rest before, between and after",
    NEEDS_TWO_RANKS,
         f"0 lost, 0 changed; growth after the first cycle <= {scenarios.MAX_LEAK_MIB:g} MiB", 5, (38, 14)),
    Part("eplb", scenarios.run_eplb, "kills while experts are rearranged every 32 steps", "balancing",
         f"{FIRST_TOKEN_CRITERIA}; experts have moved", 2, (45, 15),
         flags=(*EAGER_FLAGS, "--survive-losses", "1", "--eplb-config", EPLB_CONFIG)),
    Part("checkpoint", scenarios.run_checkpoint,
         "SIGKILL of ranks that alone have some of the experts, with no copies in host memory", "3 ranks at least",
         f"{FIRST_TOKEN_CRITERIA}; experts come from the checkpoint", 2, (30, 8),
         flags=(*EAGER_FLAGS, "--survive-losses", "1", "--host-expert-copies", "off")),
    Part("sources", expert_sources.run_sources,
         "SIGKILL of ranks that alone have some of the experts: with copies in host memory, and after their deletion; "
         "then one leaves by order and gives its experts to peers",
         "3 ranks at least; for the bars, --model DIR with gigabytes of experts",
         f"{STREAM_CRITERIA}; experts come with {expert_sources.MIN_BANDWIDTH_FRACTION:.0%} of what "
         "bench.gpu.paths finds for each source",
         1, (120, 30), 75, flags=("--survive-losses", "1")),
    Part("peers", expert_sources.run_peers, "as scale, beside what NCCL can do",
         "ranks whose first half lacks some experts; for the bar, --model DIR with gigabytes of them",
         f"{JOIN_CRITERIA}; experts come with {expert_sources.MIN_BANDWIDTH_FRACTION:.0%} of what "
         "bench.gpu.paths finds for peers", 2, (45, 14), 45),
    Part("offload", scenarios.run_offload,
         "kills while prompts come back whose blocks were offloaded to host memory, since the device holds few",
         NEEDS_TWO_RANKS,
         f"{FIRST_TOKEN_CRITERIA}; the same tokens; some blocks are loaded", 2, (60, 40), flags=(*EAGER_FLAGS,
         *OFFLOAD_FLAGS)),
    Part("graphs", scenarios.run_kill, "as kill, without --enforce-eager", NEEDS_TWO_RANKS, FIRST_TOKEN_CRITERIA, 5,
    (35, 8), flags=()),
    Part("fp8", scenarios.run_kill, "as kill, with an FP8 checkpoint",
    "--model DIR (python -m bench.gpu.fp8 DIR makes one)",
         FIRST_TOKEN_CRITERIA, 3, (30, 8), flags=(*EAGER_FLAGS, "--dtype", "bfloat16")),
)  # fmt: skip
PARTS = {part.name: part for part in _ALL_PARTS}


def merge_flags(flags: Sequence[str], serve_args: Sequence[str]) -> tuple[str, ...]:
    """Of a part and of the user, who wins: for vLLM the last of each counts, but --eplb-config is merged."""
    ours, theirs = list(flags), list(serve_args)
    if "--no-enforce-eager" in theirs:
        ours = [flag for flag in ours if flag != "--enforce-eager"]
        theirs.remove("--no-enforce-eager")
    name = "--eplb-config"
    if name in ours and name in theirs:
        at, there = ours.index(name), theirs.index(name)
        merged = {**json.loads(ours[at + 1]), **json.loads(theirs[there + 1])}
        ours[at + 1] = json.dumps(merged)
        del theirs[there : there + 2]
    return (*ours, *theirs)


def format_part_list(config: DrillConfig) -> str:
    lines = []
    for part in PARTS.values():
        lines += [
            f"{part.name}: {part.description}",
            f"    needs {part.requirements}; flags {' '.join(part.flags) or '-'}",
            f"    bars  {part.criteria}",
            f"    takes about {part.estimate_s(config):.0f} s on {config.device}, and a start of "
            f"{STARTUP_ESTIMATE_S[config.device]:.0f} s that parts with the same flags share",
        ]
    return "\n".join(lines)
