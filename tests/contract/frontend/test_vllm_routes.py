"""Each route of vLLM is served, or listed here with a reason, so that a new one fails these tests."""

import ast
import functools
from pathlib import Path

import pytest
import vllm
from starlette.routing import Route
from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from vllm.entrypoints.generate.base.serving import PRIORITY_HEADER
from vllm.entrypoints.openai.chat_completion.protocol import BatchChatCompletionRequest, ChatCompletionRequest
from vllm.entrypoints.openai.completion.protocol import CompletionRequest
from vllm.entrypoints.openai.responses.protocol import ResponsesRequest

from elastic_daemon.api.paths import is_control_path, resolve_path_alias
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.frontend.middleware import admission_gate
from elastic_daemon.frontend.openai_app import DOCS_ROUTES
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import has

pytestmark = pytest.mark.newer_vllm

ENTRYPOINTS = Path(vllm.__file__).parent / "entrypoints"

NOT_SERVED = {
    "pooling and speech models are not served": """
        /classify /pooling /rerank /score /v1/embeddings /v1/rerank /v1/score /v2/embed /v2/rerank
        /v1/audio/transcriptions /v1/audio/translations /v1/realtime""",
    "only the OpenAI and Anthropic APIs generate, because failover is tested for them": """
        /cohere/v2/chat /cohere/v2/chat/render /generative_scoring /inference/v1/generate /invocations
        /v1/decisions /v1/systemone""",
    "they convert the output of /inference/v1/generate": "/v1/chat/completions/derender /v1/completions/derender",
    "a paused, sleeping or checkpointed rank cannot respond to a fence": """
        /pause /resume /is_paused /sleep /wake_up /is_sleeping /release_kv_cache_memory
        /checkpoint/prepare /checkpoint/restore /checkpoint/status""",
    "a recovery would restore the old weights": """
        /init_weight_transfer_engine /shutdown_weight_transfer_engine /start_weight_update /start_draft_weight_update
        /update_weights /finish_weight_update /update_weight_version /weight_checker /weight_info /get_world_size""",
    "the daemon replaces vLLM's fault tolerance": """
        /fault_tolerance/apply /fault_tolerance/status /v1/fault_tolerance/apply /v1/fault_tolerance/status""",
    "development routes would let any client disturb the others": """
        /abort_requests /collective_rpc /reset_encoder_cache /reset_mm_cache /reset_prefix_cache /server_info
        /inference/v1/abort_requests /start_profile /stop_profile""",
}
"""The paths of all supported versions, by reason."""
UNSERVED_PATHS = {path for paths in NOT_SERVED.values() for path in paths.split()}

HTTP_DECORATORS = {"get", "head", "post", "put", "patch", "delete"}
OTHER_REGISTRARS = {"api_route", "route", "websocket", "add_api_route", "add_route", "add_api_websocket_route"}


@functools.cache
def find_vllm_routes() -> frozenset[tuple[str, str]]:
    """Return each (method, path) in vLLM's source, because flags and the model decide which ones it mounts."""
    routes = set()
    for file in ENTRYPOINTS.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            match node:
                case ast.Call(ast.Attribute(attr=name), arguments, keywords) if (
                    name in HTTP_DECORATORS | OTHER_REGISTRARS
                ):
                    given = {"path": next(iter(arguments), None)} | {item.arg: item.value for item in keywords}
                    if isinstance(path := given["path"], ast.Constant) and str(path.value).startswith("/"):
                        methods = [name.upper()] if name in HTTP_DECORATORS else ["GET"]
                        methods = ast.literal_eval(given["methods"]) if "methods" in given else methods
                        routes |= {(method, path.value) for method in methods}
    return frozenset(routes)


def is_served(method: str, path: str) -> bool:
    if path in ROUTE_POLICIES:
        return ROUTE_POLICIES[path].method == method
    if (target := resolve_path_alias(method, path)) != path:
        return True
    routes = [route for route in make_control_app(None).routes if isinstance(route, Route) and route.path == target]
    return path in DOCS_ROUTES or (is_control_path(path) and any(method in route.methods for route in routes))


def test_every_route_is_served_or_has_a_reason():
    unlisted = [route for route in find_vllm_routes() if route[1] not in UNSERVED_PATHS]
    assert not sorted(route for route in unlisted if not is_served(*route))


def test_served_routes_exist_and_have_no_reason():
    missing = {(policy.method, path) for path, policy in ROUTE_POLICIES.items()} - find_vllm_routes()
    assert missing == (set() if has(V0_36) else {("GET", "/inference/v1/render_fingerprint")})
    assert not [path for path in UNSERVED_PATHS if is_served("GET", path) or is_served("POST", path)]


@pytest.mark.parametrize(
    ("path", "model", "handler"),
    [
        ("/v1/completions", CompletionRequest, "completion/serving.py"),
        ("/v1/chat/completions", ChatCompletionRequest, "chat_completion/serving.py"),
        ("/v1/chat/completions/batch", BatchChatCompletionRequest, "chat_completion/batch_serving.py"),
        ("/v1/messages", AnthropicMessagesRequest, "chat_completion/serving.py"),
        ("/v1/responses", ResponsesRequest, "responses/serving.py"),
    ],
)
def test_gate_reads_the_priority_where_vllm_does(path, model, handler):
    policy = ROUTE_POLICIES[path]
    assert policy.priority_field == ("priority" in model.model_fields)
    assert policy.priority_header == ("_get_priority(" in (ENTRYPOINTS / "openai" / handler).read_text("utf-8"))
    assert admission_gate.PRIORITY_HEADER == PRIORITY_HEADER
