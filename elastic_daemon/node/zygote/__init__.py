"""The zygote: a process that imports vLLM once, and forks the ranks and the front end."""
