"""ASGI middleware in front of vLLM's OpenAI application."""
