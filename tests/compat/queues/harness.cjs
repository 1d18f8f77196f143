// Settings and reporting for the Node.js libraries. See test_queues.py for the protocol.
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");

const [host, port] = process.env.GATEWAY.split(":");
const [jobs, consumers, index] = ["JOBS", "CONSUMERS", "INDEX"].map((name) => Number(process.env[name]));

const done = (job, part = 0) => console.log(`@done ${job} ${part}`);
const fail = (error) => console.log(`@error ${error?.stack ?? error}`);
process.on("uncaughtException", fail);

async function waitForStart() {
  console.log("@ready");
  await once(process.stdin, "data");
}

// Polls until `condition` holds. The driver enforces the deadline.
async function until(condition) {
  while (!(await condition())) await sleep(250);
}

function run({ produce, consume }) {
  if (index === consumers) produce().then(() => process.exit(0), fail);
  else consume().catch(fail);
}

module.exports = { connection: { host, port: Number(port) }, jobs, consumers, index, done, fail, waitForStart, until, run };
