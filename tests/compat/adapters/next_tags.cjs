// Next.js's cache and its tags in dcache: all processes of an application share them. Copy this file beside next.config.js, install
// ioredis, and name it there:
//
//     module.exports = { cacheHandler: require.resolve("./next_tags.cjs"), cacheMaxMemorySize: 0 };
//
// DCACHE_URL is the gateway of any node, redis://127.0.0.1:6379 when it is not set. fetch with next.tags, revalidateTag and
// revalidatePath are called as always. Applications that share a cluster need a DCACHE_PREFIX each.
const { readFileSync } = require("node:fs");
const { join } = require("node:path");
const { deserialize, serialize } = require("node:v8");
const Redis = require("ioredis");

const PREFIX = process.env.DCACHE_PREFIX ?? "next:";
const MONTH = 30 * 24 * 3600;

// Next.js makes a handler for each request; they share these. An invalidation may wait 4 s for a node that is lost, a page may not.
const url = process.env.DCACHE_URL ?? "redis://127.0.0.1:6379";
const connect = (commandTimeout) =>
  new Redis(url, { commandTimeout, maxRetriesPerRequest: 1, retryStrategy: () => 100 }).on("error", (error) =>
    console.warn("dcache:", error.message),
  );
const reader = connect(1000);
const writer = connect(5000);

module.exports = class TaggedCacheHandler {
  // The tags of the path on which a value of fetch is missed: Next.js names them when it reads, not when it writes.
  pathTags = new Map();

  constructor({ serverDistDir }) {
    this.serverDistDir = serverDistDir;
  }

  async get(id, { kind, softTags = [] }) {
    try {
      const key = this.keyOf(id, kind === "FETCH");
      const [value, has] = await Promise.all([
        reader.getBuffer(key),
        softTags.length ? reader.call("TAG", "HAS", key, ...softTags) : 0,
      ]);
      if (!value) {
        this.pathTags.set(key, softTags);
        return null;
      }
      // Another path has made this value, and from now on this one uses it too.
      if (has < softTags.length) await writer.call("TAG", "ADD", key, ...softTags);
      return deserialize(value);
    } catch (error) {
      // Without its cache the application is slower, and serves its pages all the same.
      console.warn("dcache: not read:", error.message);
      return null;
    }
  }

  async set(id, value, { fetchCache, tags = [], cacheControl }) {
    const key = this.keyOf(id, fetchCache);
    const ofPage = value?.headers?.["x-next-cache-tags"]?.split(",") ?? [];
    const all = [...new Set([...tags, ...(value?.tags ?? []), ...ofPage, ...(this.pathTags.get(key) ?? [])])];
    this.pathTags.delete(key);
    // Next.js itself tells when a value is to be made anew; here it stays for as long as it may be shown.
    const seconds = Math.ceil(cacheControl?.expire ?? MONTH);
    const entry = serialize({ value, lastModified: Date.now(), cacheControl });
    await writer.call("SET", key, entry, "EX", Math.max(seconds, 1), "TAGS", all.length, ...all);
  }

  // A profile allows old values for a while. Here they end at once, so that no page is made anew of an old value of fetch.
  async revalidateTag(tags) {
    const names = [tags].flat();
    if (names.length) await writer.call("INVALIDATE", "TAG", ...names);
  }

  resetRequestCache() {
    this.pathTags.clear();
  }

  // Pages name scripts of their build, so each build has pages of its own. What fetch got outlives it.
  keyOf(id, isFetch) {
    if (isFetch) return PREFIX + id;
    this.build ??= readFileSync(join(this.serverDistDir, "..", "BUILD_ID"), "utf8");
    return `${PREFIX}${this.build}:${id}`;
  }
};
