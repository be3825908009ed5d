"""Where a request goes, and when it leaves, waits or ends. Nothing here has I/O or a clock."""
