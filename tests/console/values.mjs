// What the console shows of unusual keys and values, and of large clusters.

import assert from "node:assert/strict";

/** Changes the answers to requests for `path` by `make` before a page gets them. */
export const change = (page, path, make) =>
  page.route(
    (url) => url.pathname === path,
    async (route) => {
      const answer = await route.fetch();
      await route.fulfill({ json: make(await answer.json()) });
    },
  );

/** Scenarios for the tools of `main.mjs`. */
export const values = ({ nodes, open, close, put }) => ({
  async "a document in JSON keeps its numbers, however long they are"() {
    await put("test/numbers", '{"id":12345678901234567890,"price":1.0,"none":[]}');
    const page = await open("keys/default/test%2Fnumbers");
    const shown = await page.getByRole("region", { name: "Value" }).innerText();
    assert.equal(shown, '{\n  "id": 12345678901234567890,\n  "price": 1.0,\n  "none": []\n}');
    await close(page);
  },

  async "a value that is no text is shown in hex, and any other on request"() {
    await put("test/bytes", new Uint8Array([0, 255, 65]));
    const page = await open("keys/default/test%2Fbytes");
    const value = page.getByRole("region", { name: "Value" });
    await value.getByText(/^000000\s+00 ff 41\s+··A$/).waitFor();
    await page.getByRole("button", { name: "Delete" }).waitFor();
    assert.equal(await page.getByRole("button", { name: "Edit" }).count(), 0);
    await put("test/bytes", "text");
    await value.getByText("text").waitFor();
    await page.getByRole("button", { name: "Hex" }).click();
    await value.getByText(/^000000\s+74 65 78 74\s+text$/).waitFor();
    await close(page);
  },

  async "a key is found in the tree by Tab, arrows and Enter"() {
    await put("test/arrows/one", "by arrows");
    const page = await open("keys");
    await page.getByLabel("Key prefix").fill("test/arr");
    const item = (name) => page.getByRole("treeitem", { name, exact: true });
    await item("arrows/").waitFor();
    const focus = page.locator("[role=treeitem]:focus");
    for (let tabs = 0; tabs < 10 && !(await focus.count()); tabs += 1)
      await page.keyboard.press("Tab");
    await page.keyboard.press("ArrowRight");
    await item("one").waitFor();
    await page.keyboard.press("ArrowDown");
    await page.keyboard.press("Enter");
    await page.getByRole("region", { name: "Value" }).getByText("by arrows").waitFor();
    await close(page);
  },

  async "a key that is no text is named by what follows its folder"() {
    await put("gr%C3%BC%C3%9Fe/%FFkey", "1");
    const page = await open("keys");
    await page.getByRole("treeitem", { name: "grüße/", exact: true }).click();
    await page.getByRole("treeitem", { name: "\\xffkey", exact: true }).click();
    await page.getByRole("region", { name: "Value" }).waitFor();
    await close(page);
  },

  async "an address that was typed leads to the key that it names"() {
    await put("test/typed/a%2Bb%26c", "found");
    const page = await open("keys/default/test/typed/a+b&c");
    await page.getByRole("region", { name: "Value" }).getByText("found").waitFor();
    await page.getByRole("button", { name: "History" }).click();
    await page.getByText("1 version, full history").waitFor();
    await close(page);
  },

  async "the history of long values opens at once"() {
    const lines = (word) => Array.from({ length: 100_000 }, (_, i) => `${word} ${i}\n`).join("");
    for (const word of ["one", "two", "three"]) await put("test/long", lines(word));
    const page = await open("keys/default/test%2Flong");
    await page.getByRole("button", { name: "History" }).click();
    const newest = page.getByText(/^Revision \d+: 1/).first();
    await newest.waitFor();
    const began = performance.now();
    await newest.click();
    await page.getByRole("region", { name: "Diff" }).getByText("+ three 0").waitFor();
    assert.ok(performance.now() - began < 2000, `${performance.now() - began} ms`);
    assert.equal(await page.getByRole("region", { name: "Diff" }).count(), 1);
    await close(page);
  },

  async "two clicks on a long folder show its next keys once"() {
    const keys = Array.from({ length: 250 }, (_, i) => `test/wide/${i}`);
    await Promise.all(keys.map((key) => put(key, "1")));
    const page = await open("keys");
    await page.getByLabel("Key prefix").fill("test/wide/");
    await page.getByRole("treeitem", { name: "Show more" }).dblclick();
    await page.getByText("0 groups, 250 keys").waitFor();
    await page.waitForTimeout(500);
    assert.equal(await page.getByRole("treeitem").count(), 250);
    await close(page);
  },

  async "thousands of ranges are shown, and long keys that begin alike"() {
    const page = await open("overview");
    await change(page, "/console/api/ranges", (found) => {
      const some = found.ranges;
      const range = (_, i) => ({ ...some[i % some.length], id: i });
      return { ...found, ranges: Array.from({ length: 2500 }, range) };
    });
    const key = { keyspace: "default", key: "k".repeat(128), key_bytes: 200, is_cut: true };
    const calls = { range: 1, reads_per_s: 9, writes_per_s: 9, share_percent: 9, mostly: "other" };
    const keys = [
      { ...key, ...calls },
      { ...key, ...calls },
    ];
    await change(page, "/console/api/hot-keys", (found) => ({ ...found, keys }));
    await page.goto(`${nodes.url}/#/ranges/0`);
    await page.getByRole("button", { name: "Show all 2500" }).waitFor();
    assert.equal(await page.locator("tr.chosen").count(), 1);
    const isPainted = (canvas) => {
      const { width, height } = canvas;
      return canvas.getContext("2d").getImageData(0, 0, width, height).data.some(Boolean);
    };
    assert.ok(await page.locator("canvas").first().evaluate(isPainted));
    await page.goto(`${nodes.url}/#/hot`);
    await page.locator("tbody tr").first().waitFor();
    // The page is drawn anew each second.
    await page.waitForTimeout(2500);
    assert.equal(await page.locator("tbody tr").count(), 2);
    await close(page);
  },
});
