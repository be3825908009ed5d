"""Tests environment variables that are empty, quoted, or meant for other software."""

import re
from pathlib import Path

import pytest

from elastic_daemon.api.auth import make_auth_rules
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings import environment
from elastic_daemon.settings.environment import VLLM_SERVER_ENV_VARS, EnvVarEffect, VllmEnvVar, api_key_header
from elastic_daemon.settings.reference import all_settings
from elastic_daemon.settings.resolve import to_env_var
from elastic_daemon.settings.schema import SECURITY_SETTINGS, Settings
from elastic_daemon.settings.sources import LoadedSettings, SettingsSources

pytestmark = pytest.mark.usefixtures("clean_environment")

VARIABLES = [info.name for info in all_settings() if info.env_var is not None]


def load(**environ: str) -> LoadedSettings:
    return SettingsSources({}, environ).load()


def load_error(**environ: str) -> str:
    with pytest.raises(ConfigError) as error:
        load(**environ)
    return str(error.value)


@pytest.mark.parametrize("empty", ["", " ", "\r", '""'])
def test_empty_variable_is_unset(empty: str) -> None:
    environ = {to_env_var(name): empty for name in VARIABLES if name not in SECURITY_SETTINGS}
    assert load(**environ) == load()
    assert load(**environ, ELASTIC_CONFIG="").settings == load().settings


@pytest.mark.parametrize("name", sorted(SECURITY_SETTINGS))
def test_empty_security_variable_is_rejected(name: str) -> None:
    variable = to_env_var(name)
    assert re.match(f"{variable}: .*empty.*unprotected", load_error(**{variable: ""}))


def test_flag_overrides_empty_key_variable() -> None:
    assert SettingsSources({"api_key": ["a"]}, {"ELASTIC_API_KEY": ""}).load().settings.api_key == ("a",)


@pytest.mark.parametrize("keys", [",", ",,"])
def test_only_commas_is_not_a_key(keys: str) -> None:
    assert re.fullmatch("ELASTIC_API_KEY: .*no key", load_error(ELASTIC_API_KEY=keys))


@pytest.mark.parametrize(
    "flags", [{"host": ""}, {"runtime_dir": ""}, {"state_dir": ""}, {"model": ""}, {"api_key_file": ""}]
)
def test_empty_flag_is_rejected(flags: dict[str, str]) -> None:
    """This is typically an unset variable in a script."""
    with pytest.raises(ConfigError, match=r"^(--[a-z-]+|MODEL): .*empty"):
        SettingsSources(flags, {}).load()


def test_env_file_quotes_and_line_endings_are_stripped() -> None:
    settings = load(ELASTIC_PORT='"81"', ELASTIC_HOST="'::1'\r", ELASTIC_ENGINE_FLAGS='"--a b"').settings
    assert (settings.port, settings.host, settings.engine_flags) == (81, "::1", ("--a", "b"))
    assert load(ELASTIC_ENGINE_FLAGS='"--a=b c" "d"').settings.engine_flags == ("--a=b c", "d")
    loaded = load(ELASTIC_API_KEY='"secret"\r')
    assert loaded.settings.api_key == ('"secret"',), "a key may have quotes"
    assert loaded.quoted_keys == ("ELASTIC_API_KEY",)
    assert load(ELASTIC_API_KEY="secret").quoted_keys == ()


THIRD_PARTY = {
    "ELASTIC_APM_LOG_LEVEL": "warning",
    "ELASTIC_APM_API_KEY": "x",
    "ELASTIC_OTEL_LOG_LEVEL": "x",
    "ELASTIC_HOSTS": "http://es:9200",
    "ELASTIC_CA_CERTS": "/x",
    "ELASTIC_API_KEY_ID": "x",
    "ELASTIC_REQUEST_TIMEOUT": "3",
    "ELASTIC_SERVICE_HOST": "10.0.0.1",
    "ELASTIC_SERVICE_PORT": "9200",
    "ELASTIC_PORT_9200_TCP": "tcp://10.0.0.1:9200",
    "ELASTIC_DAEMON_PORT": "tcp://10.0.0.2:8000",
    "ELASTIC_PASSWORD": "x",
    "VLLM_LOGGING_LEVEL": "INFO",
}


def test_variables_of_other_software_are_ignored() -> None:
    assert load(**THIRD_PARTY) == load()


def test_typo_is_rejected_with_a_workaround() -> None:
    message = load_error(ELASTIC_PROT="1")
    assert message.startswith("ELASTIC_PROT: no such setting; did you mean ELASTIC_PORT? ")
    assert "env -u ELASTIC_PROT" in message


def test_kubernetes_service_link_gets_a_hint() -> None:
    message = load_error(ELASTIC_PORT="tcp://10.0.0.1:9200")
    assert message.startswith("ELASTIC_PORT: ")
    assert "`elastic`" in message and "`enableServiceLinks: false`" in message
    assert SettingsSources({"port": 1}, {"ELASTIC_PORT": "tcp://10.0.0.1:9200"}).load().settings.port == 1


@pytest.mark.parametrize("host", ["http://es:9200", "es:9200", "127.0.0.1:80", "[::1]:80", "10.0.0.0/8"])
def test_host_must_be_a_bare_address(host: str) -> None:
    message = load_error(ELASTIC_HOST=host)
    assert message.startswith("ELASTIC_HOST: expected the address of an interface")
    assert ("Elasticsearch" in message) is host.startswith("http")


@pytest.mark.parametrize(("host", "address"), [("[::1]", "::1"), ("::", "::"), ("fe80::1%eth0", "fe80::1%eth0")])
def test_addresses(host: str, address: str) -> None:
    assert load(ELASTIC_HOST=host).settings.host == address


def test_vllm_api_key_is_honored(monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = load(VLLM_API_KEY="a,b")
    assert make_auth_rules(loaded.settings).keys == ("a,b",), "vLLM does not split it at commas"
    assert loaded.explicit["api_key"].origin == "VLLM_API_KEY"
    assert load(VLLM_API_KEY="x", ELASTIC_API_KEY="a,b").settings.api_key == ("a", "b")
    assert re.match("VLLM_API_KEY: .*empty", load_error(VLLM_API_KEY=""))
    assert load(VLLM_API_KEY="", ELASTIC_API_KEY="a").settings.api_key == ("a",)
    monkeypatch.setenv("VLLM_API_KEY", "a,b")
    assert api_key_header() == {"Authorization": "Bearer a,b"}
    monkeypatch.setenv("ELASTIC_API_KEY", "c,d")
    assert api_key_header() == {"Authorization": "Bearer c"}


@pytest.mark.parametrize("variable", VLLM_SERVER_ENV_VARS, ids=lambda variable: variable.name)
def test_vllm_server_variables(variable: VllmEnvVar) -> None:
    """Only a refused variable with an enabling value is an error."""
    name, refused = variable.name, variable.effect is EnvVarEffect.REFUSED
    for off in variable.off_values:
        assert variable.setting or load(**{name: off}) == load()
    if refused:
        assert load_error(**{name: "7"}).startswith(f"{name}=7 is not supported: ")
    else:
        load(**{name: "1"})


@pytest.mark.parametrize(("value", "is_on"), [("1", True), (" True ", True), ("0", False), ("", False)])
def test_vllms_variable_allows_changes_of_adapters(value: str, is_on: bool) -> None:
    assert SettingsSources({}, {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": value}).load().settings.runtime_lora is is_on


DURATIONS = [
    name
    for name, field in Settings.model_fields.items()
    if field.annotation is float and not name.startswith("autoscale_")  # test_autoscale.py sets the mode for these
]


@pytest.mark.parametrize("name", DURATIONS)
def test_infinite_duration_is_accepted(name: str) -> None:
    """It becomes a finite number, which JSON can represent."""
    assert getattr(SettingsSources({}, {to_env_var(name): "inf"}).load().settings, name) == 1e9
    assert getattr(SettingsSources({name: float("inf")}, {}).load().settings, name) == 1e9


@pytest.mark.parametrize("name", DURATIONS)
@pytest.mark.parametrize("value", ["-inf", "nan"])
def test_duration_must_be_a_number(name: str, value: str) -> None:
    assert (
        load_error(**{to_env_var(name): value})
        == f"{to_env_var(name)}: Input should be a finite number (got {value!r})"
    )


@pytest.mark.parametrize(("name", "value"), [("ssl_ca_certs", "/x"), ("ssl_cert_reqs", "2"), ("ssl_keyfile", "/x")])
def test_tls_settings_require_a_certificate(name: str, value: str) -> None:
    assert "--ssl-certfile" in load_error(**{to_env_var(name): value})


def test_tilde_is_expanded(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Shells do not expand `--flag=~/x`."""
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "c.toml").write_text('state_dir = "~/state"\n')
    settings = SettingsSources({"config": "~/c.toml", "model": "~/m"}, {"ELASTIC_RUNTIME_DIR": "~/run"}).load().settings
    assert (settings.state_dir, settings.runtime_dir) == (tmp_path / "state", tmp_path / "run")
    assert settings.model == str(tmp_path / "m")
    assert re.match(r"ELASTIC_STATE_DIR: .*not expanded.*\$HOME/x", load_error(ELASTIC_STATE_DIR="$HOME/x"))


def test_modelscope_needs_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "find_spec", lambda _: None)
    assert load_error(VLLM_USE_MODELSCOPE="True").endswith("pip install modelscope, or unset it")
    assert not load(VLLM_USE_MODELSCOPE="False").explicit
    monkeypatch.setattr(environment, "find_spec", lambda name: name)
    assert not load(VLLM_USE_MODELSCOPE="1").explicit
