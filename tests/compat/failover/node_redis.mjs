// node-redis with its defaults: node_redis.mjs cluster|plain ADDRESS KEYS
import { createClient, createCluster, DisconnectsClientError } from "redis";
import { History } from "./history.mjs";

const [mode, address, keys] = process.argv.slice(2);
// By TLS when TLS_CA is set, which Node then has in NODE_EXTRA_CA_CERTS too.
const [scheme, defaults] = process.env.TLS_CA ? ["rediss", { socket: { tls: true } }] : ["redis", {}];
const url = `${scheme}://${address}`;
const client = mode === "cluster" ? createCluster({ rootNodes: [{ url }], defaults }) : createClient({ url });
client.on("error", () => {}); // what a request is answered is what counts
await client.connect();
// The client gives up what is under way to a node as it learns that no slot is there any more; an application asks again.
const again = async (ask) => {
  try {
    return await ask();
  } catch (error) {
    if (!(error instanceof DisconnectsClientError)) throw error;
    return ask();
  }
};
await new History(keys, (key) => again(() => client.get(key)), (key, value) => again(() => client.set(key, value))).run();
