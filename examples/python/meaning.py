"""Semantic search over files, with a model that each worker process loads once."""

import functools
from pathlib import Path

import numpy
import swarm
from huggingface_hub import hf_hub_download
from onnxruntime import InferenceSession
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"


@functools.cache
def load_model():
    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json")).compile()
    session = InferenceSession(hf_hub_download(MODEL, "onnx/model_quantized.onnx"))
    return tokenizer, session


def embed(text):
    tokenizer, session = load_model()
    ids = numpy.array([tokenizer.encode(text, padding=None).ids])
    inputs = {
        "input_ids": ids,
        "attention_mask": numpy.ones_like(ids),
        "token_type_ids": numpy.zeros_like(ids),
    }
    [[token_vectors]] = session.run(None, inputs)
    mean = token_vectors.mean(axis=0)
    return mean / numpy.linalg.norm(mean)


paths = sorted(Path("../../docs/decisions").glob("*.md"))
# This downloads the model into the cache, from which `models` sends it.
question = embed("How does a new computer get into the swarm?")
similarities = swarm.map(
    lambda path: question @ embed(path.read_text()), paths, models=[MODEL]
)
for similarity, path in sorted(zip(similarities, paths), reverse=True)[:3]:
    print(f"{similarity:.2f} {path}")
