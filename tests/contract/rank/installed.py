"""The installed vLLM version."""

import pytest
import vllm
from packaging.version import Version

from elastic_daemon.settings.vllm_flags import SINCE_0_36
from elastic_daemon.vllm_compat.versions import V0_36


def has(version):
    """Return True if the installed vLLM is at least `version`."""
    return Version(vllm.__version__) >= Version(version)


def needs(version):
    return pytest.mark.skipif(not has(version), reason=f"came with vLLM {version}")


LATER_FLAGS = frozenset() if has(V0_36) else SINCE_0_36
"""Flags that the installed vLLM does not have yet."""
