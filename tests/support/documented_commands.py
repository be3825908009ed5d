"""Which test runs each command in the manual, or why no test can."""

import importlib
import re
from types import ModuleType

DEPLOYMENT_COMMANDS = (
    "elastic-daemon status",
    "elastic-daemon status --url http://127.0.0.1:8000",
    "elastic-daemon status --json | jq .last_recovery.seconds",
    "elastic-daemon events",
    "elastic-daemon events --url http://127.0.0.1:8000",
    "elastic-daemon status --json | jq '.ranks[].gpus'",
    "elastic-daemon status --json | jq '.ranks[].integrity'",
    "curl -s http://127.0.0.1:8000/health | jq .status",
    "curl -s http://127.0.0.1:8000/v1/models | jq -r '.data[].id'",
    "curl -s http://127.0.0.1:8000/metrics | grep elastic_requests_lost_total",
    "curl -s http://127.0.0.1:8000/metrics | grep external_prefix_cache",
    "umask 077 && openssl rand -hex 32 > api-keys && openssl rand -hex 32 > admin-key",
    "umask 077 && openssl rand -hex 32 > gateway-key",
    "elastic-daemon config",
    "elastic-daemon config --config elastic-daemon.toml",
    "elastic-daemon config --config settings.toml",
    "elastic-daemon config --json | jq .port",
    *(f"elastic-daemon completion {shell} > ~/{where}" for shell, where in (
        ("bash", ".local/share/bash-completion/completions/elastic-daemon"),
        ("zsh", ".zfunc/_elastic-daemon"),
        ("fish", ".config/fish/completions/elastic-daemon.fish"),
    )),
    *(f"elastic-watchdog completion {shell} > ~/{where}" for shell, where in (
        ("bash", ".local/share/bash-completion/completions/elastic-watchdog"),
        ("zsh", ".zfunc/_elastic-watchdog"),
        ("fish", ".config/fish/completions/elastic-watchdog.fish"),
    )),
    "elastic-daemon plan ./model --data-parallel-size 16 --gpu-memory 80",
    "elastic-daemon plan ./model --data-parallel-size 1 --tensor-parallel-size 8 --gpu-memory 80",
    "elastic-daemon plan ./model --data-parallel-size 72 --gpu-memory 141 --mtbf-hours 20000 --repair-hours 72",
    "elastic-daemon plan ./model --data-parallel-size 32 --ranks-per-host 8 --gpu-memory 80 --max-model-len 32K",
    "elastic-daemon plan --experts 256 --layers 58 --expert-bytes 44e6 --other-bytes 17e9 --data-parallel-size 16 "
    "--gpu-memory 80",
    "elastic-daemon plan --experts 256 --layers 58 --expert-bytes 44e6 --other-bytes 17e9 --data-parallel-size 16 "
    "--gpu-memory 80 --json",
    "curl -s http://127.0.0.1:8000/v1/completions -H 'Content-Type: application/json' "
    """-d '{"prompt": "add 384 + 729 =", "max_tokens": 20, "temperature": 0}'""",
    "curl -s http://127.0.0.1:8000/experts/verify",
    "elastic-watchdog status",
    """elastic-watchdog status --json | jq '.gpus[] | select(.verdict != "ok")'""",
    "elastic-watchdog simulate list",
    "elastic-daemon automation",
    "elastic-daemon automation off",
    "elastic-daemon automation on",
    "elastic-daemon reload",
    "elastic-daemon bundle --output incident.tar.gz",
    """elastic-daemon events --json | jq 'select(.event == "verdict")'""",
    "openssl rand -hex 32 >> /etc/elastic-daemon/api-keys",
    "openssl rand -hex 32 >> /etc/elastic-daemon/admin-key",
    "(umask 077 && openssl rand -hex 32 > /etc/elastic-daemon/gateway-key)",
    "elastic-daemon scale 3 --retire 1",
    "ELASTIC_ADMIN_KEY=… elastic-daemon scale 4 --url http://10.0.0.5:8000",
    """curl http://127.0.0.1:8000/scale_elastic_ep -H 'Content-Type: application/json' """
    """-d '{"new_data_parallel_size": 3}'""",
    """curl http://127.0.0.1:8000/scale_elastic_ep -H 'Content-Type: application/json' """
    """-d '{"new_data_parallel_size": 4}'""",
    "elastic-daemon scale 3",
    "elastic-daemon scale 6 --timeout 600 --no-wait",
    "ELASTIC_ADMIN_KEY=… elastic-daemon scale 4 --url http://10.0.0.5:8000",
    "elastic-daemon drain 2",
    "elastic-daemon release 2",
    "elastic-daemon drain 2 --timeout 30",
    "elastic-daemon release 2",
    "elastic-daemon exclude 2",
    "elastic-daemon release 2",
    "elastic-daemon release GPU-5d0a1f6c",
    "elastic-daemon release GPU-5d0a1f6c-0000-0000-0000-000000000002",
    "elastic-daemon drill",
    "ELASTIC_API_KEY=… elastic-daemon drill --url http://10.0.0.1:8000",
    "elastic-daemon drill --kill 0,2 --at 40% --streams 32",
    "elastic-daemon drill --streams 4 --tokens 400 --at 80%",
    "elastic-daemon drill --streams 32 --tokens 500 --at 2s --seed 7",
    "elastic-daemon drill --url http://127.0.0.1:8000 --json > drill.json",
    "elastic-watchdog simulate xid --gpu 2 --code 79",
    "elastic-watchdog simulate flap --gpu 1 --period 4",
    "elastic-watchdog simulate hang --gpu GPU-1c5bf4a2-...",
    "elastic-watchdog simulate lose --gpu 2",
    "elastic-watchdog simulate replace --gpu 2",
    "elastic-watchdog simulate heal --gpu all",
)  # fmt: skip
"""Run in this order (queries, operations, faults) against one daemon, by tests/e2e/cli/test_documented_commands.py."""

FOLLOW_COMMANDS = {
    "elastic-daemon status --watch": "active",
    "elastic-daemon status --watch 5 --json >> status.jsonl": '"epoch":',
    "watch -n1 elastic-watchdog status": "GPU-",
    "elastic-daemon events --follow": "starting",
    "elastic-daemon events --follow | grep rank_excluded": "rank_excluded",
}
"""Run by the same test, and interrupted with Ctrl-C once they have printed the given value."""

WATCHDOG_COMMANDS = (
    "elastic-watchdog run",
    "elastic-watchdog run --mode observe",
    "elastic-watchdog run --signals /etc/elastic-daemon/signals.toml",
    "elastic-watchdog run --simulated",
)
"""Run by the same test, each with its own simulated GPUs."""

OVER_TLS = (
    "elastic-daemon status --url https://gpu-host:8000 --cacert ca.pem",
    "elastic-daemon status --url https://gpu-host:8000 --cert operator.pem --cert-key operator-key.pem",
    "elastic-daemon drill --url https://gpu-host:8000 --cacert ca.pem",
)
"""Run against a daemon that requires client certificates, by tests/e2e/cli/test_config_file.py."""

PLAN_COMMAND = r"elastic-daemon plan (Qwen|deepseek-ai)/"
"""Run on the model's configuration by tests/unit/project/test_documented_commands.py, which compares the output."""

# Commands that match the following patterns are run by tests/unit/project/test_documented_programs.py.

INSTALL_COMMAND = r"make (install|uninstall)\b"
"""Run with a temporary DESTDIR and an existing virtual environment."""
SERVE_COMMAND = r"(\w+=\S+ )?(\.venv/bin/)?elastic-daemon serve\b"
"""Run with --print-config, which validates the settings. End-to-end tests start real daemons."""
GENERATOR_COMMAND = r"\.venv/bin/python scripts/\w+_doc\.py"
"""Run with --check, so that no page is written."""
SED_COMMAND = r"sed -i \S+ alerts\.yml"
"""Run on a copy of the alert rules."""
HELP_COMMAND = r"elastic-daemon COMMAND --help"
"""Run for each subcommand."""
BENCH_COMMAND = r"(\.venv/bin/)?python -m (?P<module>bench(?:\.\w+)+)"
BENCH_SMOKE_ARGS = {
    "bench.gpu_drill": ("--list",),  # tests/e2e/drills/test_gpu_drill.py runs it on CPU ranks
    "bench.recovery": ("--help",),  # this and the following take minutes
    "bench.recovery_plot": ("--help",),
    "bench.faults": ("--help",),
    "bench.fault_year": ("--help",),
    "bench.chat": ("--help",),
    "bench.gpu_report": ("--help",),  # tests/unit/bench/test_gpu_report.py runs its steps
    "bench.accuracy": ("--help",),
    "bench.steady": ("--help",),
    "bench.interfaces": ("--help",),
    "bench.front_end": ("--help",),
    "bench.chaos": ("--help",),
    "bench.parameters": ("--help",),
    "bench.gateway": ("--help",),
    "bench.request_cost": ("--help",),
    "bench.long_contexts": ("--help",),
    "bench.group_size": ("--help",),
    "bench.gpu.formats": ("--help",),  # a minute for each format
    "bench.gpu.checkpoint": ("--help",),  # writes gigabytes
}
"""The arguments that each benchmark is run with. Its documented arguments are only parsed."""

RUN_BY_OTHER_TESTS = (
    (r"elastic-daemon drill --fault corrupt", "tests/e2e/cli/test_drill.py", '"--fault", "corrupt"'),
    (r"elastic-daemon gateway\b", "bench/lib/gateway.py", '"gateway", "--port"'),
    (r"curl -s \S+:8080/readyz", "tests/unit/gateway/test_process.py", '"/readyz"'),
    (r"elastic-daemon reload --url", "tests/support/gateway.py", '"reload"'),
    (r"GATEWAY_API_BASE=.* litellm ", "tests/e2e/gateway/test_router.py", "deploy/litellm/config.yaml"),
    (r"kill -STOP ", "tests/e2e/gpu_health/test_hung_rank.py", "SIGSTOP"),
    (r"systemd-analyze security", "tests/unit/project/test_units.py", '"systemd-analyze", "security"'),
    (r"systemd-analyze verify", "tests/unit/project/test_units.py", '"systemd-analyze", "verify"'),
    (r"python3\.14 -m venv /opt/elastic && ", "tests/e2e/cli/test_wheel.py", 'readme_block("elastic-install cuda")'),
    (r"(/opt/elastic/bin/)?elastic-install ", "tests/e2e/cli/test_wheel.py", "bin/elastic-install services"),
    (r"pip wheel --no-deps", "tests/support/wheel.py", '"wheel"'),
    (r"elastic-daemon check-upgrade", "tests/unit/cli/test_check_upgrade.py", 'run("check-upgrade"'),
    (r"elastic-daemon autoscale( on| off)?$", "tests/unit/cli/test_autoscale_command.py", '"autoscale", switch'),
    (r"elastic-daemon plan .*--trace \S", "tests/unit/cli/test_trace_replay.py", '"--trace"'),
    (r"elastic-watchdog device-plugin", "tests/unit/watchdog/test_device_plugin.py", 'main(["device-plugin"'),
    (r"sed -e 's/--watchdog", "tests/e2e/systemd/test_rollout.py", "copy_unit"),
    (r"openssl req ", "tests/unit/cluster/test_links.py", "subprocess.run(KEYGEN_COMMAND"),
    (
        r"\.venv/bin/python scripts/vllm_symbols\.py",
        "tests/unit/project/test_vllm_source.py",
        "main([str(installed())])",
    ),
    (r"python -m bench\.gpu\.fp8 DIR", "tests/contract/bench/test_fp8_checkpoint.py", "fp8.main("),
)
"""A command pattern, the test file that runs the command, and the code in that file that does so."""

NOT_RUN = (
    (r"make (setup|quick|check|format|test(?!-kubernetes)|serve|drill|chaos)\b", "a rebuild of this test's own .venv"),
    (r"systemctl (daemon-reload|enable|start|stop|status|reload|restart|kill|reset-failed|edit)\b", "systemd as PID 1"),
    (r"echo GPUS=all >/etc/", "root, to write the settings of a system service"),
    (r"journalctl ", "the journal, and a service that logs to it"),
    (r"systemd-(sysusers|tmpfiles) ", "root, to create a system user and directories"),
    (r"\.venv/bin/python -m pip install --no-deps -r requirements/nixl\.txt", "a 59 MB download"),
    (r"source (\.venv|/opt/elastic)/bin/activate", "an interactive shell"),
    (r"pip install '\.\[cuda\]'|pip install --no-deps (-r requirements/|nvidia-nccl)", "gigabytes of downloads"),
    (r"bash scripts/test_oldest_python\.sh", "a second environment, in which .ci/run calls it"),
    (r"uv pip compile ", "the network, and uv"),
    (r"bash scripts/newer_vllm\.sh ", "a 500 MB download"),
    (r"uv python install ", "the network, and uv"),
    (r"curl .* -d @request\.json", "a published model that calls tools, or a multimodal one"),
    (r"curl .*load_lora_adapter ", "an adapter; tests/chaos/features/test_runtime_lora.py calls these routes"),
    (r"curl .* grep spec_decode_num", "a daemon with speculative decoding"),
    (r"ssh -L ", "another machine"),
    (r"(export \w+=\$\(|printenv \w+ \| )?kubectl ", "a cluster"),
    (r"make test-kubernetes|python -m bench\.kubernetes", "a cluster"),
    (r"helm (install|upgrade|test|uninstall) ", "a cluster; tests/unit/project/test_helm.py renders the values"),
    (r"docker (build|run) |export REPOSITORY=", "a registry, and gigabytes of downloads"),
    (r"elastic-daemon agent\b", "a second node, which tests/chaos/multinode/test_node_faults.py simulates"),
)
"""Patterns of commands that no test runs, and what running them would require."""

PLACEHOLDERS = {"RANK": "2", "GPU-…": "GPU-5d0a1f6c"}
"""Placeholders in inline commands, and the values that tests substitute."""

EXACT_COMMANDS = (*DEPLOYMENT_COMMANDS, *FOLLOW_COMMANDS, *WATCHDOG_COMMANDS, *OVER_TLS)
PATTERNS = (
    *(PLAN_COMMAND, INSTALL_COMMAND, SERVE_COMMAND, GENERATOR_COMMAND, SED_COMMAND, HELP_COMMAND),
    *(rf"(\.venv/bin/)?python -m {re.escape(module)}(?![\w.])" for module in BENCH_SMOKE_ARGS),
    *(pattern for pattern, _, _ in RUN_BY_OTHER_TESTS),
    *(pattern for pattern, _ in NOT_RUN),
)


def fill_placeholders(line: str) -> str:
    return " ".join(PLACEHOLDERS.get(word, word) for word in line.split(" "))


def is_covered(line: str) -> bool:
    """Return whether a test runs this command or a longer form of it, or it is listed as not run."""
    line = fill_placeholders(line)
    is_prefix = any(f"{command} ".startswith(f"{line} ") for command in EXACT_COMMANDS)
    return is_prefix or any(re.match(pattern, line) for pattern in PATTERNS)


def import_bench(name: str) -> ModuleType:
    """Import the module with the code of `python -m NAME`. In a package, that is `benchmark`."""
    module = importlib.import_module(name)
    return importlib.import_module(f"{name}.benchmark") if hasattr(module, "__path__") else module
