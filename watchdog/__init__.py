"""The watchdog, a separate process that monitors GPUs and ranks and sends verdicts to the daemon."""
