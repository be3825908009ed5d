"""What the models of `picture_models.py` are asked."""

from __future__ import annotations

import base64
import io
import wave
from dataclasses import dataclass

import numpy as np
from PIL import Image

LENGTH = 1024
SAMPLING = {"temperature": 0, "max_tokens": 80, "ignore_eos": True}
"""Answers are long, so that they are still under way when a kill comes that their first tokens have set off."""


def _encoded(seed, width, height, kind):
    colours = np.random.default_rng(seed).integers(0, 255, (4, 4, 3), dtype=np.uint8)
    file = io.BytesIO()
    Image.fromarray(colours).resize((width, height)).save(file, kind)
    return base64.b64encode(file.getvalue()).decode()


def picture(seed, width=128, height=96):
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{_encoded(seed, width, height, 'png')}"}}


def video(seed):
    frames = ",".join(_encoded(10 * seed + frame, 128, 96, "jpeg") for frame in range(6))
    return {"type": "video_url", "video_url": {"url": f"data:video/jpeg;base64,{frames}"}}


def sound(hertz, length_s):
    """A tone that rises."""
    time_s = np.arange(int(length_s * 16000)) / 16000
    file = io.BytesIO()
    with wave.open(file, "wb") as written:
        written.setparams((1, 2, 16000, 0, "NONE", ""))
        written.writeframes((20000 * np.sin(2 * np.pi * hertz * time_s * (1 + time_s))).astype("<i2").tobytes())
    return {"type": "input_audio", "input_audio": {"data": base64.b64encode(file.getvalue()).decode(), "format": "wav"}}


def text(words):
    return {"type": "text", "text": words}


@dataclass(frozen=True)
class Reader:
    """`dtype`: that vLLM can compute it in on CPU."""

    architecture: str
    dtype: str = "float32"
    videos: bool = False
    sounds: bool = False

    @property
    def limits(self):
        return {"image": 2, "video": int(self.videos), "audio": 2 * self.sounds}

    def questions(self):
        """The first two differ in nothing but their picture. Another has that of the first again."""
        contents = [
            [picture(1), text("what is it")],
            [picture(2), text("what is it")],
            [text("no picture")],
            [text("compare " * 15), picture(3, 224, 192), text("with"), picture(1)],
            [picture(4, 64, 224)],
            [video(1) if self.videos else picture(5), text("what happens")],
        ]
        if self.sounds:
            contents += [[sound(220, 2.5), text("what is said")], [picture(2), sound(900, 0.7)]]
        return [[{"role": "user", "content": content}] for content in contents]


READERS = {
    "gemma4": Reader("Gemma4ForConditionalGeneration"),
    "glm4v": Reader("Glm4vMoeForConditionalGeneration"),
    "llama4": Reader("Llama4ForConditionalGeneration"),
    "qwen3_5": Reader("Qwen3_5MoeForConditionalGeneration", "bfloat16", videos=True),
    "qwen3_omni": Reader("Qwen3OmniMoeForConditionalGeneration", videos=True, sounds=True),
    "qwen3_vl": Reader("Qwen3VLMoeForConditionalGeneration", videos=True),
}
