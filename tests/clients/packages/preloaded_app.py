"""A web application that uses the client at import, so before `gunicorn --preload` forks. test_forks.py runs it."""

import os

if os.environ["PATCH_AT_IMPORT"]:
    import gevent.monkey

    gevent.monkey.patch_all()

import json
import ssl
import time

from firn_client import Client

if os.environ["PATCH_AT_IMPORT"]:
    tls = ssl.create_default_context(cafile=os.environ["CA"])
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    db = Client(os.environ["SECURE"], tls=tls, password=os.environ["PASSWORD"])
else:
    # gevent cannot use a TLS context from before its patches.
    db = Client(os.environ["SERVER"])
lock = db.lock("lock", ttl=600, renew=True)
watch = db.watch(prefix="flag/")
mirror = db.mirror(prefix="flag/")
watched = []

# Only the mirror's watch can deliver this, so that connection is open at the fork.
db.put("flag/0", "")
while not mirror.get("flag/0"):
    time.sleep(0.01)


def application(environ, start_response):
    while len(watched) < int(environ["QUERY_STRING"]):
        watched.append(next(watch).key.decode())
    mirrored = [entry.key.decode() for entry in mirror.entries()]
    state = {"mirrored": mirrored, "watched": watched, "is_current": mirror.is_current, "is_held": lock.is_held}
    start_response("200 OK", [("worker", str(os.getpid()))])
    return [json.dumps(state).encode()]
