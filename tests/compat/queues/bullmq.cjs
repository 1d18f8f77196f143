// BullMQ: one queue, which must record every job as completed.
const { Queue, Worker } = require("bullmq");
const { connection, jobs, done, fail, waitForStart, until, run } = require("./harness.cjs");

run({
  async produce() {
    const queue = new Queue("mail", { connection }).on("error", fail);
    await queue.waitUntilReady();
    await waitForStart();
    for (let number = 0; number < jobs; number++) await queue.add("send", { number });
    await until(async () => (await queue.getCompletedCount()) === jobs);
  },
  async consume() {
    const worker = new Worker("mail", async (job) => done(job.data.number), { connection });
    worker.on("error", fail).on("failed", (_, error) => fail(error));
    await worker.waitUntilReady();
    await waitForStart();
  },
});
