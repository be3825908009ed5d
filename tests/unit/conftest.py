"""Unit tests must start in seconds, so they may not import slow packages."""

import sys

import pytest

SLOW = {"torch", "transformers", "vllm"}


def pytest_collection_finish(session: pytest.Session) -> None:
    """Check the imports if only unit tests were collected."""
    if (
        session.items
        and all("unit" in item.path.parts for item in session.items)
        and (found := SLOW & sys.modules.keys())
    ):
        raise pytest.UsageError(f"a unit test imports {', '.join(sorted(found))}: its place is tests/contract")
