"""ASGI middleware in front of vLLM's OpenAI application.

A request first passes the layers of `elastic_daemon/api/`, which the supervisor shares. Then the control proxy forwards
control routes, the admission gate queues or rejects the request, and the hold gate makes it wait during a recovery.
"""
