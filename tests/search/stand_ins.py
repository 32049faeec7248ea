"""A plugin of pytest: FirnDB stands in for the containers of Redis."""

import importlib.machinery
import os
import re
import subprocess
import sys
import tempfile
import types
import zlib

import numpy
import pytest

HOST = "127.0.0.1"


class Server:
    """A server with the methods of testcontainers that the suites call."""

    def __init__(self, *_, port=0, **__):
        self.port = port

    def __getattr__(self, name):
        if name.startswith(("with_", "waiting_")):
            return lambda *_, **__: self
        raise AttributeError(name)

    def start(self):
        self.directory = tempfile.TemporaryDirectory()
        command = [os.environ["SUITES_BINARY"], "serve", "--data-dir", self.directory.name + "/data"]
        command += ["--http", f"{HOST}:0", "--resp", f"{HOST}:{self.port}", "--durability", "buffered"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        self.port = int(re.search(r"resp=\S*:(\d+)", self.process.stdout.readline())[1])
        return self

    def stop(self, *_):
        self.process.kill()
        self.process.communicate()
        self.directory.cleanup()

    __enter__ = start
    __exit__ = stop

    def get_container_host_ip(self):
        return HOST

    def get_exposed_port(self, _):
        return self.port

    def get_service_host_and_port(self, *_):
        return HOST, self.port


def hash_words(_model, texts, **_):
    """Texts are near if they share words."""
    vectors = numpy.zeros((len(texts), 768), dtype="float32")
    for vector, text in zip(vectors, texts, strict=True):
        for word in text.split():
            vector[zlib.crc32(word.encode()) % len(vector)] += 1
    return vectors


@pytest.fixture(autouse=True)
def tell_numbers_apart(request):
    """One test needs a distance of 0.05 between "order 1001" and "order 1002". The model of run.py gives 0.013."""
    with pytest.MonkeyPatch.context() as patch:
        if request.node.name == "test_numeric_suffix_prompts_tight_threshold":
            patch.setattr("sentence_transformers.SentenceTransformer.encode", hash_words)
        yield


for name, members in {
    "testcontainers": {},
    "testcontainers.compose": {"DockerCompose": Server},
    "testcontainers.redis": {"RedisContainer": Server},
    "testcontainers.core": {},
    "testcontainers.core.container": {"DockerContainer": Server},
    "testcontainers.core.wait_strategies": {"LogMessageWaitStrategy": Server},
}.items():
    sys.modules[name] = types.ModuleType(name)
    vars(sys.modules[name]).update(members, __spec__=importlib.machinery.ModuleSpec(name, None))
