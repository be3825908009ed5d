"""What NCCL, vLLM and torch get from the simulated driver when a process starts on a node that has lost a GPU."""

from importlib.util import find_spec
from pathlib import Path

import pynvml
import pytest

from elastic_daemon.rank.distributed.nccl_gpus import restore_gpu_indices
from elastic_daemon.vllm_compat.devices import GpuInfo
from tests.contract.watchdog.nvml_child import NvmlChild, NvmlError
from watchdog.simulator import create, driver_environment

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.usefixtures("driver_library")]

RANK = """
import ctypes, structlog, subprocess
from elastic_daemon.vllm_compat import devices as gpu_survey
from elastic_daemon.rank.distributed.nccl_gpus import stable_nvml_indices
structlog.configure(logger_factory=structlog.ReturnLoggerFactory())

def table():
    '''The questions of NCCL: the bus of each GPU, and what pairs say.'''
    library, count, words = ctypes.CDLL("libnvidia-ml.so.1"), ctypes.c_uint(), [ctypes.c_int(), ctypes.c_int()]
    def ask(name, *arguments):
        n._nvmlCheckReturn(library[name](*arguments))
    ask("nvmlInit_v2")
    ask("nvmlDeviceGetCount_v2", ctypes.byref(count))
    handles, said = [ctypes.c_void_p() for _ in range(count.value)], set()
    for index, handle in enumerate(handles):
        ask("nvmlDeviceGetHandleByIndex", index, ctypes.byref(handle))
        ask("nvmlDeviceGetCudaComputeCapability", handle, *map(ctypes.byref, words))
    for one in handles:
        for other in handles:
            ask("nvmlDeviceGetP2PStatus", one, other, 0, ctypes.byref(words[0]))
            said.add(words[0].value)
    infos = [n.nvmlPciInfo_t() for _ in handles]
    codes = [library.nvmlDeviceGetPciInfo_v3(one, ctypes.byref(info)) for one, info in zip(handles, infos)]
    return [[None if code else info.bus for code, info in zip(codes, infos)], sorted(said)]

def nccl(path):
    '''Its own code for them, which it does not export. Returns ncclResult_t.'''
    lines = [line.split() for line in subprocess.check_output(["nm", "--defined-only", path], text=True).splitlines()]
    places = {line[-1]: int(line[0], 16) for line in lines}
    base = ctypes.cast(ctypes.CDLL(path).ncclGetVersion, ctypes.c_void_p).value - places["ncclGetVersion"]
    return ctypes.CFUNCTYPE(ctypes.c_int)(base + places["_Z25ncclNvmlEnsureInitializedv"])()

def prepared(ask, *arguments):
    with stable_nvml_indices():
        return ask(*arguments)
"""

ZYGOTE = """
import torch
from vllm.third_party import pynvml as theirs
from elastic_daemon.vllm_compat.imports import lost_gpus
def minor(find, *names):
    theirs.nvmlInit()
    try:
        return [theirs.nvmlDeviceGetMinorNumber(find(name)) for name in names]
    finally:
        theirs.nvmlShutdown()
"""

FAULTS = {
    "listed": lambda simulator: simulator.lose(1, listed=True),
    "to be reset": lambda simulator: simulator.reset_required(1),
}


@pytest.fixture
def rank(simulator, tmp_path):
    with NvmlChild(driver_environment(tmp_path), start=False) as child:
        child(RANK)
        yield child


@pytest.mark.parametrize(("fault", "buses"), [("listed", [1, None, 3, 4]), ("to be reset", [1, 2, 3, 4])])
def test_nccl_gets_a_response_for_each_gpu(simulator, rank, fault, buses):
    FAULTS[fault](simulator)
    assert rank("prepared(table)") == [buses, [pynvml.NVML_P2P_STATUS_OK]]
    with pytest.raises(NvmlError):  # Other callers still get the real error.
        rank("table()")


@pytest.mark.parametrize("fault", FAULTS)
def test_real_nccl_library_initializes(simulator, rank, tmp_path, fault):
    if not (find_spec("nvidia") and (package := find_spec("nvidia.nccl"))):
        pytest.skip("NCCL comes with torch's build for CUDA")
    path = str(Path(next(iter(package.submodule_search_locations)), "lib", "libnccl.so.2"))
    FAULTS[fault](simulator)
    assert rank(f"prepared(nccl, {path!r})") == 0
    with NvmlChild(driver_environment(tmp_path), start=False) as plain:
        plain(RANK)
        assert plain(f"nccl({path!r})") != 0, "this NCCL needs no placeholders"


def test_gpus_keep_their_indices_when_one_disappears(simulator, rank):
    rank("gpu_survey.initial_pci_addresses()")
    simulator.lose(1)
    assert rank("prepared(table)")[0] == [1, None, 3, 4]


def test_gpus_keep_their_indices_when_one_appears(simulator, rank):
    simulator.lose(1)
    rank("gpu_survey.initial_pci_addresses()")
    simulator.replace(1)
    assert rank("prepared(table)")[0] == [1, 3, 4, 2]


def test_placeholder_reports_the_same_topology_as_other_gpus(tmp_path):
    """The replacement's rank will see the real GPU's topology, and both sides must choose the same transport."""
    with create(tmp_path, gpus=3, nvlinks=0) as simulator, NvmlChild(driver_environment(tmp_path), start=False) as rank:
        rank(RANK)
        simulator.lose(0, listed=True)
        assert rank("prepared(table)") == [[None, 2, 3], [pynvml.NVML_P2P_STATUS_NOT_SUPPORTED]]


def test_nothing_is_patched_on_a_healthy_node(rank):
    address = 'ctypes.cast(ctypes.CDLL("libnvidia-ml.so.1").nvmlDeviceGetHandleByIndex, ctypes.c_void_p).value'
    assert rank(f"prepared(lambda: {address})") == rank(address)


@pytest.mark.parametrize(
    ("first", "now", "then"),
    [
        ("a-c-", "a-cd", "a-cd"),
        ("a-c-", "abcd", "abcd"),
        ("a-cd", "abd", "ab-d"),
        ("ac", "a-c", "ac"),
        ("", "ab", "ab"),
    ],
)
def test_indices(first, now, then):
    gpus = [None if slot == "-" else GpuInfo(slot, slot, (9, 0), None) for slot in now]
    table = restore_gpu_indices([None if slot == "-" else slot for slot in first], gpus)
    assert "".join(gpu.pci_address if gpu else "-" for gpu in table) == then


def test_forks_see_a_replacement_after_torch_has_counted_gpus(simulator, rank):
    rank("[n.nvmlInit() for _ in range(5)]")
    rank("gpu_survey.shutdown_nvml()")
    new = simulator.replace(2)
    rank("n.nvmlInit()")
    assert rank("n.nvmlDeviceGetUUID(gpu(2))") == new


def test_vllm_and_torch_see_only_responsive_gpus(simulator, tmp_path):
    uuids = [gpu.uuid for gpu in simulator.list()]
    by_index, by_uuid = "minor(theirs.nvmlDeviceGetHandleByIndex, 0, 1, 2, 3)", "minor(theirs.nvmlDeviceGetHandleByUUID"
    simulator.lose(0, listed=True)
    with NvmlChild({**driver_environment(tmp_path), "CUDA_VISIBLE_DEVICES": ",".join(uuids)}, start=False) as zygote:
        zygote(ZYGOTE, wait_s=150)
        assert zygote("torch.cuda._device_count_nvml()") == -1, "torch would fall back to CUDA"
        zygote("lost_gpus.install()")
        assert zygote("torch.cuda._device_count_nvml()") == 3
        assert zygote("torch.cuda._raw_device_count_nvml()") == 4
        assert zygote(by_index) == [1, 1, 2, 3]
        assert zygote(f"{by_uuid}, *{uuids[1:]})") == [1, 2, 3]

        simulator.lose(1, listed=True)  # While serving. A front end may start afterwards.
        simulator.reset_required(3)
        assert zygote(by_index) == [2, 2, 2, 2]
        assert zygote(f"{by_uuid}, {uuids[1]!r})") == [2]
