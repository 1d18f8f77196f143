// Adds or runs BullMQ jobs for test_outages.py. The arguments are a gateway, the queue's key prefix, and `produce` or `work`.
const { Queue, Worker } = require("bullmq");
const { writeSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const [gateway, prefix, role] = process.argv.slice(2);
const [host, port] = gateway.split(":");
const connection = { host, port: Number(port) };

// Errors are expected while the nodes are down.
const ignore = () => {};
const report = (event, number) => writeSync(1, `${event} ${number}\n`);

async function produce() {
  const queue = new Queue("mail", { connection, prefix }).on("error", ignore);

  for (let number = 0; ; number++) {
    await queue.add("send", { number }).then(() => report("added", number), ignore);
    await sleep(10);
  }
}

function work() {
  // A job whose reply was lost returns to the queue once its lock has expired.
  const options = { connection, prefix, concurrency: 4, lockDuration: 3000, stalledInterval: 1000, maxStalledCount: 100 };
  new Worker("mail", async (job) => report("done", job.data.number), options).on("error", ignore);
}

role === "produce" ? produce() : work();
