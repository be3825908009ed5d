"""A value in a file or variable means what the same text means on the command line, or is rejected with its line."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import expand_config_flag, peek_flag
from elastic_daemon.settings.resolve import table_to_flags, to_env_var, to_flag
from elastic_daemon.settings.sources import LoadedSettings, SettingsSources
from tests.unit.cli.command_line import run

pytestmark = pytest.mark.usefixtures("clean_environment")

TOML_WORDS = [
    "1.10", "2024_10", "1e3", "0x10", "0o17", "+5", "-0.0", "inf", "true", "false", "12:30:00", "2027-01-04",
    "2027-01-04T10:00:00Z", "2027-01-04 10:00:00.50",
]  # fmt: skip
YAML_WORDS = [*TOML_WORDS, "0123456", "010", "12:30", "no", "On", "TRUE", ".5", "1.", "=", "0x_", "2027-13-01", ".inf"]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def load(name: str, text: str) -> LoadedSettings:
    Path(name).write_text(text, encoding="utf-8")
    return SettingsSources({"config": name}, {}).load()


def flags(name: str, text: str) -> tuple[str, ...]:
    return table_to_flags(load(name, text).settings.vllm)


def error(name: str, text: str) -> str:
    with pytest.raises(ConfigError) as raised:
        load(name, text)
    return str(raised.value)


@pytest.mark.parametrize("word", YAML_WORDS)
def test_yaml_text_is_read_as_written(word: str) -> None:
    text = f"revision: {word}\nserved-model-name:\n- {word}\n- b\n"
    expected = (f"--revision={word}", "--served-model-name", word, "b")
    assert flags("v.yaml", text) == expand_config_flag(("--config", "v.yaml")) == expected
    settings = load("v.yaml", f"model: {word}\nengine-flags:\n- --revision\n- {word}\n").settings
    assert (settings.model, settings.engine_flags) == (word, ("--revision", word))


@pytest.mark.parametrize("word", TOML_WORDS)
def test_toml_text_is_read_as_written(word: str) -> None:
    text = f"[vllm]\nrevision = {word} # 1.0\nserved_model_name = [\n  {word}, # it's\n  'b = 1.0',\n]\n"
    assert flags("c.toml", text) == (f"--revision={word}", "--served-model-name", word, "b = 1.0")
    assert flags("c.toml", f"vllm = {{ 'revision' = {word} }}") == (f"--revision={word}",)
    assert error("c.toml", f"\nmodel = {word}").startswith("c.toml:2: model: ")


def test_nested_file_overrides_the_defaults_of_the_bundled_model() -> None:
    Path("v.yaml").write_text("served-model-name: 1.10\n")
    arguments = load("c.toml", "[vllm]\nconfig = 'v.yaml'").settings.vllm_flags
    assert (peek_flag(arguments, "--served-model-name"), peek_flag(arguments, "--dtype")) == ("1.10", "float32")


def test_toml_strings_are_not_mistaken_for_values() -> None:
    template = '"""\n[x]\na = 1.10 \\""" ""# """"'
    text = f"[vllm]\nchat_template = {template}\nrevision = '''1'.0''''\n[[vllm.lora_modules]]\n1.10 = [[2], 'a\\']\n"
    assert load("c.toml", text).settings.vllm == tomllib.loads(text)["vllm"]


@pytest.mark.parametrize("name", ["hold_timeout", "max_waiting", "survive_losses", "more_ports"])
@pytest.mark.parametrize("word", [*YAML_WORDS, "null", "~", "8.0"])
def test_all_sources_agree_on_numbers(name: str, word: str, capsys: pytest.CaptureFixture[str]) -> None:
    status = run("config", "--json", f"{to_flag(name)}={word}")
    expected = json.loads(capsys.readouterr().out)[name]["value"] if status == 0 else None
    Path("v.yaml").write_text(f"\n{name}: {word}")
    Path("c.toml").write_text(f"\n{name} = " + (f"[{word}]" if name == "more_ports" else word))
    sources = {"v.yaml:2": {"ELASTIC_CONFIG": "v.yaml"}, to_env_var(name): {to_env_var(name): word}}
    for origin, environ in (
        sources | ({"c.toml:2": {"ELASTIC_CONFIG": "c.toml"}} if word in TOML_WORDS else {})
    ).items():
        if expected is None:
            with pytest.raises(ConfigError, match=f"^{origin}: "):
                SettingsSources({}, environ).load()
        else:
            assert SettingsSources({}, environ).load().settings.model_dump(mode="json")[name] == expected


@pytest.mark.parametrize(("word", "number"), [("010", 10), ("0x10", 16), ("1_000", 1000), ("1e3", 1000), (".inf", 1e9)])
def test_numbers(word: str, number: float) -> None:
    assert load("v.yaml", f"hold-timeout: {word}").settings.hold_timeout == number


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("v.yaml", "seed: 010\nmax-model-len: 4k", ("--seed=10", "--max-model-len=4k")),
        ("v.yaml", "seed: 12:30", ("--seed=12:30",)),
        ("v.yaml", "enforce-eager: yes\nenable-lora: off", ("--enforce-eager", "--no-enable-lora")),
        ("v.yaml", "hf-token: 0123\nseed: null\ndtype: ~\nenable-lora: null", ("--hf-token=0123",)),
        ("v.yaml", "served-model-name: ['null', ~, '“a”']", ("--served-model-name", "null", "~", "“a”")),
        ("v.yaml", "<<: {max_model_len: 1, seed: 1}\nmax-model-len: 2", ("--max-model-len=2", "--seed=1")),
        ("v.yaml", "hf-overrides.a: null", ("--hf-overrides.a=null",)),
        ("v.yaml", "hf-overrides.b: [1, x]", ('--hf-overrides.b=[1, "x"]',)),
        ("V.YAML", "revision: 1.10", ("--revision=1.10",)),
        ("c.toml", "[vllm]\nkv_cache_memory_bytes = 0x10\nseed = 1_0", ("--kv-cache-memory-bytes=16", "--seed=10")),
        ("c.toml", "[vllm]\n'hf-overrides.My-Key' = 1", ("--hf-overrides.My-Key=1",)),
        ("c.toml", "[vllm]\n'eplb-config.Window-Size' = 1", ("--eplb-config.window_size=1",)),
    ],
)  # fmt: skip
def test_vllm_flags(name: str, text: str, expected: tuple[str, ...]) -> None:
    assert flags(name, text) == expected


NESTED: dict[str, Any] = {"a": 1.1, "b": [1, "1", True], "c": 1e-5, "d": "2027-01-04T10:00:00Z", "no": {"1": 1000}}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("v.yaml", "hf-overrides: {a: 1.10, b: [1, !!str 1, true], c: 1e-5, d: 2027-01-04T10:00:00Z, no: {1: 1_000}}"),
        ("c.toml", "[vllm.hf_overrides]\na=1.10\nb=[1, '1', true]\nc = 1e-5\nd = 2027-01-04T10:00:00Z\nno.1 = 1_000"),
    ],
)  # fmt: skip
def test_nested_values_keep_their_json_types(name: str, text: str) -> None:
    assert flags(name, text) == (f"--hf-overrides={json.dumps(NESTED)}",)
    assert load(name, text).ambiguities == ()


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("v.yaml", "\nhf-overrides: {a: no}", ('--hf-overrides={"a": false}',)),
        ("v.yaml", "\nhf-overrides: {a: 2024_10}", ('--hf-overrides={"a": 202410}',)),
        ("v.yaml", "\nrevision: null", ()),
        ("c.toml", "\napi_key = 's3cret,s3cret2'", ()),
    ],
)
def test_ambiguous_values_keep_their_meaning_with_a_warning(
    name: str, text: str, expected: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    assert flags(name, text) == expected
    assert run("config", "--config", name) == 0
    warning = capsys.readouterr().err
    assert warning.startswith(f"elastic-daemon: warning: {name}:2: ") and "s3cret" not in warning


@pytest.mark.parametrize(
    "line",
    [
        "served-model-name: “large”",
        "served-model-name: [a, ‘b’]",
        "served-model-name: null",
        "served-model-name: ~",
        "model: «m»",
        "model: {a: b}",
        "hf-overrides: {“a”: 1}",
        "hf-overrides: {revision: 0123456}",
        "hf-overrides: {time: 12:30}",
        "hf-overrides: {a: 1, a: 2}",
        "enforce-eager: 1",
        "enforce-eager: 'false'",
        "seed: true",
        "cudagraph-capture-sizes: [1, yes]",
        "revision: [a, b]",
        "experimental: 2",
        "survive-loses: 2",
        "revision: a\x1b",
    ],
)
def test_invalid_yaml_is_rejected_with_its_line(line: str) -> None:
    assert error("v.yaml", f"port: 1\n{line}\n").startswith("v.yaml:2: ")


@pytest.mark.parametrize("line", ["```", "\tseed: 1", "seed:\xa01", "seed:1", "seed = 1"])
@pytest.mark.parametrize(("before", "after"), [("\n", ""), ("port: 1\n", "\nhost: a")])
def test_yaml_syntax_errors_name_the_line(line: str, before: str, after: str) -> None:
    message = error("v.yaml", before + line + after)
    assert message.startswith("v.yaml:2: ") or "line 2" in message


def test_yaml_error_points_to_a_no_break_space() -> None:
    assert "line 1 has a no-break space" in error("v.yaml", "seed:\xa01\nport: 1")


def test_recursive_alias_is_rejected() -> None:
    assert error("v.yaml", "hf-overrides: &a {b: *a}").startswith("v.yaml:1: ")


@pytest.mark.parametrize("line", ["seed = true", "enforce_eager = 1", "enforce_eager = 'true'", "survive_loses = 2"])
def test_invalid_toml_flag_is_rejected_with_its_line(line: str) -> None:
    assert error("c.toml", f"[vllm]\n{line}\n").startswith("c.toml:2: ")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("port", "port"),
        ("max-ranks", "MAX_RANKS"),
        ("max-model-len", "max_model_len"),
        ("max-model-len", "max-model-le"),
        ("enable-lora", "no-enable-lora"),
        ("eplb-config.window_size", "eplb_config.window_size"),
    ],
)
def test_duplicate_is_rejected_with_both_lines(first: str, second: str) -> None:
    value = "true" if "lora" in first else "4"
    message = error("v.yaml", f"\n{first}: {value}\n\n{second}: {value}\n")
    assert message.startswith("v.yaml:4: ") and message.endswith("2")
    if first not in ("port", "max-ranks"):
        message = error("c.toml", f"[vllm]\n'{first}' = {value}\n\n'{second}' = {value}\n")
        assert message.startswith("c.toml:4: ") and message.endswith("c.toml:2")


def test_typographic_quotes_in_a_variable_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"^ELASTIC_MODEL: "):
        SettingsSources({}, {"ELASTIC_MODEL": "“org/model”"}).load()


@pytest.mark.parametrize(
    ("arguments", "label", "hint"),
    [
        (("--config", "v.yaml"), "v.yaml:2: max-modl-len", "max_model_len"),
        (("--config", "c.toml"), "c.toml:2: vllm.max_modl_len", "max_model_len"),
        (("--config", "nested.toml"), "v.yaml:2: max-modl-len", "max_model_len"),
        (("--survive-loses", "2"), "flags of vLLM: --survive-loses", "survive_losses"),
    ],
)
def test_config_rejects_unknown_flags(
    arguments: tuple[str, ...], label: str, hint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("v.yaml").write_text("seed: 1\nmax-modl-len: 2\n")
    Path("c.toml").write_text("[vllm]\nmax_modl_len = 2\n")
    Path("nested.toml").write_text("[vllm]\nconfig = 'v.yaml'\n")
    assert run("config", *arguments) == 2
    message = capsys.readouterr().err
    assert message.startswith(f"elastic-daemon: {label}: ") and hint in message
