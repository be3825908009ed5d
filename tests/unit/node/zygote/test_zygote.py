"""The zygote's replies when vLLM is unusable, and GPU selection in its forks. End-to-end tests cover the rest."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.zygote.fork_rank import select_gpu
from elastic_daemon.settings.schema import Device
from elastic_daemon.vllm_compat.devices import choose_device
from elastic_daemon.vllm_compat.versions import V0_32
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.zygote_messages import Configure, FromZygote, Reap, ToZygote, ZygoteError
from tests.support.documents import ROOT

pytestmark = pytest.mark.long


def get_replies(site: Path, *requests: ToZygote) -> list[FromZygote | None]:
    """Return the replies of a zygote whose modules in `site` shadow the installed ones."""
    client_end, zygote_end = socket.socketpair()
    client_end.settimeout(60)
    process = subprocess.Popen(
        [sys.executable, "-m", "elastic_daemon.node.zygote.process", str(zygote_end.fileno()), str(os.getpid())],
        pass_fds=[zygote_end.fileno()],
        env={**os.environ, "PYTHONPATH": f"{site}:{ROOT}"},
    )
    zygote_end.close()
    try:
        received, decoder = [], Decoder[FromZygote](FromZygote)
        with client_end, client_end.makefile("rb") as stream:
            for request in requests:
                client_end.sendall(encode(request))
                received.append(decoder.decode(stream.readline()))
        assert process.wait(60) == 0, "the zygote exits when the connection closes"
        return received
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize(
    ("vllm", "message"),
    [
        ("__version__ = '0.1.0+cpu'", rf"vLLM {V0_32} .* has 0\.1\.0\+cpu"),
        ("raise ModuleNotFoundError(\"No module named 'vllm'\")", r"No module named 'vllm'.*elastic-install cuda"),
        (f"__version__ = '{V0_32}'", r"'vllm' is not a package.*elastic-install cpu"),
    ],
    ids=["another version", "not installed", "incomplete"],
)
def test_import_error_is_the_reply_to_every_request(tmp_path: Path, vllm: str, message: str) -> None:
    (tmp_path / "vllm.py").write_text(vllm)
    (tmp_path / "setproctitle.py").write_text("raise ImportError('comes with vLLM')")
    first, second = get_replies(tmp_path, Configure((), 2, 2, 1, Device.CPU, 1), Reap(1))
    assert isinstance(first, ZygoteError)
    assert (first.exit_code, second) == (ConfigError.exit_code, first)
    assert re.search(message, first.error), first.error
    assert "\n" not in first.error


MIG = "MIG-b9f0d6f1-8a4e-5c55-a1f7-3c8c2d5a6e10"


@pytest.mark.parametrize(
    ("uuid", "index", "visible", "chosen"),
    [
        ("GPU-c", 0, None, (0, {"CUDA_VISIBLE_DEVICES": "GPU-c"})),
        ("GPU-c", 2, "0,1,2,3", (0, {"CUDA_VISIBLE_DEVICES": "GPU-c"})),
        (MIG, 1, "GPU-a", (0, {"CUDA_VISIBLE_DEVICES": MIG})),
        (None, 2, None, (2, {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"})),
        (None, 1, "4,5", (1, {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"})),
        (None, 1, "", (1, {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"})),
        (None, 1, f"GPU-a, {MIG}", (0, {"CUDA_VISIBLE_DEVICES": MIG})),
        (None, 2, f"GPU-a,{MIG}", (2, {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"})),
    ],
    ids=["uuid", "uuid overrides", "MIG", "by index", "index among visible", "empty", "by name", "too few names"],
)
def test_choose_device(uuid: str | None, index: int, visible: str | None, chosen: tuple[int, dict[str, str]]) -> None:
    assert choose_device(uuid, index, visible) == chosen


def test_select_gpu_sets_visible_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "FASTEST_FIRST")
    assert select_gpu("GPU-c", 3) == 0
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "GPU-c"
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    assert select_gpu(None, 3) == 3
    assert (os.environ["CUDA_VISIBLE_DEVICES"], os.environ["CUDA_DEVICE_ORDER"]) == ("0,1,2,3", "PCI_BUS_ID")


@pytest.mark.parametrize(
    ("ranks_per_gpu", "given", "channels"), [(1, None, None), (4, None, "8"), (4, "2", "2"), (40, None, "1")]
)
def test_ranks_sharing_a_gpu_limit_nccl_channels(monkeypatch, ranks_per_gpu, given, channels):
    monkeypatch.setattr(os, "environ", {"NCCL_MAX_NCHANNELS": given} if given else {})
    select_gpu("GPU-c", 0, ranks_per_gpu)
    assert os.environ.get("NCCL_MAX_NCHANNELS") == channels
