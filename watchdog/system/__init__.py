"""Linux and systemd helpers shared by the watchdog and the daemon."""
