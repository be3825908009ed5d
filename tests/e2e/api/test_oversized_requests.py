"""No request with one oversized dimension causes a server error. `bench.request_cost` measures time and memory."""

import httpx
import pytest

from bench.request_cost.benchmark import HARMFUL_EVENTS
from bench.request_cost.search import choose_dimensions, find_dimensions
from elastic_daemon.api.route_policy import ROUTE_POLICIES

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SEED, DIMENSIONS, SIZE_DIVISOR = 1, 150, 64


def test_generated_requests_are_served_or_refused(cluster):
    with httpx.Client(base_url=cluster.url, timeout=120) as http:
        dimensions = choose_dimensions(find_dimensions(http.get("/openapi.json").json()), DIMENSIONS, SEED)
        served = set()
        for dimension in dimensions:
            response = http.post(dimension.path, json=dimension.make_body(dimension.max_size() // SIZE_DIVISOR))
            assert response.status_code < 500, (dimension.path, dimension.name, response.text)
            if response.is_success:
                served.add(dimension.path)
    assert served >= {path for path, policy in ROUTE_POLICIES.items() if policy.needs_rank}
    assert not [event for name in HARMFUL_EVENTS for event in cluster.events(name)]
