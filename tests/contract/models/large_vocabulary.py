"""A tiny model with a real vocabulary: Mistral AI's Tekken (131,072 tokens), from `mistral_common`."""

import json
import sys
from importlib.resources import files
from pathlib import Path

from transformers.integrations.mistral import convert_tekken_tokenizer

from bench.gpu.checkpoint import ModelShape, write_checkpoint


def write(directory):
    tokenizer = convert_tekken_tokenizer(str(files("mistral_common") / "data" / "tekken_240911.json"))
    sizes = {"layers": 2, "hidden": 64, "experts": 8, "chosen": 2, "expert": 64, "heads": 2, "kv_heads": 2, "head": 32}
    write_checkpoint(directory, ModelShape(**sizes, vocabulary=len(tokenizer)), "float32")
    tokenizer.save_pretrained(directory)
    for file in (directory / "config.json", directory / "generation_config.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {"eos_token_id": tokenizer.eos_token_id}))


if __name__ == "__main__":
    write(Path(sys.argv[1]))
