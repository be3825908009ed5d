"""Print passed, failed and skipped counts per stage from the JUnit reports that scripts/test.sh writes.

Skips whose reason is not in .ci/allowed-skips.txt are listed above the counts, as is the number of tests that wait
for another turn.
"""

import argparse
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

from tests.support.turns import WAITING

ALLOWLIST = Path(__file__).resolve().parents[2] / ".ci" / "allowed-skips.txt"
ROW = "{:<32}{:>8}{:>8}{:>9}{:>9}"


@dataclass
class StageResult:
    """The outcome of one pytest run. `skips` counts the skipped tests by reason; `files` has seconds by module."""

    name: str
    seconds: float
    passed: int = 0
    failed: int = 0
    skips: Counter[str] = field(default_factory=Counter)
    files: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))


def read_report(path: Path) -> StageResult:
    root = ElementTree.parse(path).getroot()
    seconds = sum(float(suite.get("time", 0)) for suite in root.iter("testsuite"))
    result = StageResult(f"{path.parent.name} {path.stem}", seconds)
    for case in root.iter("testcase"):
        result.files[case.get("classname", "")] += float(case.get("time", 0))
        if case.find("failure") is not None or case.find("error") is not None:
            result.failed += 1
        elif (skipped := case.find("skipped")) is not None:
            result.skips[_skip_reason(skipped)] += 1
        else:
            result.passed += 1
    return result


def _skip_reason(skipped: ElementTree.Element) -> str:
    message = skipped.get("message", "")
    if message != "collection skipped":
        return message
    # For a module that skips itself, pytest reports the repr of (file, line, "Skipped: REASON").
    return (skipped.text or "").partition("Skipped: ")[2][:-2]


def read_allowlist(path: Path) -> list[str]:
    return [line for line in map(str.strip, path.read_text().splitlines()) if line and not line.startswith("#")]


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="+", type=Path, metavar="DIRECTORY", help="the reports of one suite")
    parser.add_argument(
        "--strict",
        action="store_true",
        help="exit with status 1 on a failed test, a skip that is not allowed, or a suite without a passed test",
    )
    parser.add_argument("--slowest", type=int, default=0, metavar="N", help="also list the N slowest test files")
    args = parser.parse_args(argv)
    allowed = read_allowlist(ALLOWLIST)

    results, problems = [], []
    for suite in args.suites:
        stages = [read_report(path) for path in sorted(suite.glob("*.xml"), key=lambda path: path.stat().st_mtime)]
        if not any(stage.passed for stage in stages):
            problems.append(f"{suite.name}: no test passed")
        results += stages
    problems += [
        f"{result.name}: {count} skipped for a reason that is not in .ci/{ALLOWLIST.name}: {reason}"
        for result in results
        for reason, count in result.skips.items()
        if not any(fnmatchcase(reason, pattern) for pattern in allowed)
    ]

    files = [(seconds, result.name, module) for result in results for module, seconds in result.files.items()]
    for seconds, stage, module in sorted(files, reverse=True)[: args.slowest]:
        print(f"{seconds:5.0f} s  {stage:<22}{module}")
    for reason, count in sorted(sum((result.skips for result in results), Counter()).items()):
        if reason.startswith(WAITING):
            print(f"{count} tests wait for turn {reason.removeprefix(WAITING)}")
    for problem in problems:
        print("error:" if args.strict else "note:", problem)
    print(ROW.format("stage", "passed", "failed", "skipped", "seconds"))
    for result in results:
        print(ROW.format(result.name, result.passed, result.failed, result.skips.total(), round(result.seconds)))
    return int(args.strict and (bool(problems) or any(result.failed for result in results)))


if __name__ == "__main__":
    sys.exit(main())
