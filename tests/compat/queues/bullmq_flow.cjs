// BullMQ flows: each job is a parent that needs the result of a child in another queue.
const assert = require("node:assert/strict");
const { FlowProducer, Queue, Worker } = require("bullmq");
const { connection, jobs, done, fail, waitForStart, until, run } = require("./harness.cjs");

const processors = {
  async children(job) {
    done(job.data.number, 0);
    return job.data;
  },
  async parents(job) {
    assert.deepEqual(Object.values(await job.getChildrenValues()), [job.data]);
    done(job.data.number, 1);
  },
};

run({
  async produce() {
    const flows = new FlowProducer({ connection }).on("error", fail);
    const parents = new Queue("parents", { connection }).on("error", fail);
    await flows.waitUntilReady();
    await waitForStart();
    for (let number = 0; number < jobs; number++) {
      const data = { number };
      await flows.add({ name: "parent", queueName: "parents", data, children: [{ name: "child", queueName: "children", data }] });
    }
    await until(async () => (await parents.getCompletedCount()) === jobs);
  },
  async consume() {
    for (const [queue, processor] of Object.entries(processors)) {
      const worker = new Worker(queue, processor, { connection });
      worker.on("error", fail).on("failed", (_, error) => fail(error));
      await worker.waitUntilReady();
    }
    await waitForStart();
  },
});
