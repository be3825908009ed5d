"""Limits of the pool that ranks and the front end share."""

from typing import Final

MIN_TOKENS: Final = 256
"""Shorter requests bypass the pool: they are cheap to prefill again, and ordinary traffic then pays nothing for it."""
