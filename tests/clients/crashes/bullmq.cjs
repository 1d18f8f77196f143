// Adds jobs and runs them with a handler that always succeeds, until standard input closes.
const { Queue, Worker } = require("bullmq");
const { setTimeout: sleep } = require("node:timers/promises");

const [host, port] = process.argv[2].split(":");
const connection = { host, port: Number(port) };

// Errors are expected while a node is down. The driver inspects the queue afterwards.
const ignore = () => {};
const queue = new Queue("mail", { connection }).on("error", ignore);
new Worker("mail", async () => {}, { connection, concurrency: 4 }).on("error", ignore);

async function produce() {
  for (;;) {
    await queue.add("send", {}).catch(ignore);
    await sleep(20);
  }
}

produce();
produce();
process.stdin.on("end", () => process.exit(0)).resume();
