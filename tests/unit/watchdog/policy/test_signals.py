"""The signal table: bundled entries, site overrides and validation."""

from datetime import date
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from watchdog.errors import SignalTableError
from watchdog.policy.signals import SignalClass, SignalTable, load_signal_table

TABLE = load_signal_table()


def test_every_entry_is_dated_and_sourced() -> None:
    for rule in TABLE.rules.values():
        assert rule.source in ("catalog", "nvml", "memory", "xids", "dcgm", "header", "header_excerpt", "project")
        assert rule.date >= date(2026, 1, 1)


def test_unlisted_numbers_have_a_rule() -> None:
    assert TABLE.rule("xid:7777").cls is SignalClass.SUSPECT
    assert TABLE.rule("xid:7777").signal == "xid:7777"
    assert TABLE.rule("recovery_action:99").cls is SignalClass.DRAIN
    with pytest.raises(KeyError):
        TABLE.rule("nonsense")


def load_overrides(tmp_path: Path, text: str) -> SignalTable:
    (site := tmp_path / "site.toml").write_text(f"version = 1\n{text}\n")
    return load_signal_table(site)


def test_class_for_other_xids_applies_to_covered_xids(tmp_path: Path) -> None:
    table = load_overrides(tmp_path, '[xid]\n169 = { class = "ignore" }\nother = { class = "exclude", name = "odd" }')
    assert {table.rule(f"xid:{number}").cls for number in (8, 167, 171, 186, 7777)} == {SignalClass.EXCLUDE}
    assert table.rule("xid:167").name == TABLE.rule("xid:167").name
    assert table.rule("xid:169").cls is SignalClass.IGNORE
    for number in (13, 43, 45, 63, 121, 145):
        assert table.rule(f"xid:{number}") == TABLE.rule(f"xid:{number}")
    table = load_overrides(tmp_path, '[xid]\nother = { class = "exclude", covers = [] }')
    assert table.rule("xid:167") == TABLE.rule("xid:167")


def test_covered_signals_inherit_class_but_not_threshold(tmp_path: Path) -> None:
    table = load_overrides(
        tmp_path,
        '[signal]\ndriver_error = { class = "ignore" }\n'
        'nvlink_error_rate = { class = "suspect", threshold = 9000, hold_s = 5 }',
    )
    assert table.rule("driver_unusable").cls is SignalClass.IGNORE
    rule = table.rule("nvlink_recovery_rate")
    assert (rule.cls, rule.hold_s, rule.threshold) == (SignalClass.SUSPECT, 5, 10)
    table = load_overrides(tmp_path, "[signal]\ndriver_error = { hold_s = 0 }")
    assert table.rule("driver_unusable") == TABLE.rule("driver_unusable"), "only a class is inherited"


@pytest.mark.parametrize(("covers", "reason"), [("[7777]", "it covers 7777, which has no entry"), ("8", "a list")])
def test_covers_must_list_existing_entries(tmp_path: Path, covers: str, reason: str) -> None:
    with pytest.raises(SignalTableError, match=f":3: .*{reason}"):
        load_overrides(tmp_path, f"[xid]\nother = {{ covers = {covers} }}")


def test_count_without_effect_is_a_warning(tmp_path: Path) -> None:
    table = load_overrides(
        tmp_path, '[xid]\n74 = { count = 1 }\n154 = { count = 1 }\n146 = { class = "drain", count = 1 }'
    )
    (warning,) = table.warnings
    assert (
        warning.startswith(f"{tmp_path}/site.toml:4: [xid] 154: ") and "`re-read`" in warning and "`count`" in warning
    )
    assert TABLE.warnings == ()


@pytest.mark.parametrize("xid", [121, *range(144, 151)])
def test_link_xid_drains_if_site_sets_count_or_window(tmp_path: Path, xid: int) -> None:
    for fields in ("count = 1", "window_s = 600"):
        table = load_overrides(tmp_path, f"[xid]\n{xid} = {{ {fields} }}")
        assert (table.rule(f"xid:{xid}").cls, table.warnings) == (SignalClass.DRAIN, ())
    for fields in ('name = "link"', 'class = "suspect", window_s = 600'):
        assert (
            load_overrides(tmp_path, f"[xid]\n{xid} = {{ {fields} }}").rule(f"xid:{xid}").cls is not SignalClass.DRAIN
        )


def test_site_changes_single_fields(tmp_path: Path) -> None:
    site = tmp_path / "site.toml"
    site.write_text(
        'version = 1\n[sources]\nfleet = { date = 2027-01-02, title = "our fleet" }\n'
        '[xid]\n109 = { class = "drain", source = "fleet" }\n500 = { class = "ignore", name = "known noise" }\n'
        "[signal]\npcie_replay_rate = { threshold = 7.5 }\n"
    )
    table = load_signal_table(site)
    assert table.rule("xid:109").cls is SignalClass.DRAIN
    assert table.rule("xid:109").name == TABLE.rule("xid:109").name
    assert table.rule("xid:109").date == date(2027, 1, 2)
    assert table.rule("xid:500").cls is SignalClass.IGNORE
    assert table.rule("xid:500").source == "site.toml"
    assert table.threshold("pcie_replay_rate") == 7.5
    assert table.rule("pcie_replay_rate").hold_s == TABLE.rule("pcie_replay_rate").hold_s
    assert table.rule("xid:79") == TABLE.rule("xid:79")


@pytest.mark.parametrize(
    ("text", "line", "reason"),
    [
        ("version = 1\n[xid]\n79 = { class = }", 3, "Invalid value"),
        ("version = 2", 1, "version = 1 expected"),
        ("version = true", 1, "version = 1 expected"),
        ("", 1, "add the line `version = 1`"),
        ("[xid]\n13 = { class = 'ignore' }\nversion = 1", 1, "add the line `version = 1`"),
        ("version = 1\n[xid]\n79 = { name = 1.10 }", 3, "non-empty string"),
        ("version = 1\n# \u2028\n[xid]\n79 = { hold_s = 1, hold-s = 2 }", 4, "given twice"),
        ("version = 1\n\n[xid]\n13 = { class = 'ignore' }\n79 = { class = 'foo' }", 5, "unknown class 'foo'"),
        ("version = 1\n[xid.79]\n# comment\nhold_s = -1", 4, "at least 0"),
        ("version = 1\n[xid]\n79 = { hold_s = true }", 3, "hold_s must be a number"),
        ("version = 1\n[xid]\n79 = { hold_s = nan }", 3, "hold_s must be a number"),
        ("version = 1\n[xid]\n79 = { count = 1.5 }", 3, "count must be an integer"),
        ("version = 1\n[xid]\n79 = { colour = 1 }", 3, "unknown field 'colour'"),
        ("version = 1\n[xid]\n79 = 'drain'", 3, "must be a table"),
        ("version = 1\n[xid]\nfoo = { class = 'drain' }", 3, "a number or `other`"),
        ("version = 1\n[xid]\n500 = { name = 'x' }", 3, "needs a `class`"),
        ("version = 1\n[xid]\n79 = { source = 'nobody' }", 3, "unknown source 'nobody'"),
        ("version = 1\n[xid]\n79 = { class = 'companions' }", 3, "needs `companions"),
        ("version = 1\n[xid]\n48 = { companions = ['a'] }", 3, "list of Xids"),
        ("version = 1\n[xid]\n48 = { alone = 're-read' }", 3, "`alone` cannot be"),
        ("version = 1\n[recovery_action]\n1 = { class = 're-read' }", 3, "`re-read`"),
        ("version = 1\n[signal]\nfoo = { class = 'drain' }", 3, "no such signal"),
        ("version = 1\n[sources]\nmine = { title = 'x' }", 3, "needs a `date"),
        ("version = 1\nxid = 3", 2, "must be a table"),
        ("version = 1\n\n[foo]", 3, "unknown section"),
    ],
)
def test_refuses_with_line_and_reason(tmp_path: Path, text: str, line: int, reason: str) -> None:
    site = tmp_path / "site.toml"
    site.write_text(text)
    with pytest.raises(SignalTableError) as error:
        load_signal_table(site)
    assert str(error.value).startswith(f"{site}:{line}: ")
    assert reason in str(error.value)


def test_missing_and_binary_files(tmp_path: Path) -> None:
    with pytest.raises(SignalTableError, match="No such file"):
        load_signal_table(tmp_path / "none.toml")
    (tmp_path / "binary.toml").write_bytes(b"\x89PNG")
    with pytest.raises(SignalTableError, match="not UTF-8"):
        load_signal_table(tmp_path / "binary.toml")


@given(st.text(max_size=200))
def test_any_text_is_accepted_or_rejected_cleanly(tmp_path_factory: pytest.TempPathFactory, text: str) -> None:
    site = tmp_path_factory.getbasetemp() / "any.toml"
    site.write_text("version = 1\n" + text, encoding="utf-8", errors="replace")
    try:
        load_signal_table(site)
    except SignalTableError as error:
        assert str(error).startswith(f"{site}:")
