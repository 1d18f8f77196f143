// Adds jobs and runs them with a handler that always succeeds, until standard input closes.
// The arguments are a gateway and the key prefix of each queue.
const { Queue, Worker } = require("bullmq");
const { setTimeout: sleep } = require("node:timers/promises");

const [host, port] = process.argv[2].split(":");
const connection = { host, port: Number(port) };

// Errors are expected while a node is down. The driver inspects the queue afterwards.
const ignore = () => {};

async function produce(queue) {
  for (;;) {
    await queue.add("send", {}).catch(ignore);
    await sleep(20);
  }
}

for (const prefix of process.argv.slice(3)) {
  const queue = new Queue("mail", { connection, prefix }).on("error", ignore);
  new Worker("mail", async () => {}, { connection, prefix, concurrency: 4 }).on("error", ignore);

  produce(queue);
  produce(queue);
}
process.stdin.on("end", () => process.exit(0)).resume();
