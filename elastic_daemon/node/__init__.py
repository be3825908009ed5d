"""One machine's zygote, ranks, watchdog, KV pool, expert copies and checkpoint cache; start reading at `node.py`."""
