"""Key files: decoration is rejected, ambiguous lines cause a warning, and real keys pass."""

import base64
from pathlib import Path
from random import Random

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.key_file import parse_key_file
from elastic_daemon.settings.sources import SettingsSources

NOT_KEYS = [
    "----", "====", "***", "{", "},", "|---|", "```", "```text", "~~~", "//old", "//sk-s3cret", "/*old*/", "<!--old-->",
    "[keys]", "Keys:", "==Keys==", "**Keys**", "<your-key-here>", "ELASTIC_API_KEY=sk-s3cret", "ELASTIC_API_KEY=",
    'api_key="s3cret"', "api-key:s3cret", "KEY=s3cret", "TEAM_A=s3cret", "export KEY=s3cret", "key = s3cret", "${KEY}",
    "$API_KEY", "sk-s3cret # Alice", "- sk-s3cret", "“sk-s3cret”", "sk-s3cret\u200b", "sk-s3cret\x0csk-b",
]  # fmt: skip


@pytest.mark.parametrize("setting", ["api_key_file", "admin_key_file"])
@pytest.mark.parametrize("line", NOT_KEYS)
def test_line_is_rejected_by_number(tmp_path: Path, setting: str, line: str) -> None:
    (file := tmp_path / "f").write_text(f"# ours\n\n{line}\n", encoding="utf-8")
    with pytest.raises(ConfigError, match=f"{file}:3: ") as error:
        SettingsSources({setting: file}, {}).load()
    assert "s3cret" not in str(error.value)


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("Keys\n----\nsk-a", [1, 2]),
        ("Production\n==========\nsk-a", [1, 2]),
        ("Keys\n\nsk-a", [1]),
        ("api_key\nsk-a", [1]),
        ("sk-a\n----\nsk-b", [2]),
        ("```\nsk-a\n```", [1, 3]),
    ],
)
def test_headings_and_rules_are_rejected(text: str, lines: list[int]) -> None:
    assert list(parse_key_file(text).errors) == lines


@pytest.mark.parametrize(
    "text", ["Keys", "Alice\nsk-a", "key\nsk-a", "sk-a,sk-b", "sk-a#Alice", "alice=sk-a", ";old", "`sk-a`", "!@$%^&*"]
)
def test_ambiguous_line_is_a_key_with_a_warning(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "f").write_text(text)
    loaded = SettingsSources({"api_key_file": file}, {}).load()
    assert loaded.settings.api_key == tuple(text.split())
    (warning,) = loaded.ambiguities
    assert warning.startswith(f"{file}:1: ") and "sk-" not in warning


@pytest.mark.parametrize("text", ["a", "1", "key", "EMPTY", "secret", "one\ntwo", "token-abc123", "YWJj==", "user:pw"])
def test_short_keys_pass_silently(text: str) -> None:
    key_file = parse_key_file(text)
    assert (list(key_file.keys.values()), key_file.errors, key_file.warnings) == (text.split(), {}, {})


@pytest.mark.parametrize("encode", [base64.b64encode, base64.urlsafe_b64encode, base64.b32encode, base64.b16encode])
def test_generated_keys_are_never_rejected(encode) -> None:
    random = Random(0)
    keys = [encode(start + random.randbytes(size)) for start in (b"", b"\xff\xff") for size in range(12, 49)]
    keys += [encode(random.randbytes(16)) for _ in range(2000)]
    assert parse_key_file(b"\n".join(keys).decode()).errors == {}
