// What the console shows of the cluster itself, and what it offers to do.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { change } from "./values.mjs";

const run = promisify(execFile);

/** Two ranges on three nodes: the first one is on the move, the second one is written a lot. */
function ranges() {
  const range = (id, [start, end], leader, on, writes) => ({
    id,
    keyspace: "default",
    start: start.padEnd(16, "0"),
    end: end.padEnd(16, "0"),
    leader,
    replicas: on.map((node) => ({ node, voter: true, behind: false })),
    bytes: 1 << 20,
    reads_per_s: 0,
    writes_per_s: writes,
    waits: null,
  });
  const hour = (writes) => ({ reads: Array(60).fill(0), writes: Array(60).fill(writes) });
  const move = { range: 7, add: [3], remove: [], cause: "missing", since_ms: Date.now() };
  return {
    write: true,
    nodes: [1, 2, 3].map((id) => ({ id, zone: `hall-${id}`, answers: true })),
    ranges: [range(7, ["0", "8"], 1, [1, 2], 0), range(8, ["8", "0"], 2, [1, 2, 3], 1000)],
    moves: [{ ...move, sent_bytes: 1 << 20, total_bytes: 4 << 20 }],
    heat: { 7: hour(0), 8: hour(1000) },
  };
}

/** Scenarios for the tools of `main.mjs`. */
export const views = ({ nodes, open, close, put }) => ({
  async "a console that is read-only offers no change"() {
    await put("test/kept", "1");
    const page = await open("keys/default/test%2Fkept");
    const offers = page.getByRole("button", { name: /^(New key|Edit|Delete|Transfer)/ });
    const names = page.getByLabel("Keyspace").locator("option");
    await page.getByRole("button", { name: "Edit" }).waitFor();
    assert.equal(await offers.count(), 3);
    const readOnly = (found) => ({ ...found, write: false });
    await change(page, "/console/api/overview", readOnly);
    await change(page, "/console/api/ranges", readOnly);
    await page.reload();
    await page.getByRole("region", { name: "Value" }).waitFor();
    // They come with the overview.
    await names.first().waitFor({ state: "attached" });
    assert.equal(await offers.count(), 0);
    await page.goto(`${nodes.url}/#/ranges`);
    await page.locator("tbody tr").first().waitFor();
    assert.equal(await offers.count(), 0);
    await close(page, "read-only");
  },

  async "the disk usage is what the files of the nodes take"() {
    if (!nodes.isReal) return "made-up nodes have no files";
    const page = await open("overview");
    const figure = page.locator(".figure", { hasText: "Disk usage" }).locator("b");
    const shown = parseFloat(await figure.filter({ hasText: "MiB" }).innerText());
    const { stdout } = await run("du", ["-sm", "--exclude=BALLAST", `${process.env.WORK}/cluster`]);
    assert.ok(Math.abs(shown / parseFloat(stdout) - 1) < 0.1, `${shown} MiB, but du: ${stdout}`);
    await close(page);
  },

  async "the overview shows sync times and round trips, and what is slow"() {
    const page = await open("overview");
    const region = page.getByRole("region", { name: "Disks and links" });
    await region.waitFor();
    const latencies = {
      slow: ["slow disk: syncs take 1.0 s on node 2"],
      nodes: [
        { id: 1, sync_us: null, round_trips_us: { 2: 300 }, obstacle: "" },
        { id: 2, sync_us: 1e6, round_trips_us: { 1: 160_000 }, obstacle: "is <b>slow</b>" },
      ],
    };
    await change(page, "/console/api/overview", (found) => ({ ...found, latencies }));
    await page.getByText("Slow disk: syncs take 1.0 s on node 2").waitFor();
    const cells = await region.locator("tbody tr").last().locator("td").allInnerTexts();
    assert.deepEqual(cells, ["2", "1.0 s", "160 ms", "–", "is <b>slow</b>"]);
    await close(page, "latencies");
  },

  async "the overview lists the busiest keyspace first, and no dropped one"() {
    const page = await open("overview");
    const region = page.getByRole("region", { name: "Resource usage" });
    await region.waitFor();
    const etcd = {
      cpu_millicores: 1500,
      memory_bytes: 2 << 20,
      retained_bytes: 3 << 10,
      cpu_wait_percent: 80,
      memory_wait_percent: 5,
      rate_wait_percent: 90,
    };
    let loads = { keyspaces: { dropped: etcd, etcd }, missing_nodes: [2] };
    await change(page, "/console/api/overview", (found) => ({ ...found, loads }));
    await page.getByText("No data from node 2.").waitFor();
    const cells = await region.locator("tbody tr").first().locator("td").allInnerTexts();
    const expected = ["etcd", "1.50", "2.0 MiB", "3.0 KiB", "80%", "5%", "90%"];
    assert.deepEqual(
      cells.map((text) => text.trim()),
      expected,
    );
    assert.deepEqual(await region.locator(".bad").allInnerTexts(), ["80%"]);
    assert.equal(await region.getByText("dropped").count(), 0);
    // Zeros would claim that the cluster is idle.
    loads = { keyspaces: {}, missing_nodes: [1, 2, 3] };
    await region.waitFor({ state: "detached" });
    await close(page, "usage");
  },

  async "the overview shows the last backups as text, or how to create one"() {
    const page = await open("overview");
    await page.getByText("holdfast backup create STORE").waitFor();
    const last = { name: "first", age_ms: 3 * 3_600_000, bytes: 1 << 20, full: true };
    const backups = [
      { name: "hourly", interval_ms: 3_600_000, late: true, runner: "<b>host</b>", last },
      { name: "new", interval_ms: 0, late: false, runner: "", last: null },
    ];
    await change(page, "/console/api/overview", (found) => ({ ...found, backups }));
    const cells = (name) => page.locator("tbody tr", { hasText: name }).locator("td");
    await page.getByText("3 h ago (late)").waitFor();
    const expected = ["hourly", "3 h ago (late)", "full", "1.0 MiB", "1 h", "<b>host</b>"];
    assert.deepEqual(await cells("hourly").allInnerTexts(), expected);
    assert.equal(await cells("none yet").first().innerText(), "new");
    await close(page, "backups");
  },

  async "the ring shows leaders, replicas, zones and moves, also by keyboard"() {
    const page = await open("overview");
    const found = ranges();
    await change(page, "/console/api/ranges", () => found);
    await page.goto(`${nodes.url}/#/ring`);
    const slice = (name) => page.getByRole("button", { name, exact: true });
    const first = slice("Range 7, leader on node 1, replicas on nodes 1, 2");
    await first.waitFor();
    for (const [kind, count] of Object.entries({ replica: 3, leads: 1, comes: 1 }))
      assert.equal(await first.locator(`path.${kind}`).count(), count, kind);
    await page.getByText(/^Range 7 to node 3 .* 1\.0 MiB of 4\.0 MiB sent\.$/).waitFor();
    await first.focus();
    await page.getByRole("heading", { name: "Range 7" }).waitFor();
    await page.keyboard.press("ArrowRight");
    await page.getByRole("heading", { name: "Range 8" }).waitFor();
    await page.getByRole("listitem").filter({ hasText: "Node 2, zone hall-2 (leader)" }).waitFor();
    found.ranges[0].leader = 2;
    await page.getByText("Range 7: new leader is node 2 (was 1).").waitFor();
    await close(page, "ring-moves");
  },

  async "the ring shows splits, and finds a range among thousands of unequal ones"() {
    const page = await open("overview");
    const found = ranges();
    // Range 7 keeps the lower half, and 4,095 ranges share the upper one.
    const border = (i) => (i === 4095 ? 0n : (1n << 63n) + ((BigInt(i) << 63n) / 4095n));
    const digits = (i) => border(i).toString(16).padStart(16, "0");
    const upper = found.ranges.pop();
    for (let i = 0; i < 4095; i += 1) {
      const waits = i < 2 ? "cannot split yet: no disk space" : null;
      found.ranges.push({ ...upper, id: 100 + i, start: digits(i), end: digits(i + 1), waits });
    }
    found.splits = [{ range: 7, child: 9, cause: "size", since_ms: Date.now() }];
    await change(page, "/console/api/ranges", () => found);
    await page.goto(`${nodes.url}/#/ring`);
    await page.getByText(/^Range 7 into 7 and 9 \(reason: size\), running/).waitFor();
    await page.getByText("Range 100 and 1 more: cannot split yet: no disk space.").waitFor();
    assert.equal(await page.locator(".wheel .border").count(), 1);
    assert.ok((await page.locator(".wheel path").count()) < 50);
    // The left edge is three quarters along the ring, in the middle of the small ranges.
    const wheel = page.locator(".wheel");
    const { width, height } = await wheel.boundingBox();
    await wheel.click({ position: { x: width * 0.06, y: height / 2 } });
    const heading = page.getByRole("heading", { name: /^Range \d+$/ });
    const id = Number((await heading.innerText()).slice("Range ".length));
    assert.ok(id > 2150 && id < 2300, `${id}`);
    await page.getByRole("button", { pressed: true }).press("ArrowRight");
    await page.keyboard.press("ArrowRight");
    await page.getByRole("heading", { name: `Range ${id + 2}` }).waitFor();
    await close(page, "ring-splits");
  },

  async "the heat map is darkest where most is written, and can be read by keyboard"() {
    const page = await open("overview");
    await change(page, "/console/api/ranges", ranges);
    await page.goto(`${nodes.url}/#/ranges`);
    const map = page.locator("canvas[data-kind=writes]");
    await map.waitFor();
    const shade = (canvas, height) => {
      const [x, y] = [canvas.width / 2, canvas.height * height];
      return canvas.getContext("2d").getImageData(x, y, 1, 1).data[3];
    };
    const [quiet, busy] = [await map.evaluate(shade, 0.25), await map.evaluate(shade, 0.75)];
    assert.ok(quiet > 0 && quiet < 50 && busy > 200, `${quiet} and ${busy}`);
    const labels = page.locator(".heat .labels").last().locator("span");
    assert.deepEqual(await labels.allInnerTexts(), ["7 default", "8 default"]);
    await map.press("ArrowDown");
    await page.getByText("Range 8 (default), now: 1,000 writes per second").waitFor();
    await map.press("ArrowLeft");
    await page.getByText("Range 8 (default), 1 minute ago: 1,000 writes per second").waitFor();
    await close(page);
  },

  async "a lock is shown with its holder, its token and its queue, a lease with its time"() {
    if (!nodes.isReal) return "made-up nodes have no locks to take";
    const ask = async (method, path, body) => {
      const answer = await fetch(nodes.url + path, { method, body: JSON.stringify(body) });
      const text = await answer.text();
      assert.equal(answer.status, 200, `${path}: ${text}`);
      return JSON.parse(text);
    };
    const page = await open("locks");
    /** Waits for a row that begins so. */
    const see = async (name, ...texts) => {
      const cells = page.locator("tbody tr", { hasText: name }).locator("td");
      for (const [i, text] of texts.entries())
        await cells.nth(i + 1).getByText(text, { exact: true }).waitFor();
    };
    const minutes = /^(9 min|10 min$)/;
    // Clients of etcd have leases.
    const lease = BigInt((await ask("POST", "/v3/lease/grant", { TTL: 600 })).ID);
    await page.getByLabel("Keyspace").selectOption("etcd");
    await see(lease.toString(16).padStart(16, "0"), minutes, "10 min");

    const path = "/v1/locks/test%2Fdeploy";
    const one = { owner: "one", holder: "ci-7" };
    const two = { owner: "two", holder: "ci-8" };
    await page.getByLabel("Keyspace").selectOption("default");
    const first = await ask("POST", `${path}?ttl=10m`, one);
    // An error is looked at below, if the scenario gets there.
    const waiting = ask("POST", `${path}?ttl=10m&wait=50s`, two).catch((error) => error);
    await see("test/deploy", "ci-7", `${first.fencing_token}`, "1", minutes);
    await ask("DELETE", path, one);
    const second = await waiting;
    assert.ok(second.fencing_token > first.fencing_token, `${second}`);
    await see("test/deploy", "ci-8", `${second.fencing_token}`, "0", minutes);
    await close(page, "lock");
    await ask("DELETE", path, two);
  },

  async "the commands to connect have the addresses of the cluster, and work"() {
    const page = await open("connect");
    const text = (name) => page.getByRole("region", { name, exact: true }).innerText();
    const overview = await (await fetch(`${nodes.url}/console/api/overview`)).json();
    for (const { client } of overview.nodes) {
      for (const name of ["Command line", "Rust", "Python", "Go", "Go with the etcd client"])
        assert.ok((await text(name)).includes(client), `${name}: ${client}`);
    }
    const { http } = overview.nodes.find((node) => node.id === overview.node);
    const [curl, python] = [await text("curl"), await text("Python with REST")];
    assert.ok(curl.includes(`http://${http}/`) && python.includes(`http://${http}/`), http);
    const commands = await text("Command line");
    await close(page);
    if (!nodes.isReal) return;
    // Nodes are asked directly.
    const env = { ...process.env, no_proxy: "*" };
    const shell = async (script) => (await run("sh", ["-ec", script], { env })).stdout;
    // What follows the empty line is a watch, which does not end.
    assert.match(await shell(curl.split("\n\n")[0]), /^\{"revision":\d+,"version":\d+\}\s*hello$/);
    const printed = await shell(`holdfast() { "$HOLDFAST_BINARY" "$@"; }\n${commands}`);
    assert.match(printed, /hello\s*deploying\s*$/);
    const answer = await run("python3", ["-c", python], { env }).catch((error) => error);
    // Not every machine has it.
    if (answer.code !== "ENOENT") assert.equal(answer.stdout, "b'hello'\n", `${answer}`);
  },

  async "who looks at a node that dies is told, and sent to another one"() {
    const page = await open("overview");
    const fine = page.getByRole("heading", { name: "healthy: survives the loss of any one node" });
    await fine.waitFor({ timeout: 60_000 });
    const overview = await (await fetch(`${nodes.url}/console/api/overview`)).json();
    await nodes.kill(1);
    try {
      await page.getByText("This node is unreachable. Showing the last known state.").waitFor();
      assert.ok(await fine.isVisible());
      const other = page.getByRole("link", { name: "node 2", exact: true });
      const address = `http://${overview.nodes[1].http}/#/overview`;
      assert.equal(await other.getAttribute("href"), address);
      await page.screenshot({ path: `${process.env.WORK}/own-node-down.png` });
      if (nodes.isReal) {
        await other.click();
        await page.getByRole("heading", { name: /node 1 is unreachable/ }).waitFor();
      }
    } finally {
      // The other scenarios need it.
      await nodes.start(1);
    }
    await fine.waitFor({ timeout: 60_000 });
    await page.getByText("This node is unreachable.").waitFor({ state: "detached" });
    await close(page);
  },
});
