"""Celery with Redis as broker and for results."""

import os

import jobs
from celery import Celery, group

app = Celery("celery_jobs", broker=f"{jobs.URL}/0", backend=f"{jobs.URL}/1")
# Messages whose worker did not hear that it got them come again after that many seconds (else: an hour).
app.conf.broker_transport_options = {"visibility_timeout": 15}
FAILOVER = "FAILOVER" in os.environ
if FAILOVER:
    sentinels = [f"sentinel://127.0.0.1:{port}" for port in os.environ["PORTS"].split()]
    app.conf.broker_url = ";".join(f"{sentinel}/0" for sentinel in sentinels)
    app.conf.result_backend = ";".join(f"{sentinel}/1" for sentinel in sentinels)
    app.conf.broker_transport_options["master_name"] = "mymaster"
    app.conf.result_backend_transport_options = {"master_name": "mymaster"}
WORKER = ("celery", "-A", "celery_jobs", "worker", "--concurrency", "4", "--loglevel", "WARNING")


@app.task
def job(n):
    return jobs.run(n)


if __name__ == "__main__" and FAILOVER:
    with jobs.worker(*WORKER):
        # The worker holds four messages for each of its processes.
        said = jobs.survive(lambda numbers: [app.send_task("celery_jobs.job", (n,)) for n in numbers], in_flight=16)
        assert app.send_task("celery_jobs.job", (-1,)).get(timeout=60) == -2
    print(said)
elif __name__ == "__main__":
    # Tasks under the name that the worker knows them by.
    results = group(app.signature("celery_jobs.job", (n,)) for n in range(jobs.COUNT)).apply_async()
    with jobs.worker(*WORKER):
        said = jobs.wait(in_flight=4)
        assert results.get(timeout=60) == [n * 2 for n in range(jobs.COUNT)]
    print(said)
