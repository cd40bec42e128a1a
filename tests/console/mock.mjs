// A server for work on the console's pages: it serves them from the sources, with made-up data in
// the forms that a node answers with. `node tests/console/mock.mjs [PORT]`, on loopback only.

import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { fileURLToPath } from "node:url";

const sources = fileURLToPath(new URL("../../crates/serving/console/", import.meta.url));
const TYPES = { html: "text/html", css: "text/css", js: "text/javascript", svg: "image/svg+xml" };
const HOUR = 60;

/** The policy that nodes send, out of the program's source. */
const policy = /POLICY: &str = "(.*?)";/s
  .exec(readFileSync(`${sources}src/pages.rs`, "utf8"))[1]
  .replace(/\\\n\s*/g, "");

// --- The cluster ---

const began = Date.now();
/** The port of node 1, which is this server. */
let ownPort;
const nodes = [1, 2, 3].map((id) => ({ id, zone: "abc"[id - 1], isDown: false }));
const keyspaces = [
  ["default", "native", 8],
  ["orders", "native", 16],
  ["etcd", "etcd", 1],
];
const ranges = [{ id: 0, keyspace: "sys", at: 0, of: 1 }];
for (const [keyspace, , of] of keyspaces) {
  for (let at = 0; at < of; at += 1) ranges.push({ id: ranges.length, keyspace, at, of });
}
// The last range of `orders` has split, and the upper half is still being rewritten.
Object.assign(ranges[24], { at: 30, of: 32 });
ranges.splice(25, 0, { id: ranges.length, keyspace: "orders", at: 31, of: 32, foreign: 9e7 });
ranges.forEach((range, i) => Object.assign(range, { leader: (i % 3) + 1, writes: [] }));

/** A number between 0 and 1 that depends on its arguments alone. */
const chance = (...seeds) => {
  const x =
    Math.sin(seeds.reduce((sum, seed, i) => sum + seed * (12.9898 + i * 65.13), 1)) * 43758.5453;
  return x - Math.floor(x);
};

const position = (part, of) =>
  (part === of ? 0n : (BigInt(part) << 64n) / BigInt(of)).toString(16).padStart(16, "0");
const answering = () => nodes.filter((node) => !node.isDown);

/** Leaders move away from nodes that are down. */
function elect() {
  const alive = answering();
  for (const range of ranges) {
    if (!alive.some((node) => node.id === range.leader)) {
      range.leader = alive.length > 1 ? alive[range.id % alive.length].id : null;
    }
  }
}

/** Calls per second of a range, `ago` minutes ago: a quiet day, with one busy range for a while. */
function calls(range, ago, kind) {
  const minute = Math.floor(Date.now() / 60_000) - ago;
  const base = range.keyspace === "sys" ? 2 : 40 + 200 * chance(range.id);
  const burst = range.id === 5 && ago > 18 && ago < 31 && kind === "writes" ? 4200 : 0;
  const wave = 1 + 0.6 * Math.sin(minute / 9 + range.id);
  return (
    Math.round(
      (kind === "reads" ? 2.4 : 1) * base * wave * (0.8 + 0.4 * chance(range.id, minute)),
    ) + burst
  );
}

/** The resources that a keyspace uses, and the percentages of the time that it waits. */
const load = (cpu_millicores, memory_bytes, retained_bytes, cpu = 0, memory = 0, rate = 0) => ({
  cpu_millicores,
  memory_bytes,
  retained_bytes,
  cpu_wait_percent: cpu,
  memory_wait_percent: memory,
  rate_wait_percent: rate,
});

const overview = () => {
  const down = nodes.filter((node) => node.isDown);
  const isServed = ranges.every((range) => range.leader);
  const who =
    down.length === 1
      ? `node ${down[0].id} is unreachable`
      : `${down.length} of 3 nodes are unreachable`;
  const problems = down.map(
    (node) => `node ${node.id} is unreachable: Connection refused (os error 111)`,
  );
  const now = (kind) => ranges.reduce((sum, range) => sum + calls(range, 0, kind), 0);
  const jitter = 0.9 + 0.2 * chance(Math.floor(Date.now() / 1000));
  return {
    node: 1,
    cluster: "9f2c41d07be84a3fa1c66b0a5d3e7718",
    write: !isReadOnly,
    health: !down.length
      ? { level: "good", text: "healthy: survives the loss of any one node", problems }
      : isServed
        ? { level: "warn", text: `degraded: ${who}; may not survive another failure`, problems }
        : {
            level: "bad",
            text: `critical: ${ranges.length} of ${ranges.length} ranges unavailable; ${who}`,
            problems,
          },
    traffic: {
      reads_per_s: Math.round(now("reads") * jitter),
      writes_per_s: Math.round(now("writes") * jitter),
      p50_us: Math.round(410 * jitter),
      p99_us: Math.round(2900 * jitter),
      p999_us: Math.round(8100 * jitter),
    },
    moves: moves().length,
    splits: splits().length,
    nodes: nodes.map(({ id, zone, isDown }) => ({
      id,
      zone,
      client: `127.0.0.1:740${id}`,
      http: `127.0.0.1:${id === 1 ? ownPort : 7420 + id}`,
      standing: "",
      requests_per_s: isDown ? null : Math.round(now("reads") * (0.3 + id / 30)),
      silence: isDown ? "Connection refused (os error 111)" : null,
      status: isDown
        ? null
        : {
            version: "0.4.0",
            state: "serving",
            uptime_ms: 5 * 86_400_000 + Date.now() - began,
            leads: ranges.filter((range) => range.leader === id).length,
            replicas: ranges.length,
            sizes: {
              free: 61e9 - id * 3e9,
              used: 2.1e9 + id * 1e8,
              debt: 31e6 * chance(id),
              lag: 900 * id,
            },
          },
    })),
    latencies: {
      slow: [],
      nodes: nodes
        .filter(({ isDown }) => !isDown)
        .map(({ id }, _, all) => ({
          id,
          sync_us: 700 + 40 * id,
          round_trips_us: Object.fromEntries(
            all.filter((other) => other.id !== id).map((other) => [other.id, 200 + other.id]),
          ),
          obstacle: "",
        })),
    },
    keyspaces: keyspaces.map(([name, kind]) => ({
      name,
      kind,
      ranges: ranges.filter((range) => range.keyspace === name).length,
      ranges_requested: null,
      splits: name === "orders" ? "auto" : "never",
      range_bytes: 10 * 2 ** 30,
      replicas: 3,
      history: kind === "etcd" ? "manual" : "10 min",
      quota_bytes: name === "orders" ? 20 * 2 ** 30 : 0,
      stored_bytes: 3 * 2 ** 30,
      traffic: { requests_per_s: 1200, p99_us: 4100, watches: 210 },
    })),
    loads: {
      keyspaces: {
        "": load(8, 40e3, 0),
        default: load(Math.round(210 * jitter), 1.2e6, 0.4e9, 2),
        etcd: load(Math.round(1840 * jitter), 212e6, 1.7e9, 74, 12),
        orders: load(Math.round(560 * jitter), 9e6, 3.2e9, 4, 0, 61),
      },
      missing_nodes: down.map(({ id }) => id),
    },
    tenants: [
      { name: "etcd", connections: 70, connections_max: 1000, refused: 2, expires_at_s: 1 },
    ],
  };
};

const moves = () =>
  isMoving
    ? [
        {
          range: 12,
          add: [3],
          remove: [],
          cause: "missing",
          since_ms: began - 40_000,
          sent_bytes: 41e6 + (Date.now() - began) * 90,
          total_bytes: 300e6,
        },
      ]
    : [];

const splits = () =>
  isMoving ? [{ range: 14, child: 27, cause: "size", since_ms: Date.now() - 1_000 }] : [];

/** Real writes per second of a range, over ten seconds. */
function recent(range) {
  range.writes = range.writes.filter((time) => time > Date.now() - 10_000);
  return Math.round(range.writes.length / 10);
}

/** The range of a key: those with the same `{tag}` share one. */
function rangeOf(keyspace, key) {
  const hashed = /\{(.+?)\}/.exec(key)?.[1] ?? key;
  const sum = [...hashed].reduce((all, one) => all * 31 + one.charCodeAt(0), 7);
  const own = ranges.filter((range) => range.keyspace === keyspace);
  return own[Math.floor(chance(sum % 1_000_003) * own.length)];
}

const rangeList = (withHeat) => ({
  write: !isReadOnly,
  nodes: nodes.map(({ id, zone, isDown }) => ({ id, zone, answers: !isDown })),
  ranges: ranges.map((range) => ({
    id: range.id,
    keyspace: range.keyspace,
    start: position(range.at, range.of),
    end: position(range.at + 1, range.of),
    leader: range.leader,
    replicas: nodes
      .filter((node) => !(isMoving && range.id === 12 && node.id === 3))
      .map((node) => ({ node: node.id, voter: true, behind: node.isDown })),
    bytes: Math.round(4e7 + 2e8 * chance(range.id, 3)),
    reads_per_s: calls(range, 0, "reads"),
    writes_per_s: calls(range, 0, "writes") + recent(range),
    foreign_bytes: range.foreign ?? 0,
    waits: null,
  })),
  moves: moves(),
  splits: splits(),
  ...(withHeat && {
    heat: Object.fromEntries(
      ranges.map((range) => [
        range.id,
        Object.fromEntries(
          ["reads", "writes"].map((kind) => [
            kind,
            Array.from({ length: HOUR }, (_, i) => calls(range, HOUR - i, kind)),
          ]),
        ),
      ]),
    ),
  }),
});

const hotKeys = () => ({
  keys: [
    ["stock/{eu}/4711", "orders", 3120, 84, 71, "linearizable"],
    ["visits/total", "default", 12, 960, 48, "increments"],
    ["config/flags.json", "default", 840, 0, 22, "other"],
  ].map(([key, keyspace, reads, writes, share, mostly], i) => ({
    keyspace,
    key,
    key_bytes: key.length,
    is_cut: false,
    range: 9 + i,
    reads_per_s: reads,
    writes_per_s: writes,
    share_percent: share,
    mostly,
  })),
  withheld: [],
  missing: nodes.filter((node) => node.isDown).map((node) => node.id),
});

// --- Keys ---

let revision = 1;
/** By keyspace and key (as a string of bytes): the versions, the newest last. */
const data = new Map(keyspaces.map(([name]) => [name, new Map()]));
const watchers = new Set();

const latest = (keyspace, key) => {
  const last = data.get(keyspace).get(key)?.at(-1);
  return last && !last.deleted && !(last.expires < Date.now()) ? last : null;
};

function write(keyspace, key, value, ttl = 0) {
  const before = latest(keyspace, key);
  revision += 1;
  rangeOf(keyspace, key).writes.push(Date.now());
  const entry = {
    key,
    value,
    revision,
    create_revision: before?.create_revision ?? revision,
    version: (before?.version ?? 0) + 1,
    expires: ttl ? Date.now() + ttl : undefined,
  };
  const versions = data.get(keyspace).get(key) ?? [];
  data.get(keyspace).set(key, [...versions, entry]);
  tell(keyspace, "put", entry);
  return entry;
}

const tell = (keyspace, kind, entry) =>
  watchers.forEach((watcher) => {
    const isMeant =
      watcher.keyspace === keyspace &&
      (watcher.key === undefined
        ? entry.key.startsWith(watcher.prefix ?? "")
        : watcher.key === entry.key);
    if (isMeant)
      watcher.answer.write(
        `id: ${entry.revision}\nevent: ${kind}\ndata: ${JSON.stringify(shape(entry))}\n\n`,
      );
  });

/** Adds bytes to an object as nodes do: as text, or in base64 if they are none. */
function bytes(name, binary) {
  const buffer = Buffer.from(binary, "latin1");
  try {
    return { [name]: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(buffer) };
  } catch {
    return { [`${name}_base64`]: buffer.toString("base64") };
  }
}

const shape = (entry) => ({
  ...bytes("key", entry.key),
  ...(entry.value !== undefined && bytes("value", entry.value)),
  revision: entry.revision,
  create_revision: entry.create_revision,
  version: entry.version,
  ...(entry.deleted && { deleted: true }),
});

const utf8 = (text) => Buffer.from(text).toString("latin1");
const percent = (text) =>
  text.replace(/%([0-9a-f]{2})/gi, (_, code) => String.fromCharCode(parseInt(code, 16)));

function fill() {
  const put = (key, value, ttl) => write("default", utf8(key), utf8(value), ttl);
  put("config/flags.json", '{"dark":false,"beta":["search"]}');
  put("config/flags.json", '{"dark":true,"beta":["search","export"],"limit":40}');
  put("config/rate", "100");
  put("config/banner", "<img src=x onerror=alert(1)>");
  put("session/42", "ann", 3_600_000);
  put("grüße/welt", "schöne Grüße\nan alle");
  write("default", "bin/\xff\x00key", "\x00\x01\x02\xfe\xff binary");
  put("visits/total", "48213");
  for (let i = 0; i < 10_000; i += 1) {
    put(`many/${Math.floor(i / 1000)}/${Math.floor(i / 100) % 10}/${i % 100}`, `${i}`);
  }
}

// --- HTTP ---

let [isReadOnly, isMoving] = [false, false];

const json = (answer, body, status = 200, headers = {}) => {
  const kind = status < 400 ? "application/json" : "application/problem+json";
  answer.writeHead(status, { "content-type": kind, "cache-control": "no-store", ...headers });
  answer.end(JSON.stringify(body));
};
const problem = (answer, status, detail, more = {}) =>
  json(answer, { status, detail, may_have_happened: false, ...more }, status);

function page(answer, name) {
  try {
    const text = readFileSync(`${sources}pages/${name}`);
    answer.writeHead(200, {
      "content-type": TYPES[name.split(".").pop()],
      "cache-control": "no-cache",
      "content-security-policy": policy,
      "x-content-type-options": "nosniff",
    });
    answer.end(text);
  } catch {
    problem(answer, 404, "no such page");
  }
}

function listing(answer, keyspace, query) {
  const [prefix, delimiter] = [query.prefix ?? "", query.delimiter];
  const [limit, after] = [
    Number(query.limit ?? 1000),
    Buffer.from(query.page ?? "", "base64url").toString("latin1"),
  ];
  const [entries, prefixes] = [[], new Set()];
  const keys = [...data.get(keyspace).keys()]
    .filter((key) => key.startsWith(prefix) && key > after)
    .sort();
  let next;
  for (const key of keys) {
    const end = delimiter ? key.indexOf(delimiter, prefix.length) : -1;
    const fold = end < 0 ? null : key.slice(0, end + delimiter.length);
    if (!latest(keyspace, key) || (fold && (prefixes.has(fold) || fold <= after))) continue;
    if (entries.length + prefixes.size === limit) break;
    if (fold) prefixes.add(fold);
    else entries.push(shape({ ...latest(keyspace, key), value: undefined }));
    next = fold ? `${fold}\xff` : key;
  }
  const isWhole = entries.length + prefixes.size < limit;
  const folders = [...prefixes].map((one) => bytes("name", one));
  json(answer, {
    entries,
    prefixes: folders.filter((one) => one.name).map((one) => one.name),
    prefixes_base64: folders.filter((one) => !one.name).map((one) => one.name_base64),
    ...(!isWhole && { next: Buffer.from(next, "latin1").toString("base64url") }),
  });
}

/** Returns the entity tag of an entry. Its suffix makes a console fail that builds tags itself. */
const tagOf = (entry) => `"${entry?.revision}-12.c0ffee42"`;

function change(request, answer, keyspace, key, query, body) {
  const present = latest(keyspace, key);
  const [match, none] = [request.headers["if-match"], request.headers["if-none-match"]];
  if ((none === "*" && present) || (match && match !== tagOf(present))) {
    return problem(answer, 412, "the key has changed", {
      code: "ConditionFailed",
      revision: present?.revision,
    });
  }
  if (request.method === "PUT") {
    const left = present?.expires ? present.expires - Date.now() : 0;
    const ttl = query.keep_ttl ? left : query.ttl ? parseInt(query.ttl, 10) * 1000 : 0;
    const entry = write(keyspace, key, body, ttl);
    const written = { revision: entry.revision, version: entry.version };
    return json(answer, written, 200, { etag: tagOf(entry) });
  }
  if (present) {
    revision += 1;
    const gone = { key, revision, deleted: true };
    data.get(keyspace).get(key).push(gone);
    tell(keyspace, "delete", gone);
  }
  return json(answer, { deleted: present ? 1 : 0, revision });
}

function rest(request, answer, path, query, body) {
  const keyspace = query.keyspace ?? "default";
  if (!data.has(keyspace))
    return problem(answer, 404, `keyspace "${keyspace}" does not exist`, {
      code: "UnknownKeyspace",
    });
  if (path === "/v1/keys") return listing(answer, keyspace, query);
  if (path === "/v1/history") {
    const versions = [...(data.get(keyspace).get(query.key) ?? [])].reverse();
    return json(answer, { versions: versions.map(shape), complete: true });
  }
  if (path === "/v1/watch") {
    answer.writeHead(200, { "content-type": "text/event-stream", "cache-control": "no-store" });
    const watcher = { keyspace, key: query.key, prefix: query.prefix, answer };
    answer.write(`id: ${revision}\nevent: progress\ndata: {}\n\n`);
    watchers.add(watcher);
    return answer.on("close", () => watchers.delete(watcher));
  }
  if (path === "/v1/locks") {
    const found = [
      ["deploy", "ci-7", 4711, 3, 8200],
      ["reports/nightly", "worker-2", 4702, 0, 26_000],
    ];
    return json(answer, {
      locks: found
        .filter(([name]) => name.startsWith(query.prefix ?? ""))
        .map(([name, holder, fencing_token, waiters, ttl_ms]) => ({
          name,
          held: true,
          holder,
          fencing_token,
          waiters,
          ttl_ms,
        })),
    });
  }
  if (path === "/v1/leases")
    return json(answer, {
      leases: [{ lease: "7587821338341a07", ttl_ms: 7400, granted_ttl_ms: 10_000 }],
    });
  const key = query.key ?? percent(path.slice("/v1/keys/".length));
  if (request.method !== "GET") return change(request, answer, keyspace, key, query, body);
  const entry = latest(keyspace, key);
  if (!entry) return problem(answer, 404, "key not found", { code: "NotFound" });
  const ttl = entry.expires && { "holdfast-ttl-ms": entry.expires - Date.now() };
  const headers = { etag: tagOf(entry), ...ttl };
  if (request.headers.accept === "application/json")
    return json(answer, shape(entry), 200, headers);
  return answer.writeHead(200, headers).end(entry.value, "latin1");
}

/** Changes to the made-up cluster itself, for tests. */
function control(answer, path, query) {
  if (path === "/mock/kill") nodes[query.node - 1].isDown = true;
  if (path === "/mock/start") nodes[query.node - 1].isDown = false;
  if (path === "/mock/read-only") isReadOnly = query.is === "1";
  if (path === "/mock/moving") isMoving = query.is === "1";
  elect();
  json(answer, {});
}

function leader(answer, body) {
  const { range, node } = JSON.parse(body);
  if (isReadOnly) return problem(answer, 403, "the console is read-only");
  if (nodes[node - 1]?.isDown)
    return problem(answer, 409, `node ${node} has no up-to-date replica`);
  ranges.find((one) => one.id === range).leader = node;
  return json(answer, { leader: node });
}

function serve(request, answer, body) {
  const [path, search = ""] = request.url.split("?");
  // Node 1 is this one.
  if (nodes[0].isDown && !path.startsWith("/mock/")) return request.socket.destroy();
  const query = Object.fromEntries(
    search
      .split("&")
      .filter(Boolean)
      .map((pair) => {
        const [name, value = ""] = pair.split("=");
        return [name, percent(value)];
      }),
  );
  if (path === "/") return page(answer, "index.html");
  if (path === "/console/api/overview") return json(answer, overview());
  if (path === "/console/api/ranges") return json(answer, rangeList("heat" in query));
  if (path === "/console/api/hot-keys") return json(answer, hotKeys());
  if (path === "/console/api/leader") return leader(answer, body);
  if (path.startsWith("/console/"))
    return page(answer, path.slice("/console/".length).replace(/[^a-z.]/g, ""));
  if (path.startsWith("/v1/")) return rest(request, answer, path, query, body);
  if (path.startsWith("/mock/")) return control(answer, path, query);
  return problem(answer, 404, "no such page");
}

/** Starts the server; resolves to its address. */
export function start(port = 0) {
  fill();
  const server = createServer((request, answer) => {
    const parts = [];
    request.on("data", (part) => parts.push(part));
    request.on("end", () => serve(request, answer, Buffer.concat(parts).toString("latin1")));
  });
  return new Promise((done) => {
    server.listen(port, "127.0.0.1", () => {
      ownPort = server.address().port;
      done(`http://127.0.0.1:${ownPort}`);
    });
  });
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  console.log(await start(Number(process.argv[2] ?? 7429)));
}
