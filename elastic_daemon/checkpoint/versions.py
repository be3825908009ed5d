"""Tells a new version of a checkpoint from one that is partly replaced, by the shards that were last served.

Shards of two versions load without an error, and give wrong answers. A fine-tune that shares shards with its base
looks the same, so the operator accepts one by its revision. So it is with a new config.json, which a copy in
alphabetical order replaces first, and with a shard that still has its old end, which a copy in place replaces last.
"""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from elastic_daemon.checkpoint.identity import FileIdentities, digest_value, list_briefly

REVISION_PREFIX: Final = "weights-"

Shards = Mapping[str, str]
"""By each weight file's name, the digest of its tensors and, after a space, that of its last bytes."""

CONFIG_FILE: Final = "config.json"
"""A record of served shards also has this file's digest."""


def get_config_entry(files: FileIdentities) -> dict[str, str]:
    return {CONFIG_FILE: files[CONFIG_FILE].digest} if CONFIG_FILE in files else {}


def name_revision(shards: Shards) -> str:
    """Return the `--revision` of a directory with these shards."""
    return REVISION_PREFIX + digest_value(sorted(shards.values()))[:12]


def _list_digests(shards: Shards) -> set[str]:
    return {digest for name, entry in shards.items() if name != CONFIG_FILE for digest in entry.split()}


def is_weights_revision(revision: str | None) -> bool:
    return re.fullmatch(f"{REVISION_PREFIX}[0-9a-f]{{12}}", revision or "") is not None


@dataclass(frozen=True)
class VersionCheck:
    """`served` is what each node last served from `location`, and `revision` the value of `--revision`.

    A model in S3 has a `commit`, and a `notice` with another revision if the store has changed since. `config` is the
    entry of the current config.json.
    """

    location: str = ""
    served: tuple[Shards, ...] = ()
    revision: str = ""
    commit: str = ""
    notice: str = ""
    config: Shards = field(default_factory=dict)

    def find_refusal(self, shards: Shards) -> str | None:
        """Return why a daemon must not start with these shards, or None."""
        if not shards or (self.commit and self.revision):  # the download has checked that revision
            return None
        if is_weights_revision(self.revision):
            if self.revision == name_revision(shards):
                return None
            return f"the checkpoint in {self.location} is not --revision {self.revision}. {self._advise(shards)}"
        digests = _list_digests(shards)
        related = [served for served in self.served if digests & _list_digests(served)]
        # A node that was away has an older record, so one that matches is enough.
        if not related or any(digests == _list_digests(served) and self._has_config(served) for served in related):
            return None
        served, current = {**self.config, **related[0]}, {**self.config, **shards}
        changes = [
            f"{name} {'is new' if name not in served else 'is missing' if name not in current else 'has changed'}"
            for name in sorted(served.keys() | current.keys())
            if served.get(name) != current.get(name)
        ]
        return (
            f"only a part of {self.location} differs from what was last served ({list_briefly(changes)}), "
            f"so it may be a mixture of two versions. {self._advise(shards)}"
        )

    def _has_config(self, served: Shards) -> bool:
        return all(served.get(name, digest) == digest for name, digest in self.config.items())

    def _advise(self, shards: Shards) -> str:
        if " --revision " in self.notice:  # `commit` names the mixture, although the upload may now be complete
            return f"That is the cached copy: {self.notice}"
        command = shlex.join(["serve", self.location, "--revision", self.commit or name_revision(shards)])
        return (
            "Finish the copy, or restore the files. To accept these weights on purpose, run "
            f"`elastic-daemon {command}` with your other flags"
        )
