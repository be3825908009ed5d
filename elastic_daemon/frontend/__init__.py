"""The front end: vLLM's OpenAI server, its middleware, and the request ledger."""
