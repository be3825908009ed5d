"""Options that newer vLLM versions have removed, but that published commands still use."""

import dataclasses

import pytest
import structlog
from vllm.config.compilation import PassConfig

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.config.defaults import REMOVED_PASSES

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def test_removed_passes_are_absent_from_vllm() -> None:
    assert not {field.name for field in dataclasses.fields(PassConfig)} & {*REMOVED_PASSES}


@pytest.mark.parametrize("name", REMOVED_PASSES)
@pytest.mark.parametrize("flag", ["--compilation-config", "--compilation_config", "-cc"])
def test_removed_passes_are_ignored(name: str, flag: str) -> None:
    plain = parse_vllm_flags([flag, '{"mode":3,"pass_config":{"fuse_norm_quant":true}}'])
    spellings = (
        [flag, f'{{"mode":3,"pass_config":{{"fuse_norm_quant":true,"{name}":true}}}}'],
        [f"{flag}.mode=3", f"{flag}.pass_config.fuse_norm_quant=true", f"{flag}.pass_config.{name}=true"],
    )
    for arguments in spellings:
        with structlog.testing.capture_logs() as logs:
            assert vars(parse_vllm_flags(arguments)) == vars(plain)
        assert [line["event"] for line in logs] == ["flag_without_effect"]


@pytest.mark.parametrize("value", ['{"pass_config":{"fuse_everything":true}}', '{"pass_config":3}', "[1]", "{"])
def test_invalid_compilation_config_is_refused(value: str) -> None:
    with pytest.raises(ConfigError):
        parse_vllm_flags(["--compilation-config", value])


@pytest.mark.skipif(VLLM.has_runner_v1, reason="this vLLM has them")
def test_command_for_older_vllm_still_starts(monkeypatch):
    monkeypatch.setenv("VLLM_USE_V2_MODEL_RUNNER", "0")
    flags = ["--model", str(BUNDLED_MODEL), "--mamba_cache_mode", "align", "--disable-cascade-attn"]
    with structlog.testing.capture_logs() as logs:
        build_deployment(flags, 2, 1, "cpu")
    named = {line["flag"] for line in logs if line["event"] == "flag_without_effect"}
    assert named == {"VLLM_USE_V2_MODEL_RUNNER", "--mamba-cache-mode", "--disable-cascade-attn"}
