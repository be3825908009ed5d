"""An environment variable that breaks vLLM's import is named in the error."""

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.zygote import imports


def test_error_names_invalid_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(imports, "check_version", lambda: int("many"))
    monkeypatch.setattr(imports.sys, "modules", dict(imports.sys.modules))
    with pytest.raises(ValueError, match="many"):
        imports.import_engine()
    monkeypatch.setenv("VLLM_MAX_STOP_STRINGS", "many")
    with pytest.raises(ConfigError, match=r"^VLLM_MAX_STOP_STRINGS: .*many"):
        imports.import_engine()
