"""Where ranks run: the GPU pool, the watchdog's verdicts, and the starts and restarts of ranks."""
