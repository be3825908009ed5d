"""Parts of a message that are no text. The same arguments give the same part."""

from __future__ import annotations

import base64
import io
import wave
from typing import Any

import numpy as np
from PIL import Image

SAMPLES_PER_S = 16000


def _encoded(file: io.BytesIO) -> str:
    return base64.b64encode(file.getvalue()).decode()


def pixels(seed: int, width: int, height: int, kind: str) -> str:
    colours = np.random.default_rng(seed).integers(0, 255, (4, 4, 3), dtype=np.uint8)
    file = io.BytesIO()
    Image.fromarray(colours).resize((width, height)).save(file, kind)
    return _encoded(file)


def picture(seed: int, width: int = 128, height: int = 96) -> dict[str, Any]:
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{pixels(seed, width, height, 'png')}"}}


def video(seed: int, frames: int = 6) -> dict[str, Any]:
    joined = ",".join(pixels(10 * seed + frame, 128, 96, "jpeg") for frame in range(frames))
    return {"type": "video_url", "video_url": {"url": f"data:video/jpeg;base64,{joined}"}}


def sound(hertz: float, length_s: float) -> dict[str, Any]:
    """A tone that rises."""
    time_s = np.arange(int(length_s * SAMPLES_PER_S)) / SAMPLES_PER_S
    file = io.BytesIO()
    with wave.open(file, "wb") as written:
        written.setparams((1, 2, SAMPLES_PER_S, 0, "NONE", ""))
        written.writeframes((20000 * np.sin(2 * np.pi * hertz * time_s * (1 + time_s))).astype("<i2").tobytes())
    return {"type": "input_audio", "input_audio": {"data": _encoded(file), "format": "wav"}}


def tensor(values: np.ndarray) -> str:
    """As `prompt_embeds` take one."""
    import torch  # takes seconds, and only these need it

    file = io.BytesIO()
    torch.save(torch.from_numpy(values), file)
    return _encoded(file)


def embeddings(seed: int, tokens: int, width: int) -> str:
    return tensor((np.random.default_rng(seed).standard_normal((tokens, width)) * 0.1).astype(np.float32))


def embedded(data: str) -> dict[str, Any]:
    return {"type": "prompt_embeds", "data": data}


def text(words: str) -> dict[str, Any]:
    return {"type": "text", "text": words}
