"""The rules that turn GPU signals and rank progress into verdicts."""
