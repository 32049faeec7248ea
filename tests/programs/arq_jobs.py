"""arq with results, a delayed job and one that asks to be tried again."""

import asyncio

import jobs
from arq import Retry, create_pool
from arq.connections import RedisSettings
from redis.asyncio.retry import Retry as Reconnect
from redis.backoff import ExponentialBackoff
from redis.exceptions import ConnectionError

CONCURRENCY = 8


async def job(context, n):
    return await asyncio.to_thread(jobs.run, n)


async def flaky(context):
    if context["job_try"] < 3:
        raise Retry(defer=0.1)
    return context["job_try"]


class WorkerSettings:
    functions = [job, flaky]
    redis_settings = RedisSettings.from_dsn(jobs.URL)
    # Without these a worker ends when its server does.
    redis_settings.retry = Reconnect(ExponentialBackoff(), 10)
    redis_settings.retry_on_error = [ConnectionError]
    max_jobs = CONCURRENCY
    poll_delay = 0.1
    # A job counts as running for ten seconds more, also if the worker did not hear that it got it.
    job_timeout = 5


async def main():
    redis = await create_pool(WorkerSettings.redis_settings)
    sent = [await redis.enqueue_job("job", n, _job_id=f"job-{n}") for n in range(jobs.COUNT)]
    assert await redis.enqueue_job("job", 0, _job_id="job-0") is None, "a job is queued once"
    later = await redis.enqueue_job("flaky", _defer_by=0.5)
    with jobs.worker("arq", "arq_jobs.WorkerSettings"):
        said = await asyncio.to_thread(jobs.wait, CONCURRENCY)
        assert [await one.result(timeout=30) for one in sent] == [n * 2 for n in range(jobs.COUNT)]
        assert await later.result(timeout=30) == 3
    assert await redis.queued_jobs() == []
    print(said)


if __name__ == "__main__":
    asyncio.run(main())
