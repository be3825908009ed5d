"""Tests how settings from flags, environment, TOML and YAML are merged, located, reported and masked."""

import json
import re
import string
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import peek_flag
from elastic_daemon.settings.reference import (
    MASK,
    all_settings,
    config_entries,
    mask_flags,
    to_json,
    to_toml,
    toml_value,
)
from elastic_daemon.settings.resolve import (
    SourcedValue,
    add_config_locations,
    from_environment,
    from_flags,
    merge_layers,
    table_to_flags,
)
from elastic_daemon.settings.schema import BUNDLED_FLAGS, Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.settings.toml_file import from_toml
from tests.support.certificates import write_self_signed
from tests.unit.cli.command_line import run

KNOWN = Settings.model_fields.keys() - {"vllm"}

NAMES = st.sampled_from(["port", "host", "max_ranks", "hold_timeout"])
LAYER = st.dictionaries(NAMES, st.integers().map(lambda value: SourcedValue(value, f"at {value}", "")))


@given(st.lists(LAYER, max_size=4))
def test_the_first_layer_that_has_a_name_wins(layers: list[dict[str, SourcedValue]]) -> None:
    result = merge_layers(layers)
    assert result.keys() == {name for layer in layers for name in layer}
    for name, winner in result.items():
        assert winner == next(layer[name] for layer in layers if name in layer)


@given(st.lists(LAYER, max_size=4), LAYER, st.integers(0, 4))
def test_lower_layer_overrides_nothing(
    layers: list[dict[str, SourcedValue]], lower: dict[str, SourcedValue], depth: int
) -> None:
    before = merge_layers(layers[:depth])
    after = merge_layers([*layers[:depth], lower])
    assert {name: after[name] for name in before} == before


PORTS = st.none() | st.integers(0, 65535)


@given(PORTS, PORTS, PORTS)
def test_flags_over_environment_over_file(
    tmp_path_factory: pytest.TempPathFactory, flag: int | None, variable: int | None, line: int | None
) -> None:
    file = tmp_path_factory.mktemp("c") / "c.toml"
    file.write_text("" if line is None else f"\nport = {line}\n")
    environ = {"ELASTIC_CONFIG": str(file)} | ({} if variable is None else {"ELASTIC_PORT": str(variable)})
    loaded = SettingsSources({} if flag is None else {"port": flag}, environ).load()
    origins = {"--port": flag, "ELASTIC_PORT": variable, f"{file}:2": line, "default": 8000}
    origin = next(source for source, value in origins.items() if value is not None)
    assert loaded.settings.port == origins[origin]
    (row,) = [row for row in config_entries(loaded) if row.name == "port"]
    assert (row.value, row.origin) == (origins[origin], origin)


def test_config_flag_overrides_the_variable(tmp_path: Path) -> None:
    first, second = tmp_path / "1.toml", tmp_path / "2.toml"
    first.write_text("port = 1")
    second.write_text("port = 2")
    assert SettingsSources({"config": str(first)}, {"ELASTIC_CONFIG": str(second)}).load().settings.port == 1
    with pytest.raises(ConfigError, match=r"nowhere: .*--config"):
        SettingsSources({"config": str(tmp_path / "nowhere")}, {"ELASTIC_CONFIG": str(second)}).load()


TEXT = '''# a comment
port = 1

watchdog_flags = [
    "[vllm]",   # no header
    "port = 3",
]
model = """
port = 4
[vllm]
"""
 "max-ranks" = 5

[vllm] # flags
max_model_len = 7
"hf-token" = \'\'\'
x\'\'\'
eplb_config = { a = 1,  b = 2 }
'''


def toml_lines(text: str) -> dict[str, int]:
    return {name: int(entry.origin.partition(":")[2]) for name, entry in from_toml(text, "c.toml", KNOWN).items()}


def test_toml_values_have_the_line_of_their_key() -> None:
    assert toml_lines(TEXT) == {
        "port": 2,
        "watchdog_flags": 4,
        "model": 8,
        "max_ranks": 12,
        "vllm.max_model_len": 15,
        "vllm.hf_token": 16,
        "vllm.eplb_config": 18,
    }
    dotted = "vllm.seed = 1\nport = 1\nvllm.eplb_config.a = true\nvllm.eplb_config.b = 1"
    assert toml_lines(dotted) == {"vllm.seed": 1, "port": 2, "vllm.eplb_config": 3}
    tables = "[vllm.hf_overrides.a]\n[[vllm.lora_modules]]\nname = 'a'\n[vllm]\nseed = 1\n[vllm.hf_overrides.b]"
    assert toml_lines(tables) == {"vllm.hf_overrides": 1, "vllm.lora_modules": 2, "vllm.seed": 5}


KEYS = st.text(string.ascii_lowercase + "_-", min_size=1, max_size=8)
VALUES: st.SearchStrategy[Any] = st.recursive(
    st.integers(-(2**63), 2**63 - 1) | st.booleans() | st.text(st.characters(codec="utf-8"), max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=4,
)


@given(st.dictionaries(NAMES, VALUES), st.dictionaries(st.sampled_from(["x1", "x2", "x3"]), VALUES), st.data())
def test_each_key_is_found_on_its_line(plain: dict[str, Any], table: dict[str, Any], data: st.DataObject) -> None:
    rows, expected = [], {}
    for header, prefix, entries in (("", "", plain), ("[vllm]", "vllm.", table)):
        rows.append(header)
        for key, value in entries.items():
            rows += data.draw(st.lists(st.sampled_from(["", "# port = 1", "   "]), max_size=2))
            rows.append(f"{key} = {toml_value(value)}")
            expected[prefix + key] = len(rows)
    assert toml_lines("\n".join(rows)) == expected


def toml_error(text: str, **environ: str) -> str:
    """Return the error message for this content of `c.toml`."""
    with pytest.raises(ConfigError) as error:
        from_toml(text, "c.toml", KNOWN)
    return str(error.value)


def test_unknown_names_are_rejected_with_a_suggestion() -> None:
    assert toml_error("\nprot = 1") == "c.toml:2: prot: no such setting; did you mean port?"
    assert toml_error("hold-timeuot = 1").endswith("did you mean hold_timeout?")
    assert "[vllm]" in toml_error("max_model_len = 1") and "--max-model-len" in toml_error("max_model_len = 1")
    with pytest.raises(ConfigError, match=r"^ELASTIC_PROT: no such setting; did you mean ELASTIC_PORT\?"):
        from_environment({"ELASTIC_PROT": "1"}, KNOWN, ())
    with pytest.raises(ConfigError, match=r"^--prot: no such setting; did you mean --port\?"):
        from_flags({"prot": 1}, KNOWN)


def test_unrelated_variables_are_ignored() -> None:
    others = {"ELASTIC_APM_SERVER_URL": "http://x", "ELASTIC_CLOUD_ID": "y", "PORT": "3", "elastic_port": "4"}
    assert from_environment({**others, "ELASTIC_FAULT_LINKS": "{}"}, KNOWN, {"ELASTIC_FAULT_LINKS"}) == {}


def test_duplicate_key_is_rejected_in_any_spelling() -> None:
    assert toml_error("max-ranks = 4\nmax_ranks = 5") == "c.toml:2: max_ranks: given twice, first at c.toml:1"
    assert from_toml("max-ranks = 4", "c.toml", KNOWN)["max_ranks"] == SourcedValue(
        4, "c.toml:1", "c.toml:1: max-ranks"
    )


def test_daemon_setting_in_vllm_table_is_rejected() -> None:
    assert re.match(r"c\.toml:2: vllm\.port: .*above \[vllm\]", toml_error("[vllm]\nport = 3"))
    assert toml_error("vllm = 3").startswith("c.toml:1: vllm: expected a table")


def test_security_flags_in_engine_flags_become_settings(tmp_path: Path) -> None:
    cert, key = write_self_signed(tmp_path)
    line = f"--seed 1 --api-key a,b c --ssl_certfile={cert} -O2 --ssl-keyfile {key} --max-model-len 32"
    (file := tmp_path / "c.toml").write_text(f"engine_flags = {json.dumps(line.split())}")
    for environ in ({"ELASTIC_ENGINE_FLAGS": line}, {"ELASTIC_CONFIG": str(file)}):
        loaded = SettingsSources({}, environ | {"VLLM_API_KEY": "loses, as in vLLM"}).load()
        settings = loaded.settings
        assert (settings.api_key, settings.ssl_certfile, settings.ssl_keyfile) == (("a,b", "c"), cert, key)
        assert settings.engine_flags == ("--seed", "1", "-O2", "--max-model-len", "32")
        assert loaded.explicit["api_key"].origin == loaded.explicit["engine_flags"].origin


def test_command_line_engine_flags_keep_configured_keys() -> None:
    settings = (
        SettingsSources({"engine_flags": ("--seed", "1")}, {"ELASTIC_ENGINE_FLAGS": "--api-key k -O2"}).load().settings
    )
    assert (settings.api_key, settings.engine_flags) == (("k",), ("--seed", "1"))


def test_key_settings_override_engine_flags(tmp_path: Path) -> None:
    (file := tmp_path / "keys").write_text("own")
    for own in ({"ELASTIC_API_KEY": "own"}, {"ELASTIC_API_KEY_FILE": str(file)}):
        settings = SettingsSources({}, own | {"ELASTIC_ENGINE_FLAGS": "--api-key other"}).load().settings
        assert (settings.api_key, settings.engine_flags) == (("own",), ())


@pytest.mark.parametrize("line", ["--api-key", "--api-key=", "--ssl-ciphers a b", "--ssl-cert-reqs 2"])
def test_ineffective_security_flag_is_rejected(line: str) -> None:
    with pytest.raises(ConfigError, match=f"^ELASTIC_ENGINE_FLAGS: {line.split(maxsplit=1)[0].rstrip('=')}: "):
        SettingsSources({}, {"ELASTIC_ENGINE_FLAGS": line}).load()


def test_vllm_table_precedes_command_line_flags(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text('[vllm]\nmax-model-len = 64\ndisable-log-stats = true\nserved-model-name = ["a", "b"]\n')
    loaded = SettingsSources({"config": file, "engine_flags": ("--max-model-len", "32")}, {}).load()
    table = ("--max-model-len=64", "--disable-log-stats", "--served-model-name", "a", "b")
    assert loaded.settings.vllm_flags[-7:] == (*table, "--max-model-len", "32")
    assert loaded.settings.vllm_flags[-9:-7] == BUNDLED_FLAGS[-2:]
    message = add_config_locations("--max-model-len '64' is not supported", loaded.explicit)
    assert message == f"--max-model-len '64' is not supported ({file}:2)"
    assert add_config_locations("--max-model is not", loaded.explicit) == "--max-model is not"
    assert add_config_locations("unrecognized arguments: --max-model-len=64", loaded.explicit).endswith(f"({file}:2)")


@pytest.mark.parametrize(
    "text",
    ['engine_flags = "--model org/big"', 'engine_flags = "--config v.yaml"', '[vllm]\nconfig = "v.yaml"'],
)
def test_model_in_vllm_flags_replaces_the_bundled_model(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("v.yaml").write_text("model: org/big\n")
    Path("c.toml").write_text(text)
    flags = SettingsSources({"config": "c.toml"}, {}).load().settings.vllm_flags
    assert flags in {("--model", "org/big", *rest) for rest in ((), ("--config", "v.yaml"))}
    own = SettingsSources({"config": "c.toml", "model": "org/own"}, {}).load().settings
    assert own.model == peek_flag(own.vllm_flags, "--model") == "org/own"
    assert SettingsSources({"config": "c.toml", "engine_flags": ("--seed", "1")}, {}).load().settings.model == "org/big"


@pytest.mark.parametrize("line", ["--model", "--model --seed 1"])
def test_model_flag_without_value_is_rejected(clean_environment, capsys, line):
    """A shell produces this from `--model $UNSET`."""
    assert run("config", *line.split()) == 2
    assert "--model: expected one value" in capsys.readouterr().err


def test_vllm_yaml_file_is_accepted(tmp_path):
    file = tmp_path / "v.yaml"
    file.write_text(
        "model: org/big\nport: 9000\napi-key: 12,34\ndata_parallel_size: 3\nsurvive-losses: 2\nmax-model-len: 64\n"
        "revision:\nlora-modules: []\n"
    )
    loaded = SettingsSources({"config": file, "port": 9001}, {}).load()
    settings = loaded.settings
    assert (settings.port, settings.data_parallel_size, settings.survive_losses) == (9001, 3, 2)
    assert settings.api_key == ("12,34",)
    assert settings.vllm_flags == ("--model", "org/big", "--max-model-len=64")
    assert loaded.explicit["vllm.max_model_len"].origin == f"{file}:6"
    assert [warning.partition(":")[0] for warning in loaded.exposed_key_warnings] == [str(file)]


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("port: 1\napi-key: 's3cret\n", "v.yaml:3: .* line 2"),
        ("- port\n", "v.yaml:1: expected a mapping"),
        ("port: 1\napi-key:\n", "v.yaml:2: api-key: .*empty.*unprotected"),
        ("port: many\n", "v.yaml:1: port: "),
        ("port: !!bool x\n", "v.yaml:1: expected true or false"),
        ("api-key: *s3cret\n", "v.yaml:1: .*quotes"),
        ("api-key: !s3cret\n", "v.yaml:1: .*quotes"),
        ("api-key: !s3!cret\n", "v.yaml:1: .*quotes"),
        ("api-key: &s3cret\nadmin-key: &s3cret\n", "v.yaml:2: .*quotes"),
        ("vllm:\n  hf-token: s3cret\n", "v.yaml:1: vllm: .*top level"),
    ],
)
def test_yaml_errors_have_a_location(tmp_path, text, pattern):
    (file := tmp_path / "v.yaml").write_text(text)
    with pytest.raises(ConfigError, match=pattern) as error:
        SettingsSources({"config": file}, {}).load()
    assert "s3cret" not in str(error.value)


@pytest.mark.parametrize("line", ["api_key s3cret", "api_key = s3cret", "api_key: s3cret=", "port = 2"])
def test_toml_syntax_error_has_the_line_and_no_secret(line: str) -> None:
    message = toml_error(f"port = 1\n{line}\n")
    assert "line 2" in message and "s3cret" not in message


def test_yaml_settings_are_read_literally(tmp_path):
    (file := tmp_path / "v.yaml").write_text(
        "<<: {restore: off}\nwatchdog: off\nexperimental: yes\nAPI-KEY: [0123, 1.50]\nadmin-key: 1_000\n"
        "no-enable-prefix-caching: false\n"
    )
    settings = SettingsSources({"config": file}, {}).load().settings
    assert (settings.restore, settings.watchdog, settings.experimental) == ("off", "off", True)
    assert (settings.api_key, settings.admin_key.get_secret_value()) == (("0123", "1.50"), "1_000")
    assert table_to_flags(settings.vllm) == ()


@pytest.mark.parametrize("name", ["--api-key", "--hf-token", "--api-key=s3cret", "api-keys", "adminkey", "hf-tokn"])
@pytest.mark.parametrize(("file", "text"), [("v.yaml", "\n{}: s3cret"), ("c.toml", '[vllm]\n"{}" = "s3cret"')])
def test_secret_under_a_wrong_name_is_rejected_and_not_shown(tmp_path, file, text, name):
    (tmp_path / file).write_text(text.format(name))
    with pytest.raises(ConfigError, match=f"{file}:2: ") as error:
        SettingsSources({"config": tmp_path / file}, {}).load()
    assert "s3cret" not in str(error.value)


def test_yaml_dates_are_strings_and_false_token_is_omitted(tmp_path):
    (file := tmp_path / "v.yaml").write_text("api-key: 2027-13-01\nhf-overrides: {2027-01-01: 1}\nhf-token: false\n")
    settings = SettingsSources({"config": file}, {}).load().settings
    assert (settings.api_key, table_to_flags(settings.vllm)) == (("2027-13-01",), ('--hf-overrides={"2027-01-01": 1}',))


def test_yaml_config_round_trips_through_toml(tmp_path):
    (file := tmp_path / "v.yaml").write_text(
        "more-ports: [9001, 9002]\nhf-overrides: {rope_scaling: null}\nlora-modules: [{name: a, base: null}]\n"
        "compilation-config: {mode: 3}\ncompilation-config.backend: eager\n"
    )
    loaded = SettingsSources({"config": file}, {}).load()
    (written := tmp_path / "c.toml").write_text(to_toml(config_entries(loaded)))
    reloaded = SettingsSources({"config": written}, {}).load().settings
    assert (reloaded.more_ports, reloaded.vllm_flags) == ((9001, 9002), loaded.settings.vllm_flags)


def test_toml_is_read_under_any_name(tmp_path):
    (file := tmp_path / "c.yaml").write_text("port = 9000\n")
    assert SettingsSources({"config": file}, {}).load().settings.port == 9000


def test_table_to_flags() -> None:
    table = {"a_b": 1, "c": False, "d": {"x": [1]}, "e": 0.5, "f": "-x y", "g": [True, 2]}
    assert table_to_flags(table) == ("--a-b=1", "--no-c", '--d={"x": [1]}', "--e=0.5", "--f=-x y", "--g", "true", "2")


SECRET = "s3cret"


def test_secrets_are_masked(tmp_path: Path, clean_environment: pytest.MonkeyPatch, capsys: Any) -> None:
    file = tmp_path / "c.toml"
    file.write_text(f'admin_key = "{SECRET}"\n[vllm]\nhf-token = "{SECRET}"\n')
    clean_environment.setenv("ELASTIC_API_KEY", f"{SECRET}1,{SECRET}2")
    args = ("--config", str(file), "--port", "7", f"--hf-token={SECRET}", "--hf-token", SECRET)
    for command in (("config", *args), ("config", "--json", *args), ("serve", *args, "--print-config")):
        assert run(*command) == 0
        output = capsys.readouterr()
        assert SECRET not in output.out + output.err
        assert MASK in output.out
    assert run("config", "--json", *args) == 0
    config = json.loads(capsys.readouterr().out)
    assert config["port"] == {"value": 7, "from": "--port"}
    assert config["api_key"] == {"value": [MASK, MASK], "from": "ELASTIC_API_KEY"}
    assert config["admin_key"] == {"value": MASK, "from": f"{file}:1"}
    assert config["vllm.hf_token"] == {"value": MASK, "from": f"{file}:3"}
    assert config["host"] == {"value": "127.0.0.1", "from": "default"}


@pytest.mark.parametrize(
    "text", [f"admin_key = '{SECRET} x'", f"admin_key = ['{SECRET}']", f"api_key = {{a='{SECRET}'}}"]
)
def test_invalid_secret_is_not_shown(
    tmp_path: Path, clean_environment: pytest.MonkeyPatch, capsys: Any, text: str
) -> None:
    file = tmp_path / "c.toml"
    file.write_text(text)
    assert run("config", "--config", str(file)) == 2
    output = capsys.readouterr()
    assert SECRET not in output.out + output.err
    assert f"{file}:1: a" in output.err


@pytest.mark.parametrize("setting", ["engine_flags", "watchdog_flags"])
@pytest.mark.parametrize(
    "value",
    [f"""'--hf-token {SECRET} "'""", f"['--hf-token', '{SECRET}', 3]", f"{{a='{SECRET}'}}", f"[['{SECRET}']]"],
)
def test_unparsable_flags_are_not_shown(
    tmp_path: Path, clean_environment: pytest.MonkeyPatch, capsys: Any, setting: str, value: str
) -> None:
    """They may contain a token."""
    file = tmp_path / "c.toml"
    file.write_text(f"{setting} = {value}")
    assert run("config", "--config", str(file)) == 2
    output = capsys.readouterr()
    assert SECRET not in output.out + output.err
    assert f"{file}:1: {setting}: " in output.err
    if value.startswith("'"):
        clean_environment.setenv(f"ELASTIC_{setting.upper()}", value.strip("'"))
        assert run("config") == 2
        output = capsys.readouterr()
        assert SECRET not in output.out + output.err
        assert f"ELASTIC_{setting.upper()}: No closing quotation" in output.err


def test_masked_flags() -> None:
    assert mask_flags(["--hf-token", "x", "--y", "--hf_token=z"]) == ["--hf-token", MASK, "--y", f"--hf_token={MASK}"]
    assert mask_flags(["--api-k", "a", "b", "-tp", "2"]) == ["--api-k", MASK, MASK, "-tp", "2"]
    watermark_flags = ["--watermark", "0.1", "--watermark-config", '{"key":7}', "--watermark-config.key=7"]
    assert mask_flags(watermark_flags) == [*watermark_flags[:3], MASK, f"--watermark-config.key={MASK}"]
    assert mask_flags(["--", "x", "--hf-tokens", "y", "-h", "z"]) == ["--", "x", "--hf-tokens", "y", "-h", "z"]


@pytest.mark.parametrize("flag", ["--hf-tok", "--hf_toke", "--hf-t", "--api-k", "--hf"])
def test_abbreviations_of_secret_flags_are_masked(
    tmp_path: Path, clean_environment: pytest.MonkeyPatch, capsys: Any, flag: str
) -> None:
    """vLLM's parser accepts abbreviations."""
    (file := tmp_path / "c.toml").write_text(f'[vllm]\n{flag.removeprefix("--")} = "{SECRET}"\n')
    for command in (
        ("config", flag, SECRET),
        ("config", f"{flag}={SECRET}"),
        ("config", "--json", "--config", str(file)),
        ("serve", flag, SECRET, "--print-config"),
    ):
        assert run(*command) == 0
        output = capsys.readouterr()
        assert SECRET not in output.out + output.err and MASK in output.out


@given(
    st.fixed_dictionaries(
        {},
        optional={
            "port": st.integers(0, 65535),
            "hold_timeout": st.floats(0, 1e6),
            "model": st.text(st.characters(codec="utf-8"), min_size=1, max_size=9),
            "restore": st.sampled_from(["auto", "off"]),
            "reset_target": st.booleans(),
            "watchdog_flags": st.lists(st.text(st.characters(codec="utf-8"), max_size=4), max_size=3),
        },
    )
)
def test_shown_config_round_trips(values: dict[str, Any]) -> None:
    loaded = SettingsSources(values, {}).load()
    text = to_toml(config_entries(loaded))
    reloaded = SettingsSources(
        {name: entry.value for name, entry in from_toml(text, "c.toml", KNOWN).items()}, {}
    ).load()
    assert reloaded.settings == loaded.settings
    assert json.loads(to_json(config_entries(loaded)))["port"]["value"] == loaded.settings.port


def test_all_settings() -> None:
    table = {info.name: info for info in all_settings()}
    assert table.keys() == Settings.model_fields.keys()
    port = table["port"]
    assert (port.flag, port.env_var, port.default) == ("--port", "ELASTIC_PORT", "8000")
    assert port.type == "integer (≥ 0, ≤ 65535)"
    assert {name for name, info in table.items() if info.secret} == {"api_key", "admin_key"}
    assert table["restore"].type == "auto | off"
    for info in table.values():
        assert info.help and not info.help.endswith("."), info.name
