"""A plugin of pytest: FirnDB stands in for the containers of Redis."""

import importlib.machinery
import os
import re
import subprocess
import sys
import tempfile
import types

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
