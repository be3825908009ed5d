"""The table of drill parts, with their daemon flags, requirements and targets."""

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
"""The time for starting a daemon and measuring its baseline."""

STREAM_CRITERIA = "0 lost, 0 changed, all expert slots correct"
FIRST_TOKEN_CRITERIA = f"{STREAM_CRITERIA}; kill to first token <= {scenarios.MAX_FIRST_TOKEN_S:g} s"
JOIN_CRITERIA = f"{STREAM_CRITERIA}; pause at the join <= {scenarios.MAX_JOIN_PAUSE_S:g} s"
SPEED_CRITERIA = f"experts load at {expert_sources.MIN_BANDWIDTH_FRACTION:.0%} of the bandwidth in bench.gpu.paths"
NEEDS_TWO_RANKS = "at least 2 ranks"


@dataclass(frozen=True)
class Part:
    name: str
    run: Callable[[DaemonSession, PartResult, int], Awaitable[None]]  # the last argument is the number of trials
    description: str
    requirements: str
    criteria: str
    trials: int  # unless --trials is given
    trial_s: tuple[float, float]  # the estimated time per trial, on GPUs and on CPU
    overhead_s: float = 15.0
    flags: tuple[str, ...] = EAGER_FLAGS

    def num_trials(self, config: DrillConfig) -> int:
        return config.trials or self.trials

    def estimate_s(self, config: DrillConfig) -> float:
        watch_s = config.watch_minutes * 60 if self.name == "nvml" else 0.0
        return self.num_trials(config) * self.trial_s[config.device == "cpu"] + self.overhead_s + watch_s


_ALL_PARTS = (
    Part("kill", scenarios.run_kill, "SIGKILL ranks under load, including rank 0; each rejoins before the next kill",
         NEEDS_TWO_RANKS, FIRST_TOKEN_CRITERIA, 5, (30, 8)),
    Part("hang", scenarios.run_hang, "SIGSTOP ranks in decode; heartbeats detect each one, and it is replaced",
         "the watchdog", f"{STREAM_CRITERIA}; only the hung rank gets a verdict; "
         f"stop to exclusion <= {scenarios.MAX_HANG_DETECTION_S:g} s", 2, (35, 13)),
    Part("rejoin", scenarios.run_rejoin, "measure the client pause when a killed rank rejoins",
         NEEDS_TWO_RANKS, JOIN_CRITERIA, 3, (30, 8)),
    Part("scale", scenarios.run_scale, "scale to half of the ranks and back, under load",
         NEEDS_TWO_RANKS, JOIN_CRITERIA, 2, (45, 14)),
    Part("supervisor", scenarios.run_supervisor, "SIGKILL the supervisor under load; its successor adopts the ranks",
         "nothing", f"{STREAM_CRITERIA}; failover <= {scenarios.MAX_FAILOVER_S:g} s", 5, (8, 5)),
    Part("xid", scenarios.run_xid, "cause an Xid, configured as fatal, on a rank's GPU; the rank moves to a spare",
         "the watchdog, and one more GPU than ranks (with cpu: --serve-args='--spare-gpus 1')",
         f"{STREAM_CRITERIA}; only that GPU gets a verdict; Xid to verdict <= {scenarios.MAX_VERDICT_S:g} s, "
         f"to first token <= {scenarios.MAX_FIRST_TOKEN_S:g} s", 2, (80, 75),
         flags=(*EAGER_FLAGS, f"--watchdog-flags=--max-exclusions 100 --signals {FATAL_XID_SIGNALS}")),
    Part("nvml", scenarios.run_nvml,
         "check the ranks' GPU binding, monitor under load for --watch-minutes, then cause an Xid in another program",
         "the watchdog", f"{STREAM_CRITERIA}; every verdict is ok", 0, (0, 0), 60),
    Part("straggler", scenarios.run_straggler, "slow down one rank with competing processes on its GPU",
         "the watchdog, one GPU per rank (--ranks-per-gpu 1), no CUDA graphs",
         f"{STREAM_CRITERIA}; only the slow rank is reported, within {scenarios.MAX_STRAGGLER_DETECTION_S:g} s, and "
         f"cleared within {scenarios.MAX_STRAGGLER_CLEAR_S:g} s; no exclusion", 3, (80, 1)),
    Part("ties", scenarios.run_ties, "resume streams from the middle without a fault, and count flipped near-ties",
         "greedy streams, or seeded ones with model runner V2", "at least one stream is resumed", 0, (0, 0), 75),
    Part("leak", scenarios.run_leak, "SIGKILL and rejoin, reading the idle GPU memory before and after each cycle",
         NEEDS_TWO_RANKS, f"0 lost, 0 changed; growth after the first cycle <= {scenarios.MAX_LEAK_MIB:g} MiB",
         5, (38, 14)),
    Part("eplb", scenarios.run_eplb, "SIGKILL ranks while experts are rebalanced every 32 steps",
         "expert load balancing", f"{FIRST_TOKEN_CRITERIA}; experts have moved", 2, (45, 15),
         flags=(*EAGER_FLAGS, "--survive-losses", "1", "--eplb-config", EPLB_CONFIG)),
    Part("checkpoint", scenarios.run_checkpoint,
         "SIGKILL ranks that hold the only replica of some experts, without copies in host memory",
         "at least 3 ranks", f"{FIRST_TOKEN_CRITERIA}; experts load from the checkpoint", 2, (30, 8),
         flags=(*EAGER_FLAGS, "--survive-losses", "1", "--host-expert-copies", "off")),
    Part("sources", expert_sources.run_sources,
         "like checkpoint, first with copies in host memory and then without; then scale down, moving experts to peers",
         "at least 3 ranks; for the speed targets, --model DIR with gigabytes of experts",
         f"{STREAM_CRITERIA}; {SPEED_CRITERIA}", 1, (120, 30), 75, flags=("--survive-losses", "1")),
    Part("peers", expert_sources.run_peers, "like scale, comparing the transfer speed with raw NCCL",
         "half of the ranks to lack some experts; for the speed target, --model DIR with gigabytes of experts",
         f"{JOIN_CRITERIA}; {SPEED_CRITERIA}", 2, (45, 14), 45),
    Part("offload", scenarios.run_offload, "SIGKILL ranks while prompts hit KV blocks offloaded to host memory",
         NEEDS_TWO_RANKS, f"{FIRST_TOKEN_CRITERIA}; identical tokens; some blocks are loaded", 2, (60, 40),
         flags=(*EAGER_FLAGS, *OFFLOAD_FLAGS)),
    Part("graphs", scenarios.run_kill, "like kill, without --enforce-eager",
         NEEDS_TWO_RANKS, FIRST_TOKEN_CRITERIA, 5, (35, 8), flags=()),
    Part("fp8", scenarios.run_kill, "like kill, with an FP8 checkpoint",
         "--model DIR, as written by python -m bench.gpu.fp8 DIR", FIRST_TOKEN_CRITERIA, 3, (30, 8),
         flags=(*EAGER_FLAGS, "--dtype", "bfloat16")),
)  # fmt: skip
PARTS = {part.name: part for part in _ALL_PARTS}


def merge_flags(flags: Sequence[str], serve_args: Sequence[str]) -> tuple[str, ...]:
    """Append the user's flags to a part's, so that they take precedence. Two --eplb-config values are merged."""
    part_flags, user_flags = list(flags), list(serve_args)
    if "--no-enforce-eager" in user_flags:
        part_flags = [flag for flag in part_flags if flag != "--enforce-eager"]
        user_flags.remove("--no-enforce-eager")
    if "--eplb-config" in part_flags and "--eplb-config" in user_flags:
        part_index, user_index = part_flags.index("--eplb-config") + 1, user_flags.index("--eplb-config") + 1
        part_flags[part_index] = json.dumps(json.loads(part_flags[part_index]) | json.loads(user_flags[user_index]))
        del user_flags[user_index - 1 : user_index + 1]
    return (*part_flags, *user_flags)


def format_part_list(config: DrillConfig) -> str:
    lines = []
    for part in PARTS.values():
        lines += [
            f"{part.name}: {part.description}",
            f"    needs {part.requirements}; flags {' '.join(part.flags) or '-'}",
            f"    targets: {part.criteria}",
            f"    takes about {part.estimate_s(config):.0f} s on {config.device}, plus a startup of "
            f"{STARTUP_ESTIMATE_S[config.device]:.0f} s that parts with the same flags share",
        ]
    return "\n".join(lines)
