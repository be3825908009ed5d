"""Run stock vLLM's API server with forked children, which saves an 11 s import in each. Takes vLLM's flags."""

import os

NICENESS = 10
"""NIXL keeps one core busy for as long as the server runs."""


def main() -> None:
    from vllm.entrypoints.launchers.api_server.entry import main as serve

    from bench.lib.stock_plugin import fork_all_children

    os.nice(NICENESS)
    fork_all_children()
    serve()


if __name__ == "__main__":
    main()
