"""GPU monitoring through NVML, which is called only in child processes."""
