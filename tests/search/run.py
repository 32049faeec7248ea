"""Runs the test suites of libraries that use JSON and search: run.py FIRN DIRECTORY [SUITE...].

Each suite is cloned into DIRECTORY, unless it is there. It runs in a network namespace that has only loopback, because
the suites use default ports and name other hosts. The run fails if a test fails that known.txt does not list,
or if fewer tests pass than before.
"""

import fcntl
import fnmatch
import os
import socket
import struct
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

HERE = Path(__file__).resolve().parent
SET_INTERFACE_FLAGS = 0x8914
UP = 1
# The repository, its commit, the directory of the package, and the arguments of pytest.
SUITES = {
    "om-python": (
        "redis/redis-om-python", "1c554002931dd6f83c6e2b8a0ef25ce5a7957a85", ".",
        ["tests", "--ignore-glob=*benchmark*"],
    ),
    "langchain": (
        "langchain-ai/langchain-redis", "8d89e568769165b9269c984a24cdba2c8e997fa2", "libs/redis", ["tests"],
    ),
    "langgraph": ("redis-developer/langgraph-redis", "32de20776e4dd4128b2c9eeafeea9742dc7a819b", ".", ["tests"]),
    "redisvl": (
        "redis/redis-vl-python", "0f6409787dca59b46f75c2772e457504f7bf5e17", ".",
        ["tests/integration", "--ignore-glob=*mcp*", "--ignore-glob=*sql*", "--ignore-glob=*langcache*"],
    ),
    "om-node": ("redis/redis-om-node", "fe1eea9072fad7faed69a98b1885f906c46045d6", ".", None),
}
MIN_PASSED = {"om-python": 269, "langchain": 264, "langgraph": 826, "redisvl": 496, "om-node": 92}
EMBEDDER = "sentence-transformers/all-mpnet-base-v2"
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
# The models that the suites name, and those that they get.
MODELS = {
    EMBEDDER: EMBEDDER,
    "redis/langcache-embed-v1": EMBEDDER,
    "sentence-transformers/all-MiniLM-L6-v2": "sentence-transformers/all-MiniLM-L6-v2",
    "cross-encoder/ms-marco-MiniLM-L-6-v2": RERANKER,
    "cross-encoder/stsb-distilroberta-base": RERANKER,
}


def run(*command, **options):
    subprocess.run(command, check=True, **options)


def install(name, directory):
    repository, commit, package, arguments = SUITES[name]
    clone = directory / name
    if not clone.exists():
        run("git", "clone", "--quiet", f"https://github.com/{repository}", clone)
    run("git", "checkout", "--quiet", commit, cwd=clone)
    if arguments is None and not (clone / "node_modules").exists():
        run("npm", "install", "--silent", "--no-fund", "--no-audit", "--ignore-scripts", cwd=clone)
    if name == "om-python":
        run(sys.executable, "make_sync.py", cwd=clone)
    return clone / package


def download_models(home):
    """Fills a cache of Hugging Face, because the suites have no network."""
    os.environ["HF_HOME"] = str(home)
    os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
    for named, given in MODELS.items():
        link, folder = (home / "hub" / f"models--{name.replace('/', '--')}" for name in (named, given))
        if not (folder / "complete").exists():
            from sentence_transformers import CrossEncoder, SentenceTransformer

            (CrossEncoder if given == RERANKER else SentenceTransformer)(given)
            (folder / "complete").touch()
        if not link.exists():
            link.symlink_to(folder.name)


def run_isolated(name, report):
    """Runs inside the namespace, in the directory of the package."""
    from stand_ins import Server

    fcntl.ioctl(socket.socket(), SET_INTERFACE_FLAGS, struct.pack("16sH22x", b"lo", UP))
    arguments = SUITES[name][3]
    if arguments is None:
        command = ["node_modules/.bin/vitest", "run", "--dir", "spec/functional", "--no-threads"]
        command += ["--reporter=junit", f"--outputFile={report}"]
    else:
        command = [sys.executable, "-m", "pytest", "-p", "stand_ins", "-o", "addopts=", "--tb=line"]
        command += ["--continue-on-collection-errors", f"--junitxml={report}", *arguments]
    with Server(port=6380 if name == "om-python" else 6379):
        subprocess.run(command, check=False)


def judge(name, report):
    """Prints the result. Returns whether it is the known one."""
    lines = (line.strip() for line in (HERE / "known.txt").read_text().splitlines())
    known = [line for line in lines if line and not line.startswith("#")]
    counts = {"passed": 0, "skipped": 0, "known failures": 0, "other failures": 0}
    for case in ElementTree.parse(report).iter("testcase"):
        problems = [*case.iter("failure"), *case.iter("error")]
        if not problems:
            counts["passed" if case.find("skipped") is None else "skipped"] += 1
            continue
        text = " ".join(f"{name} {case.get('classname')}.{case.get('name')}: {problems[0].get('message')}".split())
        if any(fnmatch.fnmatchcase(text, pattern) for pattern in known):
            counts["known failures"] += 1
        else:
            counts["other failures"] += 1
            print(text[:300])
    print(f"{name}:", ", ".join(f"{count} {what}" for what, count in counts.items()), flush=True)
    if counts["passed"] < MIN_PASSED[name]:
        print(f"{name}: at least {MIN_PASSED[name]} must pass")
        return False
    return counts["other failures"] == 0


def main(firn, directory, *names):
    directory = Path(directory).resolve()
    directory.mkdir(parents=True, exist_ok=True)
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    download_models(directory / "models")
    environment = {
        "HF_HOME": str(directory / "models"),
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "PYTHONPATH": str(HERE),
        "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),
        "SUITES_BINARY": os.path.abspath(firn),
        "REDIS_OM_URL": "redis://localhost:6380?decode_responses=True",
    }
    is_good = True
    for name in names or SUITES:
        package = install(name, directory)
        report = directory / f"{name}.xml"
        report.unlink(missing_ok=True)
        with open(directory / f"{name}.log", "w") as log:
            command = ["unshare", "--map-root-user", "--net", sys.executable, HERE / "run.py", "--isolated"]
            run(*command, name, report, cwd=package, env=environment, stdout=log, stderr=log)
        is_good &= judge(name, report)
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(run_isolated(*sys.argv[2:]) if sys.argv[1] == "--isolated" else main(*sys.argv[1:]))
