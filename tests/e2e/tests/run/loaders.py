"""Loads a model with the code of SGLang, vLLM or transformers, as its name says. Prints the hashes of the files and the tensors.

The engines only read the settings and the weights, which needs no GPU. If WAIT_FOR is set, it starts when that file exists.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

REPOSITORY = "org/name"


def wait():
    if "WAIT_FOR" in os.environ:
        Path(os.environ["WAIT_FOR"] + ".ready").touch()
        while not Path(os.environ["WAIT_FOR"]).exists():
            time.sleep(0.01)


def with_sglang():
    from sglang.srt.configs.load_config import LoadConfig
    from sglang.srt.hf_transformers.config import get_config
    from sglang.srt.model_loader.loader import DefaultModelLoader
    from sglang.srt.model_loader.weight_utils import safetensors_weights_iterator

    wait()
    get_config(REPOSITORY, trust_remote_code=False)
    loader = DefaultModelLoader(LoadConfig())
    folder, files, _ = loader._prepare_weights(REPOSITORY, None, True, verify_checksum=False)
    return folder, dict(safetensors_weights_iterator(files))


def with_vllm():
    from vllm.config.load import LoadConfig
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader
    from vllm.transformers_utils.config import get_config

    wait()
    get_config(REPOSITORY, trust_remote_code=False)
    loader = DefaultModelLoader(LoadConfig())
    tensors = dict(loader._get_weights_iterator(loader.Source(REPOSITORY, None)))
    return loader._prepare_weights(REPOSITORY, None, None, True, None)[0], tensors


def with_transformers():
    from transformers import GPT2LMHeadModel
    from transformers.utils import cached_file

    wait()
    tensors = GPT2LMHeadModel.from_pretrained(REPOSITORY).state_dict()
    return Path(cached_file(REPOSITORY, "config.json")).parent, tensors


# The engines log to the standard output.
output, sys.stdout = sys.stdout, sys.stderr
snapshot, loaded = {"sglang": with_sglang, "vllm": with_vllm, "application": with_transformers}[Path(sys.argv[0]).name]()
for path in sorted(Path(snapshot).glob("*.safetensors")):
    print(path.name, hashlib.sha256(path.read_bytes()).hexdigest(), file=output)
for name, tensor in sorted(loaded.items()):
    print(f"{name}={hashlib.sha256(tensor.numpy().tobytes()).hexdigest()}", file=output)
