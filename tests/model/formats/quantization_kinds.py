"""The kinds of quantized safetensors checkpoints."""

from meshmoe.native.matrix import Scheme
from tests.model.formats import packers

COMPRESSED = {"quant_method": "compressed-tensors"}
GPTQ = {"quant_method": "gptq", "bits": 4}

AUTO_ROUND = {"quant_method": "auto-round", "bits": 4}

KINDS = {
    "fp8 blocks, as many as rows": (
        packers.fp8(lambda _: (8, 8), "weight_scale_inv"),
        {"quant_method": "fp8", "weight_block_size": [8, 8]},
        Scheme.FP8,
    ),
    "mxfp8": (packers.mxfp8, {"quant_method": "modelopt", "quant_algo": "MXFP8"}, Scheme.FP8),
    "int8 with zeros": (packers.int8_with_zeros, COMPRESSED, Scheme.INT8),
    "auto-round for GPTQ": (
        packers.gptq(4),
        {**AUTO_ROUND, "packing_format": "auto_round:auto_gptq"},
        Scheme.INT4,
    ),
    "auto-round for itself": (
        packers.gptq(4, less=0),
        {**AUTO_ROUND, "packing_format": "auto_round:exllamav2"},
        Scheme.INT4,
    ),
    "auto-round for AWQ": (packers.awq, {**AUTO_ROUND, "packing_format": "auto_round:auto_awq"}, Scheme.INT4),
    "fp8 blocks": (
        packers.fp8(lambda _: (32, 32), "weight_scale_inv"),
        {"quant_method": "fp8", "weight_block_size": [32, 32]},
        Scheme.FP8,
    ),
    "fp8 channels": (packers.fp8(lambda w: (1, w.shape[1])), COMPRESSED, Scheme.FP8),
    "fp8 of ModelOpt": (packers.fp8(lambda w: tuple(w.shape)), None, Scheme.FP8),
    "int8 channels": (packers.int8, COMPRESSED, Scheme.INT8),
    "w4a16": (packers.compressed(4), COMPRESSED, Scheme.INT4),
    "w4a16 with zeros": (packers.compressed(4, zeros=True), COMPRESSED, Scheme.INT4),
    "w8a16": (packers.compressed(8), COMPRESSED, Scheme.INT8),
    "gptq, its entry elsewhere": (packers.gptq(4), None, Scheme.INT4),
    "gptq with act-order": (packers.gptq(4, shuffled=True), GPTQ, Scheme.INT4),
    "gptq in its second format": (packers.gptq(4, less=0), {**GPTQ, "checkpoint_format": "gptq_v2"}, Scheme.INT4),
    "gptq of eight bits": (packers.gptq(8), GPTQ, Scheme.INT8),
    "awq": (packers.awq, {"quant_method": "awq"}, Scheme.INT4),
    "nvfp4 of ModelOpt": (packers.nvfp4(), {"quant_method": "modelopt", "quant_algo": "NVFP4"}, Scheme.NVFP4),
    "nvfp4 of compressed-tensors": (packers.nvfp4(inverse=True), COMPRESSED, Scheme.NVFP4),
}
