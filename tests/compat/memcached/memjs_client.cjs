// Runs memjs: each node must see the writes made through the others.
const assert = require("node:assert/strict");
const memjs = require("memjs");

async function main() {
  // The default timeouts, 0.5 s per request, are too short for a busy test machine.
  const clients = process.argv.slice(2).map((server) => memjs.Client.create(server, { timeout: 30, conntimeout: 30 }));
  const [one, two, three] = clients;
  await one.flush();
  const keys = Array.from({ length: 500 }, (_, n) => `key:${n}`);
  await Promise.all(keys.map((key) => one.set(key, key, {})));
  assert.deepEqual(await Promise.all(keys.map(async (key) => String((await two.get(key)).value))), keys);
  assert.equal(await three.add("key:0", "x", {}), false);
  assert.equal(await three.replace("none", "x", {}), false);
  assert.equal((await one.increment("n", 1, { initial: 5 })).value, 5);
  assert.equal((await two.decrement("n", 2, {})).value, 3);
  assert.equal(await three.touch("n", 100), true);
  assert.equal(await one.delete("n"), true);
  assert.equal((await two.get("n")).value, null);
  clients.forEach((client) => client.close());
  console.log("ok memjs");
  process.exitCode = 0;
}

// Fail if the process ends with a request unanswered.
process.exitCode = 1;
main();
