"""The master process: supervisor failover, live upgrades and systemd integration."""
