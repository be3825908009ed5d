"""Progress reports of a rank for the watchdog."""
