"""Which weights the group serves, and how those of a rank differ from them.

The first group decides by majority. From then on the weights are fixed, also after all ranks were lost, because
running requests continue on their successors.
"""

import hashlib
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping

from elastic_daemon.checkpoint.versions import VersionCheck
from elastic_daemon.controller.protocol import DRAFT_PREFIX, WeightFile

WeightFiles = tuple[WeightFile, ...]


def digest_files(files: Iterable[WeightFile]) -> str:
    """Return a digest of the target model's files, followed after a space by one of the draft model's, if any."""
    models: dict[bool, list[str]] = {False: []}  # dummy weights have no files
    for file in sorted(files, key=lambda file: (file.name.startswith(DRAFT_PREFIX), file.name)):
        models.setdefault(file.name.startswith(DRAFT_PREFIX), []).append(f"{file.name} {file.digest}")
    return " ".join(hashlib.sha256(repr(lines).encode()).hexdigest()[:32] for lines in models.values())


def list_shards(files: Iterable[WeightFile]) -> dict[str, str]:
    """Return the digests of the target model's files, as `Shards`."""
    return {file.name: f"{file.digest} {file.tail}".strip() for file in files if not file.name.startswith(DRAFT_PREFIX)}


def pack_tensors(digests: Mapping[str, str]) -> bytes:
    """These only name a difference that the file's digest has shown, so a few digits suffice for 100,000 tensors."""
    return zlib.compress("\n".join(f"{name} {digest[:5]}" for name, digest in sorted(digests.items())).encode())


def describe_difference(expected: Iterable[WeightFile], actual: Iterable[WeightFile]) -> str:
    """Name the first tensor that differs, or else its file."""
    left, right = ({file.name: file for file in files} for files in (expected, actual))
    name, *others = sorted(name for name in left.keys() | right.keys() if left.get(name) != right.get(name))
    more = f" and in {len(others)} more files" if others else ""
    if name not in left or name not in right:
        return f"the presence of {name}{more}"
    lines = sorted(_unpack_lines(left[name]) ^ _unpack_lines(right[name]))
    return f"tensor {lines[0].rpartition(' ')[0]} of {name}{more}" if lines else f"{name}{more}"


def _unpack_lines(file: WeightFile) -> set[str]:
    return set(zlib.decompress(file.tensors).decode().split("\n")) if file.tensors else set()


class ServedWeights:
    """`digest` is empty until the first group forms. After a failover, `files` is empty until a rank reports again."""

    def __init__(self) -> None:
        self.digest = ""
        self.files: WeightFiles = ()
        self.version_check = VersionCheck()
        self.refusal: str | None = None  # why the first group must not form
        self._candidates: dict[int, WeightFiles] = {}  # by rank, before the first group

    @property
    def target_digest(self) -> str:
        """The target model checks every draft token, so it alone determines the answers."""
        return self.digest.partition(" ")[0]

    def is_served(self, files: WeightFiles) -> bool:
        return digest_files(files) == self.digest

    def check(self, rank: int, files: WeightFiles, node: str) -> str | None:
        """Record the files of a ready rank, and return why it must not serve, if that is known yet."""
        if not self.digest:
            self._candidates[rank] = files
        elif not self.is_served(files):
            return self._explain(files, node, "the served ones")
        elif not self.files:
            self.files = files
        return None

    def elect(self, nodes: Mapping[int, str]) -> dict[int, str]:
        """Fix the weights, given the node of each rank of the first group. Return why any of these must stay out.

        A node has one copy, and so one vote. In a tie, a copy that passes `version_check` wins, and then that of the
        head node, whose name is empty. A winner that does not pass sets `refusal`, and fixes nothing.
        """
        if self.digest:
            return {}
        candidates, self._candidates = {rank: self._candidates.get(rank, ()) for rank in nodes}, {}
        digests = {rank: digest_files(files) for rank, files in candidates.items()}
        votes = Counter(digest for digest, _ in {(digests[rank], node) for rank, node in nodes.items()})
        copies = {digests[rank]: files for rank, files in candidates.items()}
        refusals = {digest: self.version_check.find_refusal(list_shards(files)) for digest, files in copies.items()}
        winner = min(nodes, key=lambda rank: (-votes[digests[rank]], bool(refusals[digests[rank]]), nodes[rank], rank))
        self.refusal = refusals[digests[winner]]
        if self.refusal:
            return {}
        self.digest, self.files = digests[winner], candidates[winner]
        reference = f"those on {_name(nodes[winner])}"
        return {
            rank: self._explain(candidates[rank], nodes[rank], reference)
            for rank in nodes
            if digests[rank] != self.digest
        }

    def _explain(self, files: WeightFiles, node: str, reference: str) -> str:
        where = f" in {describe_difference(self.files, files)}" if self.files else ""
        return f"the weights on {_name(node)} differ from {reference}{where}; replace the damaged or changed file"


def _name(node: str) -> str:
    return f"node {node}" if node else "the head node"
