"""Deterministic multimodal content parts for chat messages."""

import base64
import io
import wave
from typing import Any

import numpy as np
from PIL import Image

SAMPLE_RATE_HZ = 16000


def _to_base64(file: io.BytesIO) -> str:
    return base64.b64encode(file.getvalue()).decode()


def encode_image(seed: int, width: int, height: int, image_format: str) -> str:
    colors = np.random.default_rng(seed).integers(0, 255, (4, 4, 3), dtype=np.uint8)
    file = io.BytesIO()
    Image.fromarray(colors).resize((width, height)).save(file, image_format)
    return _to_base64(file)


def image_part(seed: int, width: int = 128, height: int = 96) -> dict[str, Any]:
    url = f"data:image/png;base64,{encode_image(seed, width, height, 'png')}"
    return {"type": "image_url", "image_url": {"url": url}}


def video_part(seed: int, frames: int = 6) -> dict[str, Any]:
    joined = ",".join(encode_image(10 * seed + frame, 128, 96, "jpeg") for frame in range(frames))
    return {"type": "video_url", "video_url": {"url": f"data:video/jpeg;base64,{joined}"}}


def audio_part(hertz: float, length_s: float) -> dict[str, Any]:
    """Return a WAV file of a rising tone."""
    time_s = np.arange(int(length_s * SAMPLE_RATE_HZ)) / SAMPLE_RATE_HZ
    file = io.BytesIO()
    with wave.open(file, "wb") as wav:
        wav.setparams((1, 2, SAMPLE_RATE_HZ, 0, "NONE", ""))
        wav.writeframes((20000 * np.sin(2 * np.pi * hertz * time_s * (1 + time_s))).astype("<i2").tobytes())
    return {"type": "input_audio", "input_audio": {"data": _to_base64(file), "format": "wav"}}


def encode_tensor(values: np.ndarray) -> str:
    """Encode an array in the format of `prompt_embeds`."""
    import torch  # takes seconds

    file = io.BytesIO()
    torch.save(torch.from_numpy(values), file)
    return _to_base64(file)


def random_embeddings(seed: int, tokens: int, width: int) -> str:
    return encode_tensor((np.random.default_rng(seed).standard_normal((tokens, width)) * 0.1).astype(np.float32))


def embeds_part(data: str) -> dict[str, Any]:
    return {"type": "prompt_embeds", "data": data}


def text_part(text: str) -> dict[str, Any]:
    return {"type": "text", "text": text}
