"""The overview in `accept_or_refuse.py` leads to every place where `serve` refuses a configuration."""

import ast
import re

from tests.support.documents import ROOT

PACKAGE = ROOT / "elastic_daemon"
OVERVIEW = PACKAGE / "vllm_compat/config/accept_or_refuse.py"

NOT_CHECKS_OF_SERVE = (
    *("cli/client.py", "cli/drill/", "cli/plan/", "checkpoint/size/", "gateway/"),  # other commands
    *("node/processes/launcher.py", "node/zygote/process.py"),  # the protocol of the zygote
    "errors.py",  # a missing package
)

REFUSAL = re.compile(r"^ *raise .*ConfigError", re.MULTILINE)


def listed_paths() -> list[str]:
    docstring = ast.get_docstring(ast.parse(OVERVIEW.read_text(encoding="utf-8")))
    return re.findall(r"`(?!elastic_daemon/)([\w/]+(?:/|\.py))`", docstring)


def test_the_listed_paths_exist() -> None:
    assert not [path for path in listed_paths() if not (PACKAGE / path).exists()]


def test_every_refusal_is_listed() -> None:
    files = (path for path in PACKAGE.rglob("*.py") if REFUSAL.search(path.read_text(encoding="utf-8")))
    refusing = {str(path.relative_to(PACKAGE)) for path in files}
    assert str(OVERVIEW.relative_to(PACKAGE)) in refusing
    known = (*listed_paths(), *NOT_CHECKS_OF_SERVE)
    unlisted = {path for path in refusing if not path.startswith(known)}
    assert not unlisted, f"move the check to a stage in {OVERVIEW.name}, or list its file there"
