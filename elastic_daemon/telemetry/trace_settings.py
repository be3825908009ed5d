"""The parts of tracing that do not import OpenTelemetry: the endpoint, and the reasons why attempts end."""

from collections.abc import MutableMapping

OTLP_TRACES_PREFIX = "OTEL_EXPORTER_OTLP_TRACES_"
OTLP_PREFIX = "OTEL_EXPORTER_OTLP_"

# Values of the span attribute `elastic.ended`, in addition to vLLM's finish reasons.
RANK_LOST, MOVED, ABORTED, GIVEN_UP = "rank lost", "moved off a draining rank", "aborted", "given up"
REBALANCED, NON_FINITE = "moved to a rank with room", "non-finite logits"
FAILURE_REASONS = (RANK_LOST, GIVEN_UP, NON_FINITE)


def resolve_traces_endpoint(environment: MutableMapping[str, str]) -> str | None:
    """Return the OTLP endpoint for traces, or None if tracing is off.

    This also copies the general protocol variable to the one for traces, which is the only one that vLLM reads.
    """
    if environment.get("OTEL_SDK_DISABLED", "").lower() == "true" or environment.get("OTEL_TRACES_EXPORTER") == "none":
        return None
    if (protocol := environment.get(OTLP_PREFIX + "PROTOCOL")) is not None:
        environment.setdefault(OTLP_TRACES_PREFIX + "PROTOCOL", protocol)
    if endpoint := environment.get(OTLP_TRACES_PREFIX + "ENDPOINT"):
        return endpoint
    if not (base := environment.get(OTLP_PREFIX + "ENDPOINT")):
        return None
    over_http = environment.get(OTLP_TRACES_PREFIX + "PROTOCOL", "grpc").startswith("http")
    return base.rstrip("/") + "/v1/traces" if over_http else base
