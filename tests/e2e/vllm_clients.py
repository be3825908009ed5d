"""Run the `vllm` client commands that the manual names against a daemon with the bundled model."""

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path

from elastic_daemon.settings.schema import BUNDLED_MODEL


def assert_client_works(
    command: str, bin_dir: Path, url: str, directory: Path, env: Mapping[str, str] | None = None
) -> None:
    """`command` is `chat`, `complete` or `bench`."""

    def run(*arguments: str) -> str:
        result = subprocess.run(
            [bin_dir / "vllm", command, *arguments], cwd=directory, env=env, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    if command == "bench":
        run(
            *("serve", "--base-url", url, "--model", "tiny-moe", "--tokenizer", str(BUNDLED_MODEL)),
            *("--num-prompts", "4", "--random-input-len", "8", "--random-output-len", "4"),
            *("--save-result", "--result-filename", "bench.json"),
        )
        assert json.loads((directory / "bench.json").read_text())["completed"] == 4
    else:
        assert "1113" in run("--url", f"{url}/v1", "--quick", "add 384 + 729" + " =" * (command == "complete"))
