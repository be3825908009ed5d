"""Evaluates every alert rule with `promtool test rules`, on series that should fire it and on some that should not."""

import subprocess

import pytest
import yaml

from tests.support.documents import ROOT
from tests.support.tools import require

pytestmark = pytest.mark.long

RULES = ROOT / "deploy" / "prometheus" / "alerts.yml"
NAMES = [rule["alert"] for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]

GPU = 'rank="2",UUID="GPU-1",Hostname="node-a"'
SHRINKS = 'elastic_recovery_seconds_count{kind="shrink",phase="total"}'
REGROUPS = 'elastic_recovery_seconds_count{kind="regroup",phase="total"}'
GAPS, LAG = "elastic_client_gap_seconds_bucket", "elastic_control_loop_lag_seconds_bucket"


def status(name):
    return f'elastic_status{{status="{name}"}}'


def histogram(name, bounds, bound):
    """Every sample falls into the bucket of `bound`."""
    return {f'{name}{{le="{le}"}}': "0+10x60" if float(le) >= bound else "0x60" for le in (*bounds, "+Inf")}


# Series with one sample a minute, the minute of the evaluation, and exactly the alerts that fire then.
CASES = {
    "healthy": ({"up": "1x60", status("ok"): "1x60", "elastic_epoch": "1x60", "python_info": "1x60"}, 60, []),
    "down": ({"up": "1 0x5"}, 3, ["DaemonDown"]),
    "one failed scrape": ({"up": "1 0 1 1", status("ok"): "1x3"}, 3, []),
    "crash": ({'elastic_unplanned_restart_timestamp_seconds{cause="crash"}': "_ 60x30"}, 1, ["UnplannedRestart"]),
    "takeover": ({'elastic_unplanned_restart_timestamp_seconds{cause="takeover"}': "0x30"}, 5, ["UnplannedRestart"]),
    "old crash": ({'elastic_unplanned_restart_timestamp_seconds{cause="crash"}': "0x30"}, 20, []),
    "new supervisor": (
        {'elastic_unplanned_restart_timestamp_seconds{cause="supervisor"}': "0"},
        1,
        ["SupervisorReplaced"],
    ),
    "reload without state": ({status("ok"): "1x5 0x30", status("starting"): "0x5 1x30"}, 32, ["ServiceInterrupted"]),
    "first start": ({status("ok"): "0x40", status("starting"): "1x40"}, 27, []),
    "long first start": ({status("ok"): "0x40", status("starting"): "1x40"}, 35, ["StartStuck"]),
    "unavailable": ({status("unavailable"): "0 1x5"}, 2, ["Unavailable"]),
    "recovering": ({status("recovering"): "0 1x5"}, 2, ["RecoveryStuck"]),
    "degraded": ({status("degraded"): "1x20"}, 16, ["Degraded"]),
    "lasting suspect": ({'elastic_rank_info{rank="1",state="suspect"}': "1x5"}, 3, ["RankSuspect"]),
    "briefly degraded": ({status("degraded"): "1x20"}, 10, []),
    "no replica": ({"elastic_expert_safety": "0x20"}, 16, ["NoSpareCopies"]),
    "no spare slots": ({"elastic_survivable_losses": "0x20"}, 6, ["NoLossSurvivable"]),
    "lost": ({"elastic_requests_lost_total": "0 0 5 5"}, 3, ["RequestsLost"]),
    "lost long ago, and restored after a crash": ({"elastic_requests_lost_total": "5x20 _ _ 5x5"}, 25, []),
    "refused": ({"elastic_requests_refused_total": "0 0 1 1"}, 3, ["RequestsRefused"]),
    "errors": (
        {'http_requests_total{status="2xx"}': "0+100x5", 'http_requests_total{status="5xx"}': "0 0 0 20 20 20"},
        5,
        ["RequestsFailing"],
    ),
    "broken streams": (
        {
            'http_requests_total{status="2xx"}': "0+100x5",
            'vllm:request_success_total{finished_reason="error"}': "0+5x5",
        },
        5,
        ["RequestsFailing"],
    ),
    "one error, and bad requests": (
        {'http_requests_total{status="4xx"}': "0+100x5", 'http_requests_total{status="5xx"}': "0 0 0 1 1 1"},
        5,
        [],
    ),
    "slow recovery": (histogram(GAPS, ("1.0", "2.5"), 2.5), 5, ["SlowRecovery"]),
    "fast recovery": (histogram(GAPS, ("1.0", "2.5"), 1.0), 5, []),
    "three faults": ({SHRINKS: "0x60 1 2 3x9"}, 70, []),
    "three faults soon after the start": ({SHRINKS: "0 1 2 3x9"}, 10, []),
    "four faults": ({SHRINKS: "0x60 1 2 3x9", REGROUPS: "0x65 1x9"}, 70, ["RecoveringOften"]),
    "three faults and upgrades": (
        {SHRINKS: "0x60 1 2 3x9", REGROUPS: "0x65 2x9", "elastic_planned_recoveries_total": "0x65 2x9"},
        70,
        [],
    ),
    "no watchdog": ({"elastic_watchdog_up": "0x5"}, 2, ["WatchdogDown"]),
    "verdict in the first minute": ({f"elastic_gpu_verdict_timestamp_seconds{{{GPU}}}": "_ 50x20"}, 1, ["GpuExcluded"]),
    "old verdict": ({f"elastic_gpu_verdict_timestamp_seconds{{{GPU}}}": "_ 50x20"}, 12, []),
    "reboot": ({'elastic_node_needs_reboot{Hostname="node-a"}': "0 1x5"}, 3, ["NodeNeedsReboot"]),
    "no reboot": ({'elastic_node_needs_reboot{Hostname="node-a"}': "0x5"}, 3, []),
    "checkpoint": ({'elastic_checkpoint_usable{Hostname="node-a"}': "1 0"}, 1, ["CheckpointUnusable"]),
    "corruption": ({f'elastic_corruption_timestamp_seconds{{{GPU},action="reload"}}': "0"}, 1, ["CorruptionDetected"]),
    "audit": ({f'elastic_corruption_timestamp_seconds{{{GPU},action="none"}}': "0"}, 1, ["AuditInconclusive"]),
    "NaN": ({'elastic_non_finite_logits_total{outcome="failed"}': "0 1"}, 1, ["NonFiniteLogits"]),
    "no checks": (
        {"elastic_integrity_check_age_seconds": "0+60x20", "elastic_integrity_period_seconds": "30x20"},
        10,
        ["IntegrityCheckOverdue"],
    ),
    "self-test": ({f'elastic_rank_info{{{GPU},self_test="failed"}}': "1"}, 1, ["IntegritySelfTestFailed"]),
    "lag": (histogram(LAG, ("0.05", "0.1"), 0.1), 10, ["ControlLoopSlow"]),
    "no front end": ({"elastic_epoch": "1x5"}, 2, ["FrontEndMissing"]),
    "no supervisor": ({"up": "1x5"}, 2, ["SupervisorMissing"]),
    "queue": ({"vllm:num_requests_waiting": "40x9", "vllm:num_requests_running": "8x9"}, 6, ["QueueGrows"]),
    "gateway down": ({'up{job="elastic-gateway"}': "0x5"}, 2, ["GatewayDown"]),
    "gateway lost": ({'elastic_gateway_requests_lost_total{reason="mismatch"}': "0 1"}, 1, ["GatewayLostRequests"]),
    "rollout": ({'elastic_gateway_model_versions{model="m"}': "2x40"}, 30, []),
    "dropped model": ({'elastic_gateway_model_versions{model="m"}': "1 0"}, 1, ["GatewayModelDropped"]),
    "mixed adapters": ({'elastic_gateway_adapter_versions{model="m"}': "1 2"}, 1, ["GatewayMixedAdapters"]),
    "mixed weights": ({'elastic_gateway_model_versions{model="m"}': "2x70"}, 65, ["GatewayMixedWeights"]),
    "gateway resolves no address": ({'up{job="elastic-gateway"}': "1x5"}, 2, ["GatewayWithoutDaemon"]),
    **{
        f"gateway has one of two daemons, with the weight {weight} and {serving} for a model": (
            {'up{job="elastic-gateway"}': "1x5", 'elastic_gateway_model_daemons{model="m"}': f"{serving}x5"}
            | {f'elastic_gateway_upstream_ready{{upstream="{ready}"}}': f"{ready}x5" for ready in (0, 1)}
            | {'elastic_gateway_upstream_weight{upstream="1"}': f"{weight}x5"},
            2,
            [] if weight and serving else ["GatewayWithoutDaemon"],
        )
        for weight, serving in ((1, 1), (0, 0), (1, 0))
    },
}


def scraped(series):
    name, _, labels = series.rstrip("}").partition("{")
    target = 'instance="a"' if "job=" in labels else 'instance="a",job="elastic-daemon"'
    return f"{name}{{{target},{labels}}}"


def run_promtool(tmp_path, series, **checks):
    require("promtool")
    inputs = [{"series": scraped(name), "values": values} for name, values in series.items()]
    test = {"rule_files": [str(RULES)], "tests": [{"interval": "1m", "input_series": inputs, **checks}]}
    (file := tmp_path / "test.yml").write_text(yaml.safe_dump(test))
    return subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)


@pytest.mark.parametrize(("series", "minute", "firing"), CASES.values(), ids=list(CASES))
def test_alerts_fire_exactly_when_they_should(tmp_path, series, minute, firing):
    check = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": f"{minute}m",
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing],
    }
    result = run_promtool(tmp_path, series, promql_expr_test=[check])
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_rule_is_fired_by_a_case():
    assert {name for *_, firing in CASES.values() for name in firing} == set(NAMES)


@pytest.mark.parametrize("case", ["verdict in the first minute", "corruption", "audit", "self-test", "degraded"])
def test_alert_text_names_the_gpu_and_its_node(tmp_path, case):
    series, minute, (name,) = CASES[case]
    series = series | {f'elastic_rank_info{{{GPU},state="excluded"}}': "1x20"}
    # promtool compares whole texts. Expecting no alert makes it print the one that fired.
    result = run_promtool(tmp_path, series, alert_rule_test=[{"alertname": name, "eval_time": f"{minute}m"}])
    annotations = (result.stdout + result.stderr).partition("Annotations:")[2]
    assert "GPU-1" in annotations and "node-a" in annotations
