// The console as people use it. Each scenario is a fact about it; its screenshots are kept.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { cluster } from "./cluster.mjs";
import { RESOLVER, proxies } from "./proxies.mjs";
import { troubles } from "./troubles.mjs";
import { values } from "./values.mjs";
import { views } from "./views.mjs";

const { WORK, CHROMIUM, HOLDFAST_BINARY } = process.env;
const fetched = createRequire(`${WORK}/package.json`);
const { chromium } = fetched("playwright-core");
const axe = readFileSync(fetched.resolve("axe-core/axe.min.js"), "utf8");

const PAGES = ["overview", "ring", "ranges", "keys", "locks", "hot", "connect"];
/** Without these, Chromium looks for servers of its maker at every start. */
const QUIET = [
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];
const pause = (ms) => new Promise((done) => setTimeout(done, ms));

const browser = await chromium.launch({ executablePath: CHROMIUM, args: [...QUIET, RESOLVER] });
const nodes = await cluster(process.argv[2] === "mock", WORK, HOLDFAST_BINARY);

/** Writes a value by the REST API, as another program would. */
async function put(key, value) {
  const headers = { "content-type": "application/octet-stream" };
  const answer = await fetch(`${nodes.url}/v1/keys/${key}`, {
    method: "PUT",
    headers,
    body: value,
  });
  assert.equal(answer.status, 200, `${key}: ${await answer.text()}`);
}

/**
 * Opens a page, in which `before` runs before its scripts. Whatever they complain about fails the
 * scenario.
 */
async function open(place, { width = 1280, scheme = "light", before, url } = {}) {
  const options = { viewport: { width, height: 860 }, colorScheme: scheme };
  // The certificate of the tests' proxy is self-signed.
  const page = await browser.newPage({ ...options, ignoreHTTPSErrors: true });
  if (before) await page.addInitScript(before);
  page.problems = [];
  page.on("pageerror", (error) => page.problems.push(error.stack));
  page.on("dialog", (dialog) => page.problems.push(`a dialog opened: ${dialog.message()}`));
  page.on("console", (message) => {
    // A request that fails is expected where nodes are killed; the pages say so themselves.
    const isRequest = message.text().startsWith("Failed to load resource");
    // Chromium notes on plain HTTP that it ignores this header.
    const isNotice = message.text().startsWith("The Cross-Origin-Opener-Policy header has been");
    if (message.type() === "error" && !isRequest && !isNotice) page.problems.push(message.text());
  });
  await page.goto(`${url ?? `${nodes.url}/`}#/${place}`);
  await page.locator("h1").waitFor();
  return page;
}

async function close(page, name) {
  if (name) await page.screenshot({ path: `${WORK}/${name}.png` });
  assert.deepEqual(page.problems, []);
  // A request that is changed on its way may still be under way.
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.close();
}

const scenarios = {
  async "every page is usable by everybody, in both schemes and on a phone"() {
    await put("config/flags.json", '{"dark":true,"limit":40}');
    const ways = [{}, { scheme: "dark" }, { width: 400 }];
    for (const place of [...PAGES, "keys/default/config%2Fflags.json"]) {
      for (const way of ways) {
        const page = await open(place, way);
        await pause(1200);
        // The policy of the pages forbids foreign scripts, so axe comes by the debugger.
        const found = await page.evaluate(`${axe}; axe.run()`);
        const grave = found.violations.map((one) => `${one.id}: ${one.nodes[0].html}`);
        assert.deepEqual(grave, [], `${place} ${JSON.stringify(way)}`);
        const extra = await page.evaluate("document.documentElement.scrollWidth - innerWidth");
        assert.ok(extra <= 0, `${place} is ${extra} pixels too wide`);
        const name = place.replace(/\W+/g, "-");
        await close(page, `${name}-${way.scheme ?? way.width ?? "light"}`);
      }
    }
  },

  async "a value is shown as text, whatever it contains"() {
    await put("test/markup", "<img src=x onerror=alert(1)>");
    const page = await open("keys/default/test%2Fmarkup");
    await page.getByRole("region", { name: "Value" }).getByText("<img src=x").waitFor();
    assert.equal(await page.locator("img").count(), 0);
    await close(page, "markup");
  },

  async "a change that somebody makes meanwhile is not overwritten"() {
    await put("test/shared", "first");
    const page = await open("keys/default/test%2Fshared");
    await page.getByRole("button", { name: "Edit" }).click();
    await page.getByLabel("Value").fill("mine");
    await put("test/shared", "theirs");
    await page.getByText("Another client has changed this key.").waitFor();
    assert.ok(await page.getByRole("button", { name: "Save" }).isDisabled());
    await page.screenshot({ path: `${WORK}/conflict.png` });
    const value = async () =>
      (
        await fetch(`${nodes.url}/v1/keys/test/shared`, {
          headers: { accept: "application/json" },
        })
      ).json();
    assert.equal((await value()).value, "theirs");
    await page.getByRole("button", { name: "Keep my version" }).click();
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByText(/^Saved at revision/).waitFor();
    assert.equal((await value()).value, "mine");
    await close(page);
  },

  async "keys are created, found, expire and are deleted by keyboard alone"() {
    const page = await open("keys");
    await page.getByRole("button", { name: "New key" }).press("Enter");
    await page.keyboard.type("test/typed");
    await page.keyboard.press("Tab");
    await page.keyboard.type("by hand");
    await page.getByLabel("Expires").selectOption("after");
    await page.getByRole("button", { name: "Create" }).press("Enter");
    await page.getByText("Expires in").waitFor();
    await page.getByLabel("Key prefix").fill("test/ty");
    await page.getByRole("treeitem", { name: "typed" }).waitFor();
    await page.getByRole("button", { name: "Delete" }).press("Enter");
    await page.getByRole("dialog").getByRole("button", { name: "Delete" }).press("Enter");
    await page.getByText("This key does not exist.").waitFor();
    await close(page, "deleted");
  },

  async "folders of 10,000 keys open within a second"() {
    const page = await open("keys");
    // A folder, and what has to appear in it; another folder has a 3/ as well.
    const steps = [
      ["many/", "7/", 0],
      ["7/", "3/", 1],
      ["3/", "42", 0],
    ];
    for (const [name, inside, others] of steps) {
      const began = performance.now();
      await page.getByRole("treeitem", { name, exact: true }).last().click();
      await page.getByRole("treeitem", { name: inside, exact: true }).nth(others).waitFor();
      assert.ok(performance.now() - began < 1000, `${name} took ${performance.now() - began} ms`);
      await pause(300);
    }
    await page.getByRole("treeitem", { name: "42", exact: true }).click();
    await page.getByRole("region", { name: "Value" }).getByText("7342").waitFor();
    await close(page, "folders");
  },

  async "the range that is written most stands out"() {
    const page = await open("ranges");
    const end = Date.now() + 12_000;
    let count = 0;
    const write = async () => {
      while (Date.now() < end) await put(`%7Bhot%7D/${count++ % 1000}`, "x");
    };
    // All writes go to one range. Their rate depends on the machine.
    await Promise.all(Array.from({ length: 16 }, write));
    await page.getByLabel("Sort by").selectOption("Writes");
    await pause(1100);
    const writes = (row) => page.locator("tbody tr").nth(row).locator("td").nth(6).innerText();
    const [first, second] = (await Promise.all([writes(0), writes(1)])).map((text) =>
      Number(text.replace(",", "")),
    );
    const seen = `${first} and ${second} writes per second, for ${count} writes in 12 s`;
    assert.ok(first > count / 12 / 3 && first > 2 * second, seen);
    await close(page, "heat");
  },

  async "a node that dies is missed within three seconds"() {
    const page = await open("overview");
    const fine = page.getByRole("heading", { name: "healthy: survives the loss of any one node" });
    await fine.waitFor();
    await nodes.kill(3);
    const missed = page.getByRole("heading", { name: /node 3 is unreachable/ });
    await missed.waitFor({ timeout: 3000 });
    await page.screenshot({ path: `${WORK}/node-down.png` });
    await nodes.start(3);
    await fine.waitFor({ timeout: 60_000 });
    await close(page, "node-back");
  },

  async "a hundred open pages cost less than 2 % of a core"() {
    if (!nodes.isReal) return "made-up nodes take no processor time";
    const look = async (pages, seconds) => {
      const [before, end] = [await nodes.work(), Date.now() + seconds * 1000];
      const page = async (i) => {
        await pause(i * 10);
        while (Date.now() < end) {
          await (await fetch(`${nodes.url}/console/api/overview`)).text();
          await pause(1000);
        }
      };
      await Promise.all([
        pause(seconds * 1000),
        ...Array.from({ length: pages }, (_, i) => page(i)),
      ]);
      return ((await nodes.work()) - before) / seconds;
    };
    const [idle, busy] = [await look(0, 20), await look(100, 20)];
    const percent = (100 * (busy - idle)).toFixed(1);
    console.log(`  100 pages take ${percent} % of a core`);
    assert.ok(busy - idle < 0.02, `${percent} %`);
  },
};

const tools = { nodes, open, close, put };
Object.assign(scenarios, troubles(tools), values(tools), views(tools), proxies(tools));

const counts = { passed: 0, failed: 0, skipped: 0 };
const wanted = Object.entries(scenarios).filter(([name]) => name.includes(process.env.ONLY ?? ""));
for (const [name, scenario] of wanted) {
  try {
    const reason = await scenario();
    counts[reason ? "skipped" : "passed"] += 1;
    console.log(reason ? `SKIPPED ${name}: ${reason}` : `ok      ${name}`);
  } catch (error) {
    counts.failed += 1;
    console.log(`FAILED  ${name}\n${error.stack}`);
  }
}
await browser.close();
await nodes.stop();
const { passed, failed, skipped } = counts;
console.log(`screenshots: ${WORK}`);
console.log(`console: ${passed} passed, ${failed} failed, ${skipped} skipped`);
process.exit(failed ? 1 : 0);
