"""Code that several benchmarks and tests share."""
