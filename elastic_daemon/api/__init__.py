"""HTTP code shared by the front end and the supervisor (auth, limits, TLS), and the supervisor's control routes."""
