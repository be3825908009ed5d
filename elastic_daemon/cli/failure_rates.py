"""How often GPUs fail and how soon they are back, where nobody says it. Apart, so that no command waits for numpy."""

from __future__ import annotations

from typing import Final

MTBF_HOURS: Final = 50_000.0
"""Of one GPU with its share of host and network: 419 unexpected interruptions in 54 days of 16,384 H100 ("The Llama 3
Herd of Models", arXiv 2407.21783, section 3.3.4) are one in 50,700 hours of a GPU. Faults of the GPUs themselves were
six in ten of them."""

REPAIR_HOURS: Final = 24.0
"""Until a lost GPU, or another in its place, serves again. An assumption: a reset takes minutes, a new part days."""

RECOVERY_S: Final = 1.0
"""Pause of a shrink or a rejoin. An assumption on the safe side: `elastic-daemon drill` measures yours."""

START_BYTES_PER_S: Final = 1.8e9
"""Weights that a GPU gets in each second of a start, with the checkpoint in the page cache: a rank with 31 GB served
again 17 s after its SIGKILL (docs/performance.md)."""
