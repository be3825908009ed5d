"""Runs stock vLLM's API server without engines, as vLLM does when several API servers share them.

`python -m bench.front_end.stock_server INPUT OUTPUT FLAGS` expects the engines at these two ZMQ addresses.
"""

import sys


def main() -> None:
    import uvloop
    from vllm.entrypoints.launchers.api_server.entry import run_server_worker
    from vllm.entrypoints.launchers.launcher import setup_server
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    from elastic_daemon.vllm_compat.by_version import VLLM

    input_address, output_address, *flags = sys.argv[1:]
    args = VLLM.make_arg_parser(FlexibleArgumentParser()).parse_args(flags)
    VLLM.validate_parsed_serve_args(args)
    listen_address, listener = setup_server(args, reuse_port=False)
    engines = {"input_address": input_address, "output_address": output_address}
    uvloop.run(run_server_worker(listen_address, listener, args, client_config=engines))


if __name__ == "__main__":
    main()
