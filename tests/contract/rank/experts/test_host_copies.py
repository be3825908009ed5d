"""Host copy files: valid copies round-trip, and damaged or mismatched ones are rejected."""

import contextlib
import errno
import os
import resource
import struct
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.node.expert_copies import files as host_copy_files
from elastic_daemon.node.expert_copies.files import (
    ALIGNMENT,
    MAGIC,
    VERSION,
    HostCopies,
    Weights,
    expert_checksums,
    hash_checksums,
    unpack_weights,
)

pytestmark = [pytest.mark.usefixtures("empty_disk"), pytest.mark.long]

DTYPES = (torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.uint8, torch.int64)


def random_weights(seed: int = 0) -> dict[str, torch.Tensor]:
    """Weights of mixed dtypes, including a scalar, whose name order differs from their storage order."""
    torch.manual_seed(seed)
    weights = {"a_scale": torch.rand(()), "b_packed": torch.randint(0, 255, (3, 5), dtype=torch.uint8)}
    return weights | {"c_up": torch.rand(7, 3), "d_down": torch.rand(3, 7).bfloat16()}


@pytest.fixture
def copies(tmp_path: Path) -> HostCopies:
    return HostCopies(tmp_path, "model bfloat16", "rank-0")


@pytest.fixture(params=["mapped", "into memory"])
def out(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> torch.Tensor | None:
    """The buffer to read into, if any. Reads use several chunks, and the last is partial."""
    monkeypatch.setattr(host_copy_files, "CHUNK_BYTES", 64)
    return torch.zeros(1000, dtype=torch.uint8) if request.param == "into memory" else None


def read_unchecked(copies, template):
    extent, digest = copies.locate(0, 0, template)
    content = bytearray(Path(extent.path).read_bytes()[extent.offset :][: extent.size])
    return unpack_weights(torch.frombuffer(content, dtype=torch.uint8), template), digest


def assert_same(read: Weights, written: Weights) -> None:
    assert read.keys() == written.keys()
    for name, tensor in written.items():
        assert (read[name].dtype, read[name].shape) == (tensor.dtype, tensor.shape)
        assert torch.equal(read[name].reshape(-1).view(torch.uint8), tensor.reshape(-1).view(torch.uint8))


def test_another_rank_reads_the_copy(copies: HostCopies, tmp_path: Path, out: torch.Tensor | None) -> None:
    weights = random_weights()
    assert copies.write(3, 14, weights) == sum(tensor.nbytes for tensor in weights.values())
    reader = HostCopies(tmp_path, "model bfloat16", "rank-1")
    assert_same(reader.read(3, 14, random_weights(1), out), weights)


@given(
    shapes=st.lists(st.tuples(st.sampled_from(DTYPES), st.lists(st.integers(1, 5), max_size=3)), min_size=1, max_size=4)
)
def test_all_dtypes_and_shapes_round_trip(
    shapes: list[tuple[torch.dtype, list[int]]], tmp_path_factory: object
) -> None:
    assert isinstance(tmp_path_factory, pytest.TempPathFactory)
    copies = HostCopies(tmp_path_factory.mktemp("copies"), "m", "w")
    weights = {str(i): torch.randint(0, 100, shape).to(dtype) for i, (dtype, shape) in enumerate(shapes)}
    copies.write(0, 0, weights)
    assert_same(copies.read(0, 0, {name: torch.zeros_like(tensor) for name, tensor in weights.items()}), weights)


def test_non_contiguous_row_round_trips(copies: HostCopies) -> None:
    """Slots are rows, and a kernel may keep them transposed."""
    slots = torch.rand(4, 3, 5).transpose(1, 2)
    copies.write(0, 0, {"w": slots[2]})
    assert torch.equal(copies.read(0, 0, {"w": slots[0]})["w"], slots[2])


def test_copy_is_private_and_replaces_stale_temp_file(copies: HostCopies, tmp_path: Path) -> None:
    (tmp_path / ".rank-0.tmp").write_bytes(b"left by a rank that was killed while writing")
    copies.write(1, 2, random_weights())
    (file,) = tmp_path.iterdir()
    assert file == copies.path(1, 2)
    assert file.stat().st_mode & 0o777 == 0o600


def test_write_replaces_existing_copy(copies: HostCopies) -> None:
    copies.write(0, 0, random_weights(0))
    copies.write(0, 0, random_weights(1))
    assert_same(copies.read(0, 0, random_weights()), random_weights(1))


def test_missing_copy_is_unusable(copies: HostCopies) -> None:
    with pytest.raises(HostCopyUnusable, match="No such file"):
        copies.read(0, 0, random_weights())


def flip(offset: int) -> Callable[[bytes], bytes]:
    def damage(content: bytes) -> bytes:
        at = offset % len(content)
        return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]

    return damage


IDENTITY_OFFSET = struct.calcsize("<8sII")


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda content: b"", "header"),
        (lambda content: content[:20], "header"),
        (lambda content: content[:-1], "size"),
        (lambda content: content[: len(content) // 2], "header|size"),
        (lambda content: content + b"\0", "size"),
        (flip(0), "header"),
        (flip(len(MAGIC)), "header"),
        (flip(IDENTITY_OFFSET), "header"),
        (flip(-1), "digest"),
        (flip(-random_weights()["c_up"].nbytes), "digest"),
    ],
)
def test_truncated_or_corrupt_copy_is_unusable(
    copies: HostCopies, damage: Callable[[bytes], bytes], reason: str, out: torch.Tensor | None
) -> None:
    copies.write(0, 0, random_weights())
    path = copies.path(0, 0)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(HostCopyUnusable, match=reason):
        copies.read(0, 0, random_weights(), out)


def test_bit_flip_in_any_byte_is_detected(copies: HostCopies, out: torch.Tensor | None) -> None:
    """Each of the two checks covers the header, the weights and its own digest."""

    def checksums_match():
        weights, digest = read_unchecked(copies, random_weights())
        return hash_checksums([expert_checksums(weights)]) == [digest]

    size = copies.write(0, 0, random_weights())
    original = copies.path(0, 0).read_bytes()
    with copies.path(0, 0).open("r+b", buffering=0) as file:
        for offset, byte in enumerate(original):
            os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)
            digests_behind = (len(original) - size - 1 - offset) // host_copy_files.DIGEST_BYTES
            if digests_behind != 0:
                with pytest.raises(HostCopyUnusable):
                    copies.read(0, 0, random_weights(), out)
            with contextlib.suppress(HostCopyUnusable):
                assert checksums_match() == (digests_behind == 1)
            os.pwrite(file.fileno(), bytes([byte]), offset)
    assert_same(copies.read(0, 0, random_weights(), out), random_weights())


@pytest.mark.parametrize(
    "template",
    [
        {"c_up": torch.rand(3, 7)},  # the same number of bytes
        {"c_up": torch.rand(7, 4)},
        {"c_up": torch.randint(0, 9, (7, 3), dtype=torch.int32)},
        {"e": torch.rand(2)},
    ],
)
def test_other_shape_or_dtype_is_rejected(copies: HostCopies, template: Weights) -> None:
    copies.write(0, 0, random_weights())
    with pytest.raises(HostCopyUnusable, match="header"):
        copies.read(0, 0, {**random_weights(), **template})


def test_other_model_or_expert_is_rejected(copies: HostCopies, tmp_path: Path) -> None:
    copies.write(0, 0, random_weights())
    with pytest.raises(HostCopyUnusable, match="header"):
        HostCopies(tmp_path, "another", "rank-0").read(0, 0, random_weights())
    copies.path(0, 0).rename(copies.path(0, 1))
    with pytest.raises(HostCopyUnusable, match="header"):
        copies.read(0, 1, random_weights())


def test_file_format(copies: HostCopies) -> None:
    weights = {"w": torch.arange(4, dtype=torch.int64)}
    copies.write(5, 6, weights)
    content = copies.path(5, 6).read_bytes()
    assert len(content) % ALIGNMENT == 4 * 8, "the weights are aligned"
    magic, version, length = struct.unpack_from("<8sII", content)
    assert (magic, version) == (MAGIC, VERSION)
    assert b'"layer": 5, "expert": 6' in content[IDENTITY_OFFSET : IDENTITY_OFFSET + length]
    assert content[IDENTITY_OFFSET + length + 2 * host_copy_files.DIGEST_BYTES :] == struct.pack("<4q", *range(4))


@pytest.mark.parametrize("short_of", ["memory", "file system"])
def test_write_keeps_a_reserve_free(copies: HostCopies, monkeypatch: pytest.MonkeyPatch, short_of: str) -> None:
    weights = {"w": torch.zeros(1000, dtype=torch.uint8)}
    free = {"memory": 11_000, "file system": 11_000, short_of: 10_999}
    memory = SimpleNamespace(available=free["memory"], total=100_000)
    space = SimpleNamespace(free=free["file system"], used=100_000 - free["file system"])
    monkeypatch.setattr("psutil.virtual_memory", lambda: memory)
    monkeypatch.setattr("shutil.disk_usage", lambda _: space)
    with pytest.raises(OSError, match=short_of) as error:
        copies.write(0, 0, weights)
    assert error.value.errno == errno.ENOSPC
    assert not copies.path(0, 0).exists()
    memory.available, space.free, space.used = 11_000, 11_000, 89_000
    copies.write(0, 0, weights)


def test_partial_write_leaves_no_file(tmp_path: Path) -> None:
    copies, weights = HostCopies(tmp_path, "m", "w"), {"rows": torch.rand(64, 64)}
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, limits[1]))
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EFBIG)):
            copies.write(0, 0, weights)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert list(tmp_path.iterdir()) == []


def test_missing_directory_raises_os_error(tmp_path: Path) -> None:
    copies = HostCopies(tmp_path / "gone", "m", "w")
    with pytest.raises(OSError, match=os.strerror(2)):
        copies.write(0, 0, random_weights())


def test_checksums_ignore_alignment_and_strides(copies):
    weights = random_weights() | {"e_rows": torch.rand(64, 64)}
    copies.write(0, 0, weights)
    read, digest = read_unchecked(copies, weights)
    assert_same(read, weights)
    misaligned = {
        name: part.new_zeros(part.numel() + 1)[1:].view(part.shape).copy_(part) for name, part in read.items()
    }
    transposed = read | {"e_rows": read["e_rows"].T.contiguous().T}
    assert hash_checksums([*map(expert_checksums, (read, misaligned, transposed))]) == [digest] * 3


@given(st.sampled_from([1, 8, 64, 4096]), st.randoms(use_true_random=False))
def test_checksums_detect_bit_flips_and_swapped_blocks(size, random):
    original = torch.randint(0, 256, (5 * 4096,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    flipped, swapped = original.clone(), original.clone().view(-1, size)
    flipped[random.randrange(len(original))] ^= 1 << random.randrange(8)
    indices = random.sample(range(len(swapped)), 2)
    swapped[indices] = swapped[indices[::-1]]
    expected, after_flip, after_swap = hash_checksums(
        [expert_checksums({"w": content}) for content in (original, flipped, swapped)]
    )
    assert after_flip != expected
    assert (after_swap == expected) == torch.equal(swapped.view(-1), original)
