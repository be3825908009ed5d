"""The arithmetic and the guards of `make test-kubernetes`."""

import json
import math
import re

import pytest

from bench.kubernetes import cluster, command, load
from bench.kubernetes.cluster import Cluster, Failure, Pod
from bench.kubernetes.load import Request
from bench.kubernetes.report import Result, outage
from elastic_daemon import __version__
from elastic_daemon.cli.drill.report import StreamResult
from tests.support.documents import ROOT


def served(started, wait=0.1, pause=0.0, wrong=False):
    return Request(started, started + wait, started + wait + 1, pause, None, wrong)


def failed(started, last=None):
    return Request(started, last, last, 0.0, "ReadTimeout", False)


def failures(requests):
    return Result("case", 20, requests).failures()


@pytest.mark.parametrize(
    ("requests", "seconds"),
    [
        ([served(0), served(1, wait=3), served(2, wait=2.5)], 3),
        ([served(0, wait=30), served(1)], 1.1),  # one slow request is not an outage
        ([served(12), failed(1), failed(5), served(0)], 11.1),
        ([failed(0, last=4), served(1), served(9)], 5.1),
        ([served(0), failed(1)], math.inf),
    ],
)
def test_outage(requests, seconds):
    assert outage(requests) == pytest.approx(seconds)


def test_met_target():
    assert not failures([served(0), served(1, wait=19, pause=19)])


@pytest.mark.parametrize(
    "requests",
    [
        [],
        [served(0, wrong=True)],
        [served(0, pause=21)],
        [served(0, wait=21)],
        [failed(0), served(1)],
    ],
)
def test_missed_targets(requests):
    assert failures(requests)


@pytest.mark.parametrize(
    ("text", "error", "wrong"), [(" 2 3", None, False), (" 2", None, True), (" 2", "cut", False), (" 3", "cut", True)]
)
def test_tokens_are_checked_even_in_a_failed_stream(text, error, wrong):
    stream = StreamResult("", tuple(text.encode()), text, None, None, error, 0, 1, (0.5,))
    assert load.judge(stream, " 2 3", 4).wrong is wrong


def test_a_terminating_pod_is_not_ready():
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    pod = {"metadata": {"name": "a"}, "spec": {"containers": [{"image": "i"}]}, "status": status}
    assert Pod.parse(pod).ready
    assert not Pod.parse(pod | {"metadata": {"name": "a", "deletionTimestamp": "now"}}).ready


@pytest.mark.parametrize(
    "argv", [["--image=i:1"], ["--image=i:1", "--context="], ["--context=c", "--image=registry:5000/i"]]
)
def test_refused_arguments(argv):
    with pytest.raises(SystemExit) as exit_:
        command.make_parser().parse_args(argv)
    assert exit_.value.code == 2


@pytest.fixture
def commands(monkeypatch):
    seen = []
    monkeypatch.setattr(cluster, "run", lambda *command, stdin=None: seen.append(command) or json.dumps({"items": []}))
    return seen


def test_a_failed_case_undoes_its_fault_and_deletes_its_namespace(commands):
    target = Cluster("disposable", "i:1", "faults")
    with pytest.raises(Failure), target.own_namespace(), target.fault("power-off", "power-on", "node"):
        target.helm("test", "blue")
        raise Failure
    assert commands[-2] == ("faults", "power-on", "node")
    assert commands[-1][-3:] == ("delete", "namespace", target.namespace)
    assert all({"--context=disposable", "--kube-context=disposable"} & set(c) for c in commands if c[0] != "faults")


def test_too_few_nodes_are_refused(commands):
    with pytest.raises(Failure):
        Cluster("disposable", "i:1").find_nodes()


def test_the_image_has_the_versions_of_the_package_and_its_setup():
    dockerfile, setup = ((ROOT / name).read_text(encoding="utf-8") for name in ("Dockerfile", "scripts/setup.sh"))
    assert re.findall(r"^ARG VERSION=(.*)", dockerfile, re.M) == [__version__]
    assert re.findall(r"torch==(.*)\+cpu", dockerfile) == re.findall(r"^TORCH_VERSION=(.*)", setup, re.M)
