"""What the models of `picture_models.py` are asked."""

from __future__ import annotations

from dataclasses import dataclass

from bench.media import picture, sound, text, video

LENGTH = 1024
SAMPLING = {"temperature": 0, "max_tokens": 80, "ignore_eos": True}
"""Answers are long, so that they are still under way when a kill comes that their first tokens have set off."""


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
