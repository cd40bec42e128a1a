// Numbers, sizes, times and bytes for people.

const plain = new Intl.NumberFormat("en-US");

/** 12,345 */
export const number = (value) => plain.format(Math.round(value));

/** 1.2 k, 3.4 M: for rates. */
export function brief(value) {
  if (value < 10_000) return number(value);
  return value < 1e6 ? `${(value / 1e3).toFixed(1)} k` : `${(value / 1e6).toFixed(1)} M`;
}

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${unit && bytes < 100 ? bytes.toFixed(1) : Math.round(bytes)} ${units[unit]}`;
}

/** A duration of a request. */
export function micros(us) {
  if (us === null || us === undefined) return "–";
  if (us < 1000) return `${us} µs`;
  return us < 1e6 ? `${(us / 1e3).toFixed(us < 1e4 ? 1 : 0)} ms` : `${(us / 1e6).toFixed(1)} s`;
}

/** A time span, in its two largest units. */
export function span(ms) {
  const units = [
    ["d", 86_400_000],
    ["h", 3_600_000],
    ["min", 60_000],
    ["s", 1000],
  ];
  const first = units.findIndex(([, length]) => ms >= length);
  if (first < 0) return "0 s";
  const parts = [];
  for (const [name, length] of units.slice(first, first + 2)) {
    const count = Math.floor(ms / length);
    if (count) parts.push(`${count} ${name}`);
    ms -= count * length;
  }
  return parts.join(" ");
}

/** The time of day. */
export const clock = (time = new Date()) => time.toTimeString().slice(0, 8);

/** `1 range`, `2 ranges` */
export const count = (value, what) => `${number(value)} ${what}${value === 1 ? "" : "s"}`;

/** The lines of a hex dump: offset, bytes, text. */
export function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const part = [...bytes.subarray(at, at + 16)];
    const codes = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = part.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·"));
    lines.push(`${at.toString(16).padStart(6, "0")}  ${codes.padEnd(47)}  ${text.join("")}`);
  }
  return lines.join("\n");
}

/**
 * Indents a document in JSON. Its texts and numbers stay as they are written: a number that is
 * parsed may become another one.
 */
export function indent(json) {
  const [opening, closing] = [
    ["{", "["],
    ["}", "]"],
  ];
  let [text, depth, before] = ["", 0, ""];
  const line = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of json.matchAll(/"(?:[^"\\]+|\\.)*"|[^\s"{}[\],:]+|[{}[\],:]/g)) {
    if (closing.includes(token)) depth -= 1;
    if (opening.includes(before) !== closing.includes(token)) text += line();
    text += token === ":" ? ": " : token;
    if (token === ",") text += line();
    if (opening.includes(token)) depth += 1;
    before = token;
  }
  return text;
}

const CELLS_MAX = 4_000_000;

/** Compares two texts by line: `[sign, line]`, with the signs " ", "-" and "+". */
export function compare(before, after) {
  const [a, b] = [before.split("\n"), after.split("\n")];
  let start = 0;
  while (start < a.length && start < b.length && a[start] === b[start]) start += 1;
  let [i, j] = [a.length, b.length];
  while (i > start && j > start && a[i - 1] === b[j - 1]) [i, j] = [i - 1, j - 1];
  const same = (lines) => lines.map((line) => [" ", line]);
  const [x, y] = [a.slice(start, i), b.slice(start, j)];
  return [...same(a.slice(0, start)), ...middle(x, y), ...same(a.slice(i))];
}

/** Compares lines by their longest common subsequence, unless they are too many. */
function middle(a, b) {
  const all = () => [...a.map((line) => ["-", line]), ...b.map((line) => ["+", line])];
  if (!a.length || !b.length || a.length * b.length > CELLS_MAX) return all();
  const width = b.length + 1;
  const longest = new Uint32Array((a.length + 1) * width);
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      const at = i * width + j;
      longest[at] =
        a[i] === b[j]
          ? longest[at + width + 1] + 1
          : Math.max(longest[at + width], longest[at + 1]);
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < a.length || j < b.length) {
    const at = i * width + j;
    if (i < a.length && j < b.length && a[i] === b[j]) {
      lines.push([" ", a[i]]);
      [i, j] = [i + 1, j + 1];
    } else if (j === b.length || (i < a.length && longest[at + width] >= longest[at + 1])) {
      lines.push(["-", a[i++]]);
    } else {
      lines.push(["+", b[j++]]);
    }
  }
  return lines;
}
