"""Benchmarks, most of which compare against a baseline that is measured in the same run."""
