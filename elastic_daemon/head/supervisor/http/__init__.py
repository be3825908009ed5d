"""The supervisor's HTTP servers: the control routes, and the public port while there is no front end."""
