"""The health-check setting for NVIDIA's device plugin."""

from pathlib import Path

import pytest
import yaml

from tests.support.documents import ROOT
from watchdog.cli import main


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit, match=r"^0$"):
        main(["device-plugin", *arguments])
    return capsys.readouterr().out


def skipped(output: str) -> set[int]:
    [entry] = yaml.safe_load(output)
    assert entry["name"] == "DP_DISABLE_HEALTHCHECKS"
    return set(map(int, entry["value"].split(",")))


def test_documented_setting_is_current(capsys: pytest.CaptureFixture[str]) -> None:
    assert f"```yaml\n{run(capsys)}```" in (ROOT / "docs/watchdog.md").read_text()


def test_only_xids_that_leave_a_gpu_in_service_are_skipped(capsys: pytest.CaptureFixture[str]) -> None:
    xids = skipped(run(capsys))
    assert xids >= {48, 63, 94, 171}, "a contained memory error reports all of these"
    assert not xids & {64, 79, 95, 119, 140}, "fatal"
    assert not xids & {145, 154}, "the recovery action decides"
    assert max(xids) == 172, "later Xids have no documented action"


def test_overrides_apply(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    overrides = '[xid]\n92 = { class = "drain", count = 1 }\n48 = { alone = "exclude" }\n176 = { class = "ignore" }'
    (site := tmp_path / "site.toml").write_text(f"version = 1\n{overrides}\n")
    assert skipped(run(capsys, "--signals", str(site))) == skipped(run(capsys)) - {48, 92} | {176}
