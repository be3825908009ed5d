"""Starts worker node agents on a Ray cluster. Ray only launches them and reserves their resources."""
