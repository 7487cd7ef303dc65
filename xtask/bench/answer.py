"""Starts llama.cpp on a model, and prints when it has answered a request, as JSON: answer.py MODEL.gguf

The server is that of the package xllamacpp. It has default settings, except for a small context, which saves memory.
"""

import json
import sys
import time

import xllamacpp

params = xllamacpp.CommonParams()
params.model.path = sys.argv[1]
params.n_ctx = 512
params.n_parallel = 1
params.verbosity = 0
params.port = 0  # the server inside listens on a free port of 127.0.0.1
server = xllamacpp.Server(params)
server.handle_completions({"prompt": "The capital of France is", "max_tokens": 1, "temperature": 0})["choices"][0]["text"]
print(json.dumps({"ended": time.time()}), flush=True)
