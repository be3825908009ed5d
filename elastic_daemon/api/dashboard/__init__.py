"""The operator dashboard: a static page whose scripts fetch all data from the other control routes."""
