"""The metrics that the daemon exports, and a state to render them from."""

from prometheus_client.parser import text_string_to_metric_families

from elastic_daemon.controller.health_report import HealthView
from elastic_daemon.gateway.decisions.model_names import ModelNames
from elastic_daemon.gateway.decisions.protocol import Daemon
from elastic_daemon.gateway.metrics import Metrics as GatewayMetrics
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.tunnel import ServerState, ServerStatus

EXPORTED = {
    "elastic_autoscale_demand_ranks": ("gauge", ()),
    "elastic_autoscale_enabled": ("gauge", ()),
    "elastic_autoscale_gpu_seconds_saved_total": ("counter", ()),
    "elastic_autoscale_recommended_hosts": ("gauge", ()),
    "elastic_autoscale_recommended_ranks": ("gauge", ()),
    "elastic_autoscale_scale_downs_total": ("counter", ()),
    "elastic_build_info": ("gauge", ("model", "version", "engine_version", "vllm_version", "weights", "commit")),
    "elastic_node_needs_reboot": ("gauge", ("Hostname",)),
    "elastic_checkpoint_usable": ("gauge", ("Hostname",)),
    "elastic_corruption_timestamp_seconds": ("gauge", ("rank", "UUID", "Hostname", "cause", "action")),
    "elastic_gpu_verdict_timestamp_seconds": ("gauge", ("rank", "UUID", "Hostname", "signal", "verdict")),
    "elastic_planned_recoveries_total": ("counter", ()),
    "elastic_rank_info": ("gauge", ("rank", "UUID", "Hostname", "state", "self_test")),
    "elastic_unplanned_restart_timestamp_seconds": ("gauge", ("cause",)),
    "elastic_unplanned_restarts_total": ("counter", ("cause",)),
    "elastic_client_gap_seconds": ("histogram", ()),
    "elastic_control_loop_lag_seconds": ("histogram", ()),
    "elastic_corruptions_total": ("counter", ("cause", "action")),
    "elastic_epoch": ("gauge", ()),
    "elastic_event_streams": ("gauge", ()),
    "elastic_event_streams_dropped_total": ("counter", ()),
    "elastic_expert_load_bytes_total": ("counter", ("source",)),
    "elastic_expert_load_seconds_total": ("counter", ("source",)),
    "elastic_expert_safety": ("gauge", ()),
    "elastic_in_flight": ("gauge", ()),
    "elastic_integrity_check_age_seconds": ("gauge", ()),
    "elastic_integrity_check_seconds_total": ("counter", ()),
    "elastic_integrity_checks_total": ("counter", ()),
    "elastic_integrity_unchecked_ranks": ("gauge", ()),
    "elastic_integrity_inconclusive_audits_total": ("counter", ()),
    "elastic_integrity_period_seconds": ("gauge", ()),
    "elastic_kv_pool_bytes": ("gauge", ()),
    "elastic_kv_pool_protected_ratio": ("gauge", ()),
    "elastic_moved_tokens_total": ("counter", ("how",)),
    "elastic_non_finite_logits_total": ("counter", ("outcome",)),
    "elastic_ranks": ("gauge", ("state",)),
    "elastic_ranks_wanted": ("gauge", ()),
    "elastic_recovery_seconds": ("histogram", ("kind", "phase")),
    "elastic_requests_lost_total": ("counter", ()),
    "elastic_requests_refused_total": ("counter", ()),
    "elastic_requests_preserved_total": ("counter", ("how",)),
    "elastic_status": ("gauge", ("status",)),
    "elastic_survivable_losses": ("gauge", ()),
    "elastic_watchdog_up": ("gauge", ()),
    "elastic_watchdog_verdicts_total": ("counter", ("signal", "verdict")),
}


def _describe_gateway():
    status = ServerStatus(ServerState.READY, "w", True, {"model": "", "adapter": "1"})
    daemon = Daemon("url", status=status, last_status=status)
    (names := ModelNames()).update([daemon], 0.0)
    return {
        family.name + "_total" * (family.type == "counter"): (family.type, tuple(family.samples[-1].labels))
        for family in GatewayMetrics(1).collect([daemon], names)
    }


GATEWAY_EXPORTED = _describe_gateway()
VIEW = HealthView(None, "m", 4, 0, {}, {}, 0.0)


def render_metrics(metrics: Metrics, view: HealthView = VIEW) -> dict[tuple[str, str], float]:
    """Return the sample values by name and comma-joined label values."""
    return {
        (sample.name, ",".join(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(metrics.render(view))
        for sample in family.samples
    }
