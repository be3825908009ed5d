"""The check of expert reloading in every weight format."""
