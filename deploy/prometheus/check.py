#!/usr/bin/env python3
"""Evaluates every panel and every alert in Prometheus against running servers.

    deploy/prometheus/check.py BINARY         a single server, then a cluster of one node

Needs `prometheus` and `promtool`. Each expression must be valid, and each panel must show something, but for those that
count what has not happened, and for those of clusters on a single server.
"""

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

HERE = os.path.dirname(os.path.abspath(__file__))
# What a server that was just started has nothing of: no merges, no misses, no other nodes.
QUIET = re.compile(r"firn_raft_(sent|message|connection|connect)|firn_requests_total\{[^}]*code!~|cache_|filter_|lag_entries"
                   r"|shard|firn_(forwarded|move|balancer|certificate)")
OF_CLUSTERS = re.compile(r"firn_raft_")


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def ask(url, data=None, method="GET"):
    request = urllib.request.Request(url, data=data, method=method)
    with urllib.request.urlopen(request, timeout=10) as reply:
        return reply.read()


def panels(dashboard):
    for panel in dashboard["panels"]:
        yield panel
        yield from panel.get("panels", [])


def filled(expression):
    for name, value in {"$__rate_interval": "10s", "$node": ".*", "$op": ".*", "$faults": "internal",
                        "$namespace": ".*", "$job": "firn"}.items():
        expression = expression.replace(name, value)
    return expression


def check(firn, scratch, flags):
    http, prometheus = free_port(), free_port()
    config = os.path.join(scratch, "prometheus.yml")
    with open(config, "w") as out:
        out.write("global: {scrape_interval: 1s}\nscrape_configs:\n  - job_name: firn\n"
                  f"    static_configs: [{{targets: ['127.0.0.1:{http}']}}]\n")
    data = tempfile.mkdtemp(dir=scratch)
    running = [
        subprocess.Popen([firn, "serve", "--data-dir", f"{data}/firn", "--http", f"127.0.0.1:{http}", "--resp", "off",
                          "--backup-to", f"{data}/backups", "--log-level", "error", *flags],
                         stdout=subprocess.DEVNULL),
        subprocess.Popen(["prometheus", f"--config.file={config}", f"--storage.tsdb.path={data}/tsdb",
                          f"--web.listen-address=127.0.0.1:{prometheus}", "--log.level=error"]),
    ]
    problems = []
    try:
        end = time.time() + 12
        while time.time() < end:
            try:
                ask(f"http://127.0.0.1:{http}/v1/keys/k", b"v", "PUT")
                ask(f"http://127.0.0.1:{http}/v1/keys/k")
            except OSError:
                pass
            time.sleep(0.05)

        def query(expression):
            asked = urllib.parse.urlencode({"query": filled(expression)})
            try:
                return json.loads(ask(f"http://127.0.0.1:{prometheus}/api/v1/query?{asked}"))["data"]["result"]
            except urllib.error.HTTPError as error:
                problems.append(f"{expression}\n    {json.loads(error.read())['error']}")
                return [None]

        with open(os.path.join(HERE, "../grafana/dashboards/firn.json")) as text:
            dashboard = json.load(text)
        for panel in panels(dashboard):
            for target in panel.get("targets", []):
                expression = target["expr"]
                is_quiet = QUIET.search(expression) or not flags and OF_CLUSTERS.search(expression)
                if not query(expression) and not is_quiet:
                    problems.append(f"{panel['title']}: shows nothing: {expression}")
        with open(os.path.join(HERE, "alerts.yml")) as text:
            rules = re.findall(r"alert: (\w+)\n\s+expr: (?:[>|]-?\n)?((?:.|\n)*?)\n\s+(?:for|labels):", text.read())
        for name, expression in rules:
            # How full the disk is depends on the machine.
            if query(" ".join(expression.split())) not in ([], [None]) and name != "FirnDiskFilling":
                problems.append(f"{name} fires for a server in good health")
    finally:
        for process in running:
            process.terminate()
            process.wait()
    return problems


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    firn = os.path.abspath(sys.argv[1])
    subprocess.run(["promtool", "test", "rules", "alerts_test.yml"], cwd=HERE, check=True, stdout=subprocess.DEVNULL)
    with tempfile.TemporaryDirectory() as scratch:
        alone = check(firn, scratch, [])
        problems = alone + check(firn, scratch, ["--peer-addr", f"127.0.0.1:{free_port()}", "--init-cluster"])
    print("\n".join(problems) or "every panel and every alert is evaluated")
    sys.exit(bool(problems))


main()
