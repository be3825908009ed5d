"""The vLLM integration that ranks, the front end and the zygote share: flags, versions, checkpoints, KV connectors."""
