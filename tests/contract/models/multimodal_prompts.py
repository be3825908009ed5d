"""The prompts for the models in `multimodal.py`."""

from dataclasses import dataclass

from bench.lib.multimodal import audio_part, image_part, text_part, video_part

LENGTH = 1024
SAMPLING = {"temperature": 0, "max_tokens": 80, "ignore_eos": True}
"""Outputs are long, so that they are still running when a kill triggered by their first tokens arrives."""


@dataclass(frozen=True)
class Reader:
    """A multimodal model. `dtype` is one that vLLM supports for it on CPU."""

    architecture: str
    dtype: str = "float32"
    videos: bool = False
    sounds: bool = False

    @property
    def limits(self):
        return {"image": 2, "video": int(self.videos), "audio": 2 * self.sounds}

    def questions(self):
        """Return the chats. The first two differ only in their image, and the fourth reuses the first image."""
        contents = [
            [image_part(1), text_part("what is it")],
            [image_part(2), text_part("what is it")],
            [text_part("no image")],
            [text_part("compare " * 15), image_part(3, 224, 192), text_part("with"), image_part(1)],
            [image_part(4, 64, 224)],
            [video_part(1) if self.videos else image_part(5), text_part("what happens")],
        ]
        if self.sounds:
            contents += [[audio_part(220, 2.5), text_part("what is said")], [image_part(2), audio_part(900, 0.7)]]
        return [[{"role": "user", "content": content}] for content in contents]


READERS = {
    "gemma4": Reader("Gemma4ForConditionalGeneration"),
    "glm4v": Reader("Glm4vMoeForConditionalGeneration"),
    "llama4": Reader("Llama4ForConditionalGeneration"),
    "qwen3_5": Reader("Qwen3_5MoeForConditionalGeneration", "bfloat16", videos=True),
    "qwen3_omni": Reader("Qwen3OmniMoeForConditionalGeneration", videos=True, sounds=True),
    "qwen3_vl": Reader("Qwen3VLMoeForConditionalGeneration", videos=True),
}
