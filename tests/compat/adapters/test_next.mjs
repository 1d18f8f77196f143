// An application of Next.js as two processes, each at another node: what one of them revalidates is new in both.
// node test_next.mjs FOLDER, which has next, react, react-dom and ioredis installed.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { copyFileSync, mkdirSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createServer as createConnections } from "node:net";
import { join } from "node:path";
import { after, before, test } from "node:test";

const folder = process.argv[2];
const gateways = process.env.GATEWAYS.split(",");
const next = join(folder, "node_modules/next/dist/bin/next");
const files = {
  "next.config.js": `module.exports = { cacheHandler: require.resolve("./next_tags.cjs"), cacheMaxMemorySize: 0 };`,
  "app/layout.js": `export default ({ children }) => <html><body>{children}</body></html>;`,
  "app/[name]/page.js": `
    export const revalidate = 3600;
    export const generateStaticParams = () => [];
    export default async function Page({ params }) {
      const { name } = await params;
      const product = await fetch(process.env.ORIGIN, { next: { tags: ["product:42"] } });
      return <p>{\`\${name} has version \${await product.text()}.\`}</p>;
    }`,
  "app/revalidate/route.js": `
    import { revalidatePath, revalidateTag } from "next/cache";
    export async function POST(request) {
      const { tag, path, profile } = await request.json();
      tag ? revalidateTag(tag, profile) : revalidatePath(path);
      return Response.json({});
    }`,
};

let version = 1;
let asked = 0;
const origin = createServer((_, response) => {
  asked++;
  response.end(String(version));
});
const servers = [];

async function start(gateway, env) {
  const server = spawn(process.execPath, [next, "start", "-H", "127.0.0.1", "-p", "0"], {
    cwd: folder,
    env: { ...env, DCACHE_URL: `redis://${gateway}` },
    stdio: ["ignore", "pipe", "inherit"],
  });
  servers.push(server);
  let said = "";
  for await (const text of server.stdout.setEncoding("utf8").iterator({ destroyOnReturn: false })) {
    said += text;
    const url = /http:\/\/127\.0\.0\.1:[1-9]\d*/.exec(said);
    if (url && said.includes("Ready")) {
      server.stdout.resume();
      return url[0];
    }
  }
  throw new Error(`next start ended: ${said}`);
}

let urls;
let env;
before(async () => {
  await new Promise((done) => origin.listen(0, "127.0.0.1", done));
  for (const [name, text] of Object.entries(files)) {
    mkdirSync(join(folder, name, ".."), { recursive: true });
    writeFileSync(join(folder, name), text);
  }
  copyFileSync(new URL("next_tags.cjs", import.meta.url), join(folder, "next_tags.cjs"));
  env = { ...process.env, NEXT_TELEMETRY_DISABLED: "1", ORIGIN: `http://127.0.0.1:${origin.address().port}` };
  const building = { ...env, DCACHE_URL: `redis://${gateways[0]}` };
  execFileSync(process.execPath, [next, "build"], { cwd: folder, env: building, stdio: "inherit" });
  urls = await Promise.all(gateways.slice(0, 2).map((gateway) => start(gateway, env)));
});
after(() => {
  servers.forEach((server) => server.kill());
  origin.close();
});

async function shown(url, name) {
  const response = await fetch(`${url}/${name}`);
  assert.equal(response.status, 200);
  return /has version (\d+)\./.exec(await response.text())[1];
}
const all = (name) => Promise.all(urls.map((url) => shown(url, name)));
async function revalidate(url, what) {
  const response = await fetch(`${url}/revalidate`, { method: "POST", body: JSON.stringify(what) });
  assert.equal(response.status, 200);
}

test("a tag that one process revalidates is new in both, and made once", async () => {
  assert.equal(await shown(urls[0], "home"), "1");
  version = 2;
  assert.deepEqual(await all("home"), ["1", "1"]);
  assert.equal(asked, 1);
  await revalidate(urls[1], { tag: "product:42", profile: { expire: 0 } });
  assert.equal(await shown(urls[0], "home"), "2");
  assert.deepEqual(await all("home"), ["2", "2"]);
  assert.equal(asked, 2);
});

test("so is a path, with what fetch got for it", async () => {
  assert.deepEqual(await all("other"), ["2", "2"]);
  version = 3;
  await revalidate(urls[0], { path: "/other" });
  assert.equal(await shown(urls[1], "other"), "3");
  assert.deepEqual(await all("other"), ["3", "3"]);
});

test("with a profile too", async () => {
  version = 4;
  await revalidate(urls[0], { tag: "product:42", profile: "max" });
  assert.equal(await shown(urls[1], "home"), "4");
  assert.deepEqual(await all("other"), ["4", "4"]);
});

test("pages are served while the cache ends every connection", async () => {
  const broken = createConnections((connection) => connection.destroy());
  await new Promise((done) => broken.listen(0, "127.0.0.1", done));
  try {
    const url = await start(`127.0.0.1:${broken.address().port}`, env);
    assert.equal(await shown(url, "home"), String(version));
  } finally {
    broken.close();
  }
});
