// The console when something goes wrong: slow answers, lost ones, refusals, others who are faster.

import assert from "node:assert/strict";

const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** Answers requests below `path` with `give(route, request)` instead of the node. */
const instead = (page, path, give) =>
  page.route(
    (url) => url.pathname.startsWith(path),
    (route) => give(route, route.request()),
  );

const problem = (status, more) => ({
  status,
  contentType: "application/problem+json",
  body: JSON.stringify({ status, may_have_happened: false, ...more }),
});

const isWrite = (request) => request.method() === "PUT";

/** Scenarios for the tools of `main.mjs`. */
export const troubles = ({ nodes, open, close, put }) => ({
  async "a change that the page does not know of is not overwritten either"() {
    await put("test/unseen", "first");
    const page = await open("overview");
    await instead(page, "/v1/watch", (route) => route.abort());
    await page.goto(`${nodes.url}/#/keys/default/test%2Funseen`);
    await page.getByRole("button", { name: "Edit" }).click();
    await page.getByLabel("Value").fill("mine");
    await put("test/unseen", "theirs");
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByText("Another client changed this key first. Nothing was overwritten.").waitFor();
    assert.equal(await (await fetch(`${nodes.url}/v1/keys/test/unseen`)).text(), "theirs");
    await close(page);
  },

  async "an answer that comes late disturbs nobody who types elsewhere"() {
    await put("test/slow", "1");
    await put("test/other", "2");
    const page = await open("keys/default/test%2Fslow");
    let go;
    const held = new Promise((done) => (go = done));
    await instead(page, "/v1/keys/test%2Fslow", async (route, request) => {
      if (isWrite(request)) await held;
      await route.continue();
    });
    await page.getByRole("button", { name: "Edit" }).click();
    await page.getByRole("button", { name: "Save" }).click();
    await page.goto(`${nodes.url}/#/keys/default/test%2Fother`);
    await page.getByRole("heading", { name: "test/other" }).waitFor();
    await page.getByRole("button", { name: "Edit" }).click();
    await page.getByLabel("Value").fill("typed with care");
    const answered = page.waitForResponse((answer) => isWrite(answer.request()));
    go();
    await answered;
    await pause(500);
    assert.equal(await page.getByLabel("Value").inputValue(), "typed with care");
    assert.equal(await page.getByText(/^Saved at/).count(), 0);
    await close(page);
  },

  async "a key can be edited although the overview comes after it"() {
    await put("test/early", "1");
    const page = await open("keys/default/test%2Fearly");
    let go;
    const held = new Promise((done) => (go = done));
    await instead(page, "/console/api/overview", async (route) => {
      await held;
      await route.continue();
    });
    await page.reload();
    await page.getByRole("region", { name: "Value" }).waitFor();
    // The key is read once more when its watch begins.
    await pause(1000);
    assert.equal(await page.getByRole("button", { name: "Edit" }).count(), 0);
    go();
    await page.getByRole("button", { name: "Edit" }).waitFor();
    await close(page);
  },

  async "what is typed while a change is saved is not lost"() {
    await put("test/typing", "1");
    const page = await open("keys/default/test%2Ftyping");
    let go;
    const held = new Promise((done) => (go = done));
    await instead(page, "/v1/keys/test%2Ftyping", async (route, request) => {
      if (isWrite(request)) await held;
      await route.continue();
    });
    await page.getByRole("button", { name: "Edit" }).click();
    await page.getByLabel("Value").fill("first");
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByLabel("Value").fill("first and second");
    go();
    await page.getByText(/^Saved at revision/).waitFor();
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByRole("region", { name: "Value" }).getByText("first and second").waitFor();
    await close(page);
  },

  async "a change whose outcome is unknown is not told as undone"() {
    await put("test/lost", "1");
    const page = await open("keys/default/test%2Flost");
    const html = { status: 504, contentType: "text/html", body: "<h1>Gateway Time-out</h1>" };
    await instead(page, "/v1/keys/test%2Flost", async (route, request) => {
      if (!isWrite(request)) return route.continue();
      await route.fetch();
      return route.fulfill(html);
    });
    await page.getByRole("button", { name: "Edit" }).click();
    await page.getByLabel("Value").fill("2");
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByText(/^The outcome is unknown/).waitFor();
    await page.getByText("This value is already saved.").waitFor();
    await page.goto(`${nodes.url}/#/ranges`);
    await instead(page, "/console/api/leader", (route) =>
      route.fulfill(problem(504, { detail: "out of time", may_have_happened: true })),
    );
    await page.getByRole("button", { name: "Transfer leadership" }).first().click();
    await page.getByRole("dialog").getByRole("button", { name: "Node" }).first().click();
    await page.getByText(/^Leadership transfer of range \d+ has an unknown outcome/).waitFor();
    await close(page);
  },

  async "a key that changes all the time is read a few times a second"() {
    await put("test/busy", "0");
    const page = await open("keys/default/test%2Fbusy");
    let reads = 0;
    page.on("request", (request) => (reads += request.url().includes("/v1/keys/test%2Fbusy")));
    const end = Date.now() + 3000;
    let writes = 0;
    while (Date.now() < end) await put("test/busy", `${(writes += 1)}`);
    await page.getByRole("region", { name: "Value" }).getByText(`${writes}`).waitFor();
    assert.ok(reads < 20 && writes > 2 * reads, `${writes} writes, ${reads} reads`);
    await close(page);
  },

  async "a question ends when the page that asks is left"() {
    await put("test/one", "1");
    await put("test/two", "2");
    const page = await open("keys/default/test%2Ftwo");
    await page.goto(`${nodes.url}/#/keys/default/test%2Fone`);
    await page.getByRole("heading", { name: "test/one" }).waitFor();
    await page.getByRole("button", { name: "Delete" }).click();
    await page.getByRole("dialog").waitFor();
    await page.goBack();
    await page.getByRole("heading", { name: "test/two" }).waitFor();
    assert.equal(await page.getByRole("dialog").count(), 0);
    await close(page);
  },

  async "who has no token is asked for one, and enters it by keyboard"() {
    const page = await open("overview");
    // The answer of a node to a caller without a token.
    const detail = "the keyspace requires authentication; send `Authorization: Bearer TOKEN`";
    const refusal = problem(401, { code: "Unauthenticated", detail });
    const guard = (route, request) =>
      request.headers().authorization === "Bearer secret"
        ? route.continue()
        : route.fulfill(refusal);
    await instead(page, "/v1/locks", guard);
    await instead(page, "/v1/leases", guard);
    await page.goto(`${nodes.url}/#/locks`);
    await page.getByText("This keyspace requires authentication.").waitFor();
    await page.getByRole("button", { name: "Enter a token" }).press("Enter");
    // With a sign that headers cannot have, every later request would fail.
    await page.getByLabel("API key or token").fill("secret…");
    await page.keyboard.press("Enter");
    await page.getByLabel("API key or token").fill(" secret ");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "Leases", exact: true }).waitFor();
    await close(page);
  },

  async "a leadership that only some may hand over is handed over with a token"() {
    const page = await open("ranges");
    await instead(page, "/console/api/leader", (route, request) =>
      request.headers().authorization
        ? route.fulfill({ json: { leader: 3 } })
        : route.fulfill(problem(400, { detail: "user name is empty" })),
    );
    await page.getByRole("button", { name: "Transfer leadership" }).first().click();
    await page.getByRole("dialog").getByRole("button", { name: "Node" }).first().click();
    await page.getByText("This keyspace requires authentication.").waitFor();
    await page.getByRole("button", { name: "Enter a token" }).click();
    await page.getByLabel("API key or token").fill("secret");
    await page.keyboard.press("Enter");
    await page.getByText(/^Node 3 is now the leader of range/).waitFor();
    await close(page);
  },

  async "nothing of one keyspace is shown in another"() {
    const page = await open("keys");
    await page.getByLabel("Watch for changes").check();
    await page.getByText("No changes yet.").waitFor();
    await pause(500);
    await put("test/here", "1");
    await page.getByRole("link", { name: "test/here" }).waitFor();
    await page.getByLabel("Keyspace").selectOption("etcd");
    await page.getByText("No changes yet.").waitFor();
    let go;
    const held = new Promise((done) => (go = done));
    const lock = { name: "late", held: false, waiters: 0 };
    await instead(page, "/v1/locks", async (route, request) => {
      if (!request.url().includes("keyspace=default")) return route.continue();
      await held;
      return route.fulfill({ json: { locks: [lock] } });
    });
    await page.goto(`${nodes.url}/#/locks`);
    await page.getByLabel("Keyspace").selectOption("etcd");
    go();
    await page.getByRole("heading", { name: "Leases", exact: true }).waitFor();
    assert.equal(await page.getByText("late").count(), 0);
    await close(page);
  },

  async "changes that go on after a broken connection take the complaint away"() {
    const page = await open("keys");
    let asked = 0;
    await instead(page, "/v1/watch", (route) => {
      asked += 1;
      const body = "id: 1\nevent: progress\ndata: {}\n\n";
      if (asked === 1) return route.fulfill({ contentType: "text/event-stream", body });
      return asked === 2 ? route.abort() : route.continue();
    });
    await page.getByLabel("Watch for changes").check();
    await page.locator(".alert").waitFor();
    await page.locator(".alert").waitFor({ state: "detached" });
    await put("test/after", "1");
    await page.getByRole("link", { name: "test/after" }).waitFor();
    await close(page);
  },

  async "a folder that could not be listed is listed as soon as that is possible"() {
    await put("test/listed", "1");
    const page = await open("overview");
    let refusals = 0;
    await instead(page, "/v1/keys", (route) => {
      refusals += 1;
      const busy = problem(503, { detail: "no leader" });
      return refusals < 3 ? route.fulfill(busy) : route.continue();
    });
    await page.goto(`${nodes.url}/#/keys`);
    await page.getByText("no leader").waitFor();
    await page.getByRole("treeitem", { name: "test/", exact: true }).waitFor();
    await close(page);
  },

  async "a browser that forbids the console to keep or copy anything shows it"() {
    const forbid = () => {
      const denied = {
        get: () => {
          throw new DOMException("denied", "SecurityError");
        },
      };
      Object.defineProperty(window, "localStorage", denied);
      Object.defineProperty(Navigator.prototype, "clipboard", { value: undefined });
    };
    const page = await open("connect", { before: forbid });
    await page.getByRole("button", { name: /^Theme/ }).click();
    await page.getByText("Theme: Light").waitFor();
    assert.equal(await page.getByRole("button", { name: "Copy" }).count(), 0);
    await close(page);
  },
});
