"""channels_redis: each job is a message to a group, which every consumer must receive once."""

import asyncio

import harness
from channels_redis.core import RedisChannelLayer

# A channel silently drops group messages beyond its capacity of 100, so consumers acknowledge each batch.
BATCH = 80

layer = RedisChannelLayer(hosts=[harness.URL])


async def produce() -> None:
    harness.wait_for_start()
    for job in range(harness.JOBS):
        ends_batch = (job + 1) % BATCH == 0
        await layer.group_send("room", {"type": "chat", "job": job, "acknowledge": ends_batch})
        if ends_batch:
            for _ in range(harness.CONSUMERS):
                await layer.receive("acknowledgements")
    await layer.close_pools()


async def consume() -> None:
    channel = await layer.new_channel()
    await layer.group_add("room", channel)
    harness.wait_for_start()
    while True:
        message = await layer.receive(channel)
        harness.done(message["job"], harness.INDEX)
        if message["acknowledge"]:
            await layer.send("acknowledgements", {"type": "acknowledgement"})


asyncio.run(produce() if harness.IS_PRODUCER else consume())
