"""Blocks of the KV cache that the processes of a rank move to host memory and back, each its own part of them."""

from __future__ import annotations

import copy

from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.v1.outputs import ModelRunnerOutput

from elastic_daemon.rank.followers import Followers


class MovedBlocks:
    """In the core. A move is complete when it is in all processes. No step waits for the word of a follower: one that
    comes late counts with the next."""

    def __init__(self, followers: Followers) -> None:
        self._followers = followers
        self._counts = KVOutputAggregator(1 + len(followers))

    def of_all(self, own: ModelRunnerOutput) -> ModelRunnerOutput:
        """The output of a step in the core, with the moves that are complete now."""
        theirs = map(ModelRunnerOutput.with_kv_conn_output_only, self._followers.moved())
        return self._counts.aggregate([copy.copy(own), *theirs])  # all steps without tokens may have the same object

    def drop(self, jobs: set[int]) -> None:
        """Have the followers end these moves, and forget what any process has said of them."""
        self._followers.ask("drop_moves", jobs)
        self._followers.moved()
        self._counts = KVOutputAggregator(1 + len(self._followers))
