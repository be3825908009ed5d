"""Prepares a front end as a fork of the zygote does, and prints the side effects on the process as JSON."""

import asyncio
import json
import logging.config
import os
import socket
import sys
from types import SimpleNamespace
from unittest import mock

from elastic_daemon.node.processes.launcher import child_environment

if __name__ == "__main__":
    os.environ.update(child_environment())
    from elastic_daemon.node.zygote.imports import import_engine

    import_engine()
    from elastic_daemon.frontend.engine.failover_client import ElasticClient
    from elastic_daemon.frontend.http_server import ApiServer
    from elastic_daemon.frontend.middleware.control_proxy import ControlProxy
    from elastic_daemon.head.supervisor.links.frontend import make_frontend_settings
    from elastic_daemon.settings.schema import Settings
    from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
    from elastic_daemon.vllm_compat.requests.grammar_backends import preload_grammar_backends

    deployment = build_deployment(Settings().vllm_flags, 2, 1, "cpu")
    preload_grammar_backends(deployment.config)

    async def prepare() -> None:
        fork_request = SimpleNamespace(settings=make_frontend_settings(Settings()), tls=None, http_socket="")
        client = ElasticClient(deployment.config, "inproc://input", "inproc://output", 0.0)
        with mock.patch.object(ControlProxy, "connect"):
            await ApiServer(deployment, fork_request, client, socket.socketpair()[0]).prepare()

    logging.config.dictConfig({"version": 1})  # as vLLM does with a logging config file
    before = set(sys.modules)
    with mock.patch.object(logging, "shutdown") as closing:
        asyncio.run(prepare())
    imported = sorted(name for name in sys.modules.keys() - before if name.startswith("vllm."))
    silent = [name for name in ("uvicorn.error", "asyncio") if not logging.getLogger(name).isEnabledFor(logging.ERROR)]
    print(json.dumps({"imported": imported, "closed_handlers": closing.called, "silent": silent}))
