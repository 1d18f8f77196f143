"""arq: polling workers that claim jobs with WATCH. The queue must end up empty."""

import asyncio

import harness
from arq import Worker, create_pool
from arq.connections import RedisSettings


async def work(_context: object, job: int) -> None:
    harness.done(job)


async def main() -> None:
    pool = await create_pool(RedisSettings.from_dsn(harness.URL))
    harness.wait_for_start()
    if harness.IS_PRODUCER:
        for job in range(harness.JOBS):
            assert await pool.enqueue_job("work", job), f"job {job} was refused as a duplicate"
        while await pool.zcard(pool.default_queue_name):
            await asyncio.sleep(0.25)
        await pool.aclose()
    else:
        await Worker([work], redis_pool=pool).async_run()


asyncio.run(main())
