// The frame around the pages: address, navigation, and what concerns all of them.

import { h, show } from "./dom.js";
import { cluster, complaint, consoleOf, isAboutCaller, start } from "./data.js";
import * as overview from "./overview.js";
import * as ring from "./ring.js";
import * as ranges from "./ranges.js";
import * as keys from "./keys.js";
import * as locks from "./locks.js";
import * as hot from "./hot.js";
import * as connect from "./connect.js";

const PAGES = {
  overview: ["Overview", overview],
  ring: ["Ring", ring],
  ranges: ["Ranges", ranges],
  keys: ["Keys", keys],
  locks: ["Locks and leases", locks],
  hot: ["Hot keys", hot],
  connect: ["Connect", connect],
};

const part = (id) => document.getElementById(id);
let [open, close] = ["", () => {}];

/** The address is `#/PAGE/PART/…`; each part is percent-encoded. */
function route() {
  const [page, ...parts] = location.hash.replace(/^#\/?/, "").split("/");
  return PAGES[page] ? [page, parts] : ["overview", []];
}

function go() {
  const [page, parts] = route();
  const [title, module] = PAGES[page];
  document.title = `${title} – Holdfast`;
  navigation();
  if (page === open) {
    // A page that is open follows its own address.
    if (module.move) module.move(parts);
    return;
  }
  close();
  open = page;
  const root = h("div", { class: `page ${page}` });
  part("main").replaceChildren(root);
  close = module.open(root, parts) ?? (() => {});
  window.scrollTo(0, 0);
}

function navigation() {
  const [current] = route();
  show(
    part("nav"),
    Object.entries(PAGES).map(([page, [title]]) =>
      h("a", { href: `#/${page}`, "aria-current": page === current ? "page" : null }, title),
    ),
  );
  part("nav")
    .querySelector("[aria-current]")
    .scrollIntoView({ block: "nearest", inline: "center" });
}

const THEMES = { "": "Auto", light: "Light", dark: "Dark" };

function theme(next) {
  let chosen = next ?? "";
  try {
    chosen = next ?? localStorage.getItem("theme") ?? "";
    localStorage.setItem("theme", chosen);
  } catch {
    // The browser lets pages keep nothing, so the choice ends with this one.
  }
  document.documentElement.style.colorScheme = chosen || "light dark";
  const names = Object.keys(THEMES);
  const button = part("theme");
  show(button, `Theme: ${THEMES[chosen] ?? THEMES[""]}`);
  button.setAttribute("aria-label", `Theme: ${THEMES[chosen]}. Switch theme`);
  button.onclick = () => theme(names[(names.indexOf(chosen) + 1) % names.length]);
}

/** Tells that this node does not answer, and which others may. */
function banner() {
  const { error, overview } = cluster;
  if (!error) return show(part("banner"));
  // The next request comes within a second, with the token.
  if (isAboutCaller(error)) return show(part("banner"), complaint(error, () => {}));
  const others = overview?.nodes.filter((node) => consoleOf(overview, node)) ?? [];
  const link = (node) => [
    " ",
    h("a", { href: consoleOf(overview, node) + location.hash }, `node ${node.id}`),
  ];
  return show(
    part("banner"),
    h(
      "p",
      { class: "alert" },
      h("strong", null, error.status ? error.message : "This node is unreachable."),
      overview ? " Showing the last known state." : null,
      others.length ? [" Switch to", others.map(link)] : null,
    ),
  );
}

theme();
start(banner);
window.addEventListener("hashchange", go);
go();
