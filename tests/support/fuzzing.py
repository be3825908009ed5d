"""Fuzz an HTTP API from its OpenAPI document."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from hypothesis.errors import Unsatisfiable
from requests.exceptions import ConnectionError as RequestsConnectionError
from requests.exceptions import InvalidHeader, InvalidURL, Timeout
from schemathesis import GenerationMode
from urllib3.exceptions import ReadTimeoutError


def fuzz(schema: Any, examples: int, call: Callable[[Any], Any]) -> dict[str, set[int]]:
    """Call every operation with valid and invalid input. Return the status codes seen, by operation."""
    seen: dict[str, set[int]] = {}
    for found in schema.get_all_operations():
        operation = found.ok()
        codes = seen.setdefault(operation.label, set())
        for mode in (GenerationMode.POSITIVE, GenerationMode.NEGATIVE):
            if mode is GenerationMode.NEGATIVE and not (operation.path_parameters or operation.query or operation.body):
                continue  # the operation takes no input
            _fuzz_operation(operation.as_strategy(generation_mode=mode), examples, call, codes)
    return seen


@contextlib.contextmanager
def _ignore_client_errors() -> Iterator[None]:
    """Ignore timeouts, as of an event stream, and requests that cannot be encoded as HTTP.

    Other errors propagate: a handler that crashes may drop the connection, which is what fuzzing looks for.
    """
    try:
        yield
    except (Timeout, InvalidHeader, InvalidURL):
        pass
    except RequestsConnectionError as error:
        if not (error.args and isinstance(error.args[0], ReadTimeoutError)):  # a timeout while reading the body
            raise


def _fuzz_operation(cases: st.SearchStrategy[Any], examples: int, call: Callable[[Any], Any], codes: set[int]) -> None:
    @settings(
        max_examples=examples,
        deadline=None,
        derandomize=True,
        database=None,
        phases=(Phase.generate,),
        suppress_health_check=list(HealthCheck),
    )
    @given(case=cases)
    def run(case: Any) -> None:
        with _ignore_client_errors():
            response = call(case)
            codes.add(response.status_code)
            assert response.status_code != 500, (case.as_curl_command(), response.text)

    with contextlib.suppress(Unsatisfiable):  # the operation has no invalid input
        run()
