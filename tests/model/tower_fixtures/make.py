"""Write the GGUF files beside this one; see README.md."""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForImageTextToText

from tests.encoders.vision.mmproj_support import KNOWN, config_of
from tests.model.gguf_fixtures.known import known_weight
from tests.vision_models import seeing


def main(sources: str) -> None:
    sys.path[:0] = [sources, f"{sources}/gguf-py"]
    import convert_hf_to_gguf
    from conversion.base import TextModel

    TextModel.get_vocab_base_pre = lambda *_: "gpt-2"

    def convert(directory: str, file: str, *options: str) -> None:
        target = Path(__file__).parent / file
        target.parent.mkdir(exist_ok=True)
        sys.argv = ["", directory, *options, "--outtype", "f16", "--outfile", str(target)]
        convert_hf_to_gguf.main()

    for family in KNOWN:
        with tempfile.TemporaryDirectory() as directory:
            config, processor = config_of(family)
            auto: Any = AutoModelForImageTextToText
            model = auto.from_config(config, dtype=torch.float32)
            for name, parameter in model.named_parameters():
                parameter.data = torch.from_numpy(known_weight(name, tuple(parameter.shape)))
            model.save_pretrained(directory)
            processor.save_pretrained(Path(directory))
            convert(directory, f"mmproj-{family}-F16.gguf", "--mmproj")
    with tempfile.TemporaryDirectory() as directory:
        model, _ = seeing(Path(directory))
        model.half().save_pretrained(directory)
        convert(directory, "smolvlm/mmproj-F16.gguf", "--mmproj")
        path = Path(directory) / "config.json"
        path.write_text(json.dumps({**json.loads(path.read_text()), "architectures": ["LlamaForCausalLM"]}))
        convert(directory, "smolvlm/smolvlm-F16.gguf")


if __name__ == "__main__":
    main(*sys.argv[1:])
