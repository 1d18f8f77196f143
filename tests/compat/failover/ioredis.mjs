// ioredis with its defaults: ioredis.mjs cluster|plain ADDRESS KEYS
import { Cluster, Redis } from "ioredis";
import { History } from "./history.mjs";

const [mode, address, keys] = process.argv.slice(2);
// By TLS when TLS_CA is set, which Node then has in NODE_EXTRA_CA_CERTS too.
const [scheme, redisOptions] = process.env.TLS_CA ? ["rediss", { tls: {} }] : ["redis", {}];
const url = `${scheme}://${address}`;
const client = mode === "cluster" ? new Cluster([url], { redisOptions }) : new Redis(url);
client.on("error", () => {}); // what a request is answered is what counts
await new History(keys, (key) => client.get(key), (key, value) => client.set(key, value)).run();
