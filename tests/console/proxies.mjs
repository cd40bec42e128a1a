// The console behind nginx, as people configure it and as the manual does.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { documented, missing, withNginx } from "./nginx.mjs";

const run = promisify(execFile);

/** The address of nginx, which no other test uses. */
const HOST = "127.8.7.6";
const [PORT, OTHER_PORT] = [19480, 19481];
/** Makes Chromium find nginx under these names. It treats them as remote ones. */
export const RESOLVER = `--host-resolver-rules=MAP *.example.org ${HOST},MAP *.internal ${HOST}`;

const TLS = "ssl_certificate kv.example.org.crt; ssl_certificate_key kv.example.org.key;";
const GZIP = "gzip on; gzip_min_length 1; gzip_types *;";
const LOCAL = `http://kv.internal:${PORT}`;

/** Scenarios for the tools of `main.mjs`. */
export function proxies({ nodes, open, close, put }) {
  const node = new URL(nodes.url).host;
  const stored = async (key) =>
    (await fetch(`${nodes.url}/v1/keys/${encodeURIComponent(key)}`)).text();
  const server = (content, flags = "") => `server { listen ${HOST}:${PORT} ${flags}; ${content} }`;
  const plain = `location / { proxy_pass http://${node}; }`;

  /** Runs `body` behind nginx, or returns the reason why it cannot. */
  async function behind(config, body) {
    if (!nodes.isReal) return "the mock does not check origins";
    return missing ? `${missing} is not installed` : withNginx(config, body);
  }

  /** Reads a key in the console at `url`, sees it change, and edits it. */
  async function edit(url, key = "test/proxied") {
    const encoded = encodeURIComponent(key);
    await put(encoded, "first");
    const page = await open(`keys/default/${encoded}`, { url });
    const value = page.getByRole("region", { name: "Value" });
    await value.getByText("first").waitFor();
    await put(encoded, "watched");
    await value.getByText("watched").waitFor();
    await page.getByRole("button", { name: "Edit" }).click();
    await page.getByLabel("Value").fill("edited");
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByText(/^Saved at revision/).waitFor();
    assert.equal(await stored(key), "edited");
    await close(page);
  }

  return {
    "behind nginx with its default Host header, keys are read, watched and edited": () =>
      behind(server(plain), async () => {
        // Chromium sends Sec-Fetch-Site to the first of these, but not to the second.
        await edit(`http://${HOST}:${PORT}/`);
        await edit(`${LOCAL}/`);
      }),

    "behind nginx with TLS, an upstream name and compression, the console needs no setting": () =>
      behind(
        `upstream nodes { server ${node}; }
         ${server(`${TLS} ${GZIP} location / { proxy_pass http://nodes; }`, "ssl")}`,
        () => edit(`https://kv.example.org:${PORT}/`),
      ),

    "behind nginx as the manual configures it, the console works": () =>
      behind(
        documented()
          .replace("listen 443", `listen ${HOST}:${PORT}`)
          .replaceAll("127.0.0.1:742", `${node.slice(0, -1)}`),
        // A local name stands in for the manual's entry in listen.http_names.
        () => edit(`https://kv.internal:${PORT}/holdfast`),
      ),

    "behind nginx with a path prefix, the console works with and without the slash": () =>
      behind(
        server(`location /slash/ { proxy_pass http://${node}/; }
          location /bare { proxy_pass http://${node}/; }
          location /cut { rewrite ^/cut/?(.*) /$1 break; proxy_pass http://${node}; }`),
        async () => {
          for (const path of ["slash", "bare", "cut", "slash/console/index.html"])
            await edit(`${LOCAL}/${path}`);
          // These configurations normalize paths.
          for (const key of ["/test/rooted", "test//twice", "test/x/../up"])
            await edit(`${LOCAL}/slash/`, key);
        },
      ),

    "behind nginx, the commands to connect use the proxy, and no link bypasses it": () =>
      behind(server(`location /kv/ { proxy_pass http://${node}/; }`), async () => {
        const curl = (page) => page.getByRole("region", { name: "curl", exact: true }).innerText();
        const url = `http://${HOST}:${PORT}/kv/`;
        const page = await open("connect", { url });
        const [commands] = (await curl(page)).split("\n\n");
        assert.ok(commands.includes(`${url}v1/keys/greeting`), commands);
        const env = { ...process.env, no_proxy: "*" };
        assert.match((await run("sh", ["-ec", commands], { env })).stdout, /\}\s*hello$/);
        await page.goto(`${url}#/overview`);
        await page.getByText("(this node)").waitFor();
        assert.equal(await page.locator("a[href^=http]").count(), 0);
        // nginx serves the console under this path too.
        await page.goto(`${url}$(a);'b%2F..%2F/#/connect`);
        assert.ok((await curl(page)).includes("/kv/%24%28a%29%3b%27b%2F..%2F/v1/keys/greeting"));
        await close(page);
      }),

    "behind nginx, an unknown name on plain HTTP is refused with the remedy": () =>
      behind(server(plain), async () => {
        const page = await open("keys", { url: `${LOCAL}/` });
        await page.goto(`http://kv.example.org:${PORT}/`);
        const remedy = /"kv.example.org" is not allowed.*listen.http_names/;
        await page.getByText(remedy).first().waitFor();
        await close(page);
      }),

    "behind nginx, a page of another origin changes nothing": () =>
      behind(
        `${server(plain)}
         server { listen ${HOST}:${OTHER_PORT}; default_type text/html; return 200 "<h1>x</h1>"; }`,
        async () => {
          await put("test/guarded", "1");
          for (const name of [HOST, "kv.internal"]) {
            const page = await open("", { url: `http://${name}:${OTHER_PORT}/` });
            const send = async (url) => {
              await fetch(url, { method: "POST", mode: "no-cors" });
              const marked = { method: "POST", headers: { "holdfast-same-origin": "1" } };
              return fetch(url, marked).catch(() => "blocked");
            };
            const url = `http://${name}:${PORT}/v1/increment/test/guarded`;
            assert.equal(await page.evaluate(send, url), "blocked");
            await page.close();
          }
          assert.equal(await stored("test/guarded"), "1");
        },
      ),
  };
}
