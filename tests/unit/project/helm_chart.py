"""Renders the Helm chart, and finds objects in the result."""

import subprocess
from functools import cache
from typing import Any

import yaml

from tests.support.documents import ROOT
from tests.support.tools import require

CHART = ROOT / "deploy" / "helm" / "elastic-daemon"
SINGLE = "image.repository=registry.example:5000/elastic-daemon,model=org/model,gpus=8"
MULTI = f"{SINGLE},gpus=24,gpusPerNode=8"
AUTOSCALED = f"{MULTI},gpus=32,autoscale.mode=on,autoscale.minGpus=16"


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    require("helm")
    return subprocess.run(["helm", *arguments], capture_output=True, text=True, timeout=60, check=False, cwd=ROOT)


@cache
def render(values: str) -> list[dict[str, Any]]:
    result = helm("template", "llm", str(CHART), "--namespace", "ns", "--set", values)
    assert result.returncode == 0, result.stderr
    return [resource for resource in yaml.safe_load_all(result.stdout) if resource]


def of_kind(values: str, kind: str) -> list[dict[str, Any]]:
    return [resource for resource in render(values) if resource["kind"] == kind]


def pods(values: str) -> dict[str, dict[str, Any]]:
    """Return the pods and pod templates by component."""
    templates = [resource["spec"]["template"] for kind in ("Deployment", "Job") for resource in of_kind(values, kind)]
    return {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in templates + of_kind(values, "Pod")}


def container_of(pod: dict[str, Any]) -> dict[str, Any]:
    [container] = pod["spec"]["containers"]
    return container
