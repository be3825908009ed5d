"""User-written files in the encodings and line endings that editors, shells and Windows produce."""

import codecs
from pathlib import Path

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.sources import SettingsSources
from watchdog.errors import SignalTableError
from watchdog.policy.signals import SignalClass, load_signal_table
from watchdog.system.text_files import TextFileError, parse_toml

ENCODINGS = {
    "as it is": lambda text: text.encode(),
    "byte order mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "UTF-16, as PowerShell writes it": lambda text: text.encode("utf-16"),
    "UTF-16, big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "Windows line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "line ends of old Macs": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.removesuffix("\n").encode(),
}

SETTINGS = """\
# größe
Data-Parallel-Size = "6"
DEVICE = "CPU"
hold_timeout = 7
[VLLM]
Max_Model_Len = 64
"""


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_settings_and_keys(tmp_path: Path, encoding: str) -> None:
    (file := tmp_path / "c.toml").write_bytes(ENCODINGS[encoding](SETTINGS))
    (keys := tmp_path / "keys").write_bytes(ENCODINGS[encoding]("# ours\nfirst\n  second \n"))
    loaded = SettingsSources({"config": file, "api_key_file": str(keys)}, {}).load()
    settings = loaded.settings
    assert (settings.data_parallel_size, settings.device, settings.hold_timeout) == (6, "cpu", 7.0)
    assert settings.vllm == {"max_model_len": 64}
    assert settings.api_key == ("first", "second")
    assert loaded.explicit["vllm.max_model_len"].origin == f"{file}:6"


SIGNALS = """\
Version = "1"
[sources]
Ours = { date = "2026-05-04" }
[XID]
13 = { Class = "Exclude", hold-s = "2.5", source = "Ours" }
"94" = { class = "companions", companions = ["63", 48] }
[signal]
Driver_Slow = { class = "IGNORE" }
"""


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_signals(tmp_path: Path, encoding: str) -> None:
    (file := tmp_path / "s.toml").write_bytes(ENCODINGS[encoding](SIGNALS))
    table = load_signal_table(file)
    rule = table.rule("xid:13")
    assert (rule.cls, rule.hold_s, str(rule.date)) == (SignalClass.EXCLUDE, 2.5, "2026-05-04")
    assert table.rule("xid:94").companions == ("xid:63", "xid:48")
    assert table.rule("driver_slow").cls is SignalClass.IGNORE


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_code_page_is_not_guessed(tmp_path: Path, mark: bytes) -> None:
    (file := tmp_path / "f").write_bytes(mark + "port = 1\nmodel = 'größe'\n".encode("cp1252"))
    with pytest.raises(ConfigError, match=rf"^{file}: not UTF-8 \(byte 0xf6 in line 2\)"):
        SettingsSources({"config": file}, {}).load()
    with pytest.raises(ConfigError, match=rf"^--api-key-file: .*{file}.*not UTF-8"):
        SettingsSources({"api_key_file": file}, {}).load()
    with pytest.raises(SignalTableError, match=rf"^{file}:2: not UTF-8"):
        load_signal_table(file)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("host = “::1”", "LEFT DOUBLE QUOTATION MARK"),
        ("port\N{NO-BREAK SPACE}= 3", "NO-BREAK SPACE"),
        ("host = localhost", ""),
        ("port = = 3", ""),
    ],
)
def test_toml_errors_have_a_position_and_name_a_lookalike_character(line: str, cause: str) -> None:
    with pytest.raises(TextFileError, match=r"\(at line 2, column \d+\)") as error:
        parse_toml(f"a = 1\n{line}\nb = 2\n")
    assert error.value.line == 2
    assert str(error.value).endswith(cause or ")")
