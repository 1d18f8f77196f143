// bee-queue: one queue, which must publish an event for every job and end up empty.
const assert = require("node:assert/strict");
const Queue = require("bee-queue");
const { connection, jobs, done, fail, waitForStart, until, run } = require("./harness.cjs");

const queue = new Queue("mail", { redis: connection });
queue.on("error", fail).on("failed", (_, error) => fail(error));

run({
  async produce() {
    let events = 0;
    queue.on("job succeeded", () => events++);
    await queue.ready();
    await waitForStart();
    for (let number = 0; number < jobs; number++) await queue.createJob({ number }).save();
    await until(() => events >= jobs);
    const { waiting, active, succeeded } = await queue.checkHealth();
    assert.deepEqual({ waiting, active, succeeded, events }, { waiting: 0, active: 0, succeeded: jobs, events: jobs });
  },
  async consume() {
    await queue.ready();
    queue.process(async (job) => done(job.data.number));
    await waitForStart();
  },
});
