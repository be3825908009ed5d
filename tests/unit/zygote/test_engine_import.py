"""A variable that vLLM cannot read when it is imported is refused by its name."""

from __future__ import annotations

import pytest

from elastic_daemon import zygote
from elastic_daemon.errors import ConfigError


def test_the_variable_with_the_bad_value_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zygote, "check_version", lambda: int("many"))
    monkeypatch.setattr(zygote.sys, "modules", dict(zygote.sys.modules))
    with pytest.raises(ValueError, match="many"):
        zygote.import_engine()
    monkeypatch.setenv("VLLM_MAX_STOP_STRINGS", "many")
    with pytest.raises(ConfigError, match=r"^VLLM_MAX_STOP_STRINGS: vLLM cannot read its value"):
        zygote.import_engine()
