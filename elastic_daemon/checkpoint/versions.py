"""Tells a new version of a checkpoint from one that is partly replaced, by the shards that were last served.

Shards of two versions load without an error, and give wrong answers. A fine-tune that shares shards with its base
looks the same, so the operator accepts one by its revision.
"""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from elastic_daemon.checkpoint.identity import digest_value, list_briefly

REVISION_PREFIX: Final = "weights-"

Shards = Mapping[str, str]
"""The digest of each weight file's tensors, by its name."""


def name_revision(shards: Shards) -> str:
    """Return the `--revision` of a directory with these shards."""
    return REVISION_PREFIX + digest_value(sorted(shards.values()))[:12]


def is_weights_revision(revision: str | None) -> bool:
    return re.fullmatch(f"{REVISION_PREFIX}[0-9a-f]{{12}}", revision or "") is not None


@dataclass(frozen=True)
class VersionCheck:
    """`served` is what each node last served from `location`, and `revision` the value of `--revision`.

    A model in S3 has a `commit`, and a `notice` with another revision if the store has changed since.
    """

    location: str = ""
    served: tuple[Shards, ...] = ()
    revision: str = ""
    commit: str = ""
    notice: str = ""

    def find_refusal(self, shards: Shards) -> str | None:
        """Return why a daemon must not start with these shards, or None."""
        if not shards or (self.commit and self.revision):  # the download has checked that revision
            return None
        if is_weights_revision(self.revision):
            if self.revision == name_revision(shards):
                return None
            return f"the checkpoint in {self.location} is not --revision {self.revision}. {self._advise(shards)}"
        digests = {*shards.values()}
        related = [served for served in self.served if not digests.isdisjoint(served.values())]
        # A node that was away has an older record, so one that matches is enough.
        if not related or any(digests == {*served.values()} for served in related):
            return None
        served = related[0]
        changes = [
            f"{name} {'is new' if name not in served else 'is missing' if name not in shards else 'has changed'}"
            for name in sorted(served.keys() | shards.keys())
            if served.get(name) != shards.get(name)
        ]
        return (
            f"only some shards in {self.location} differ from those that were last served ({list_briefly(changes)}), "
            f"so it may be a mixture of two versions. {self._advise(shards)}"
        )

    def _advise(self, shards: Shards) -> str:
        if " --revision " in self.notice:  # `commit` names the mixture, although the upload may now be complete
            return f"That is the cached copy: {self.notice}"
        command = shlex.join(["serve", self.location, "--revision", self.commit or name_revision(shards)])
        return (
            "Finish the copy, or restore the files. To accept these weights on purpose, run "
            f"`elastic-daemon {command}` with your other flags"
        )
