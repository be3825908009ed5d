"""The minimal remote code of an ERNIE 4.5 VL checkpoint. `ernie_vl.py` copies it into the checkpoint."""

from types import SimpleNamespace

import numpy as np
import torch
from transformers import AutoTokenizer, BatchFeature, PretrainedConfig, ProcessorMixin

SIDE, PATCH = 112, 14
PATCHES = SIDE // PATCH


class Config(PretrainedConfig):
    model_type = "ernie4_5_moe_vl"

    def __init__(self, vision_config=None, **kwargs):
        super().__init__(**kwargs)
        self.vision_config = PretrainedConfig(**(vision_config or {}))


class Processor(ProcessorMixin):
    """Resizes all images to one size."""

    spatial_conv_size = temporal_conv_size = 2
    image_processor = SimpleNamespace(
        size={"min_pixels": SIDE**2, "max_pixels": SIDE**2},
        image_mean=[0.5] * 3,
        image_std=[0.5] * 3,
        rescale_factor=1 / 255,
    )

    def __init__(self, tokenizer):
        self.tokenizer, self.chat_template = tokenizer, tokenizer.chat_template

    @classmethod
    def from_pretrained(cls, path, **_):
        return cls(AutoTokenizer.from_pretrained(path, trust_remote_code=True))

    def __call__(self, text, images=None, **_):
        features = {"input_ids": self.tokenizer(text, add_special_tokens=False, return_tensors="pt")["input_ids"]}
        if images:
            pixels = np.stack([image.resize((SIDE, SIDE)) for image in images])
            features["images"] = torch.tensor(pixels).reshape(-1, 3 * PATCH**2)
            features["grid_thw"] = torch.tensor([[1, PATCHES, PATCHES]] * len(images))
        return BatchFeature(features)
