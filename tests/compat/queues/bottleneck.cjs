// bottleneck: the consumers share a limiter that admits one job at a time. The producer only checks the limiter's count.
const { mkdir, rmdir } = require("node:fs/promises");
const Bottleneck = require("bottleneck");
const { connection, jobs, consumers, index, done, fail, waitForStart, until, run } = require("./harness.cjs");

const limiter = new Bottleneck({ id: "api", maxConcurrent: 1, datastore: "ioredis", clientOptions: connection });
limiter.on("error", fail);

async function criticalSection(number) {
  // Fails with EEXIST if another job is running.
  await mkdir(process.env.MARKER);
  done(number);
  await rmdir(process.env.MARKER);
}

run({
  async produce() {
    await limiter.ready();
    await waitForStart();
    await until(async () => (await limiter.done()) === jobs);
  },
  async consume() {
    await limiter.ready();
    await waitForStart();
    for (let number = index; number < jobs; number += consumers) await limiter.schedule(criticalSection, number);
  },
});
