"""Variables that are empty, quoted, or other software's."""

from __future__ import annotations

from pathlib import Path

import pytest

from elastic_daemon.api.auth import make_auth_rules
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings import environment
from elastic_daemon.settings.environment import VLLM_SERVER_ENV_VARS, EnvVarEffect, VllmEnvVar
from elastic_daemon.settings.reference import all_settings
from elastic_daemon.settings.resolve import to_env_var
from elastic_daemon.settings.schema import SECURITY_SETTINGS, Settings, api_key_header
from elastic_daemon.settings.sources import LoadedSettings, SettingsSources

pytestmark = pytest.mark.usefixtures("clean_environment")

VARIABLES = [info.name for info in all_settings() if info.env_var is not None]


def load(**environ: str) -> LoadedSettings:
    return SettingsSources({}, environ).load()


def problem(**environ: str) -> str:
    with pytest.raises(ConfigError) as error:
        load(**environ)
    return str(error.value)


@pytest.mark.parametrize("empty", ["", " ", "\r", '""'])
def test_an_empty_variable_is_not_set(empty: str) -> None:
    environ = {to_env_var(name): empty for name in VARIABLES if name not in SECURITY_SETTINGS}
    assert load(**environ) == load()
    assert load(**environ, ELASTIC_CONFIG="").settings == load().settings


@pytest.mark.parametrize("name", sorted(SECURITY_SETTINGS))
def test_an_empty_variable_does_not_open_what_it_should_close(name: str) -> None:
    variable = to_env_var(name)
    assert problem(**{variable: ""}).startswith(f"{variable}: it is empty, and would keep nobody out: ")


def test_a_flag_wins_over_an_empty_key() -> None:
    assert SettingsSources({"api_key": ["a"]}, {"ELASTIC_API_KEY": ""}).load().settings.api_key == ("a",)


@pytest.mark.parametrize("keys", [",", ",,"])
def test_commas_are_no_keys(keys: str) -> None:
    assert problem(ELASTIC_API_KEY=keys) == "ELASTIC_API_KEY: there is no key in it"


@pytest.mark.parametrize(
    "flags", [{"host": ""}, {"runtime_dir": ""}, {"state_dir": ""}, {"model": ""}, {"api_key_file": ""}]
)
def test_an_empty_flag_is_refused(flags: dict[str, str]) -> None:
    """A script has forgotten to set what it gives."""
    with pytest.raises(ConfigError, match=r"^(--[a-z-]+|MODEL): it is empty"):
        SettingsSources(flags, {}).load()


def test_quotes_and_line_ends_of_env_files_are_no_part_of_a_value() -> None:
    settings = load(ELASTIC_PORT='"81"', ELASTIC_HOST="'::1'\r", ELASTIC_ENGINE_FLAGS='"--a b"').settings
    assert (settings.port, settings.host, settings.engine_flags) == (81, "::1", ("--a", "b"))
    assert load(ELASTIC_ENGINE_FLAGS='"--a b" "c"').settings.engine_flags == ("--a b", "c")
    loaded = load(ELASTIC_API_KEY='"secret"\r')
    assert loaded.settings.api_key == ('"secret"',), "a key may have quotes"
    assert loaded.quoted_keys == ("ELASTIC_API_KEY",)
    assert load(ELASTIC_API_KEY="secret").quoted_keys == ()


OTHERS = {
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


def test_variables_of_other_software_are_let_through() -> None:
    assert load(**OTHERS) == load()


def test_a_slip_is_refused_with_a_way_out() -> None:
    said = problem(ELASTIC_PROT="1")
    assert said.startswith("ELASTIC_PROT: no such setting; did you mean ELASTIC_PORT? ")
    assert "env -u ELASTIC_PROT" in said


def test_a_service_link_of_kubernetes_is_named() -> None:
    said = problem(ELASTIC_PORT="tcp://10.0.0.1:9200")
    assert said.startswith("ELASTIC_PORT: ")
    assert "Kubernetes sets it for a service named `elastic`: set `enableServiceLinks: false`" in said
    assert SettingsSources({"port": 1}, {"ELASTIC_PORT": "tcp://10.0.0.1:9200"}).load().settings.port == 1


@pytest.mark.parametrize("host", ["http://es:9200", "es:9200", "127.0.0.1:80", "[::1]:80", "10.0.0.0/8"])
def test_a_host_is_an_address_alone(host: str) -> None:
    said = problem(ELASTIC_HOST=host)
    assert said.startswith("ELASTIC_HOST: expected the address of an interface")
    assert ("clients of Elasticsearch use this variable too" in said) is host.startswith("http")


@pytest.mark.parametrize(("host", "address"), [("[::1]", "::1"), ("::", "::"), ("fe80::1%eth0", "fe80::1%eth0")])
def test_addresses(host: str, address: str) -> None:
    assert load(ELASTIC_HOST=host).settings.host == address


def test_vllms_key_is_a_key_here_too(monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = load(VLLM_API_KEY="a,b")
    assert make_auth_rules(loaded.settings).keys == ("a,b",), "vLLM has one key in it, whatever it is"
    assert loaded.explicit["api_key"].origin == "VLLM_API_KEY"
    assert load(VLLM_API_KEY="x", ELASTIC_API_KEY="a,b").settings.api_key == ("a", "b")
    assert problem(VLLM_API_KEY="").startswith("VLLM_API_KEY: it is empty")
    assert load(VLLM_API_KEY="", ELASTIC_API_KEY="a").settings.api_key == ("a",)
    monkeypatch.setenv("VLLM_API_KEY", "a,b")
    assert api_key_header() == {"Authorization": "Bearer a,b"}
    monkeypatch.setenv("ELASTIC_API_KEY", "c,d")
    assert api_key_header() == {"Authorization": "Bearer c"}


@pytest.mark.parametrize("variable", VLLM_SERVER_ENV_VARS, ids=lambda it: it.name)
def test_variables_of_vllms_server(variable: VllmEnvVar) -> None:
    """Refused where they switch something on that is not here; else they stop nothing."""
    name, refused = variable.name, variable.effect is EnvVarEffect.REFUSED
    for off in variable.off_values:
        assert variable.setting or load(**{name: off}) == load()
    if refused:
        assert problem(**{name: "7"}).startswith(f"{name}=7 is not supported: ")
    else:
        load(**{name: "7"})


DURATIONS = [name for name, field in Settings.model_fields.items() if field.annotation is float]


@pytest.mark.parametrize("name", DURATIONS)
def test_every_duration_may_be_without_a_limit(name: str) -> None:
    """And is a number that JSON can hold."""
    assert getattr(SettingsSources({}, {to_env_var(name): "inf"}).load().settings, name) == 1e9
    assert getattr(SettingsSources({name: float("inf")}, {}).load().settings, name) == 1e9


@pytest.mark.parametrize("name", DURATIONS)
@pytest.mark.parametrize("value", ["-inf", "nan"])
def test_every_duration_is_a_number(name: str, value: str) -> None:
    assert (
        problem(**{to_env_var(name): value}) == f"{to_env_var(name)}: Input should be a finite number (got {value!r})"
    )


@pytest.mark.parametrize(("name", "value"), [("ssl_ca_certs", "/x"), ("ssl_cert_reqs", "2"), ("ssl_keyfile", "/x")])
def test_clients_are_not_checked_without_tls(name: str, value: str) -> None:
    assert "give --ssl-certfile" in problem(**{to_env_var(name): value})


def test_a_home_is_found_where_no_shell_has_done_it(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Shells leave `--flag=~/x` as it is."""
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "c.toml").write_text('state_dir = "~/state"\n')
    settings = SettingsSources({"config": "~/c.toml", "model": "~/m"}, {"ELASTIC_RUNTIME_DIR": "~/run"}).load().settings
    assert (settings.state_dir, settings.runtime_dir) == (tmp_path / "state", tmp_path / "run")
    assert settings.model == str(tmp_path / "m")
    assert problem(ELASTIC_STATE_DIR="$HOME/x") == (
        "ELASTIC_STATE_DIR: variables are not expanded here: write $HOME/x out"
    )


def test_modelscope_needs_its_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "find_spec", lambda _: None)
    assert problem(VLLM_USE_MODELSCOPE="True").endswith("pip install modelscope, or unset it")
    assert not load(VLLM_USE_MODELSCOPE="False").explicit
    monkeypatch.setattr(environment, "find_spec", lambda name: name)
    assert not load(VLLM_USE_MODELSCOPE="1").explicit
