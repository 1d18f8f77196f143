// Increments a counter through Sentinel with ioredis: writer.cjs KEY PORT... Prints each result.
const Redis = require("ioredis");
const { setTimeout: sleep } = require("node:timers/promises");

const [key, ...ports] = process.argv.slice(2);
const client = new Redis({ name: "mymaster", sentinels: ports.map((port) => ({ host: "127.0.0.1", port: Number(port) })) });
client.on("error", (error) => console.log("error", error.message));
(async () => {
  for (;;) {
    console.log(await client.incr(key).then(String, (error) => `error ${error.message}`));
    await sleep(5);
  }
})();
