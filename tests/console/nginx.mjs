// A real nginx in front of the nodes: one process of the current user, on a loopback address.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";

const START_MAX_MS = 30_000;
const TEMPORARY = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];

const find = (name) =>
  [...process.env.PATH.split(":"), "/usr/sbin"].map((at) => `${at}/${name}`).find(existsSync);

/** The program that is needed and not installed, if any. */
export const missing = ["nginx", "openssl"].find((name) => !find(name));

/** Returns the configuration that the manual shows. */
export function documented() {
  const page = new URL("../../docs/how-to/proxies.md", import.meta.url);
  return /```nginx\n(.*?)```/s.exec(readFileSync(page, "utf8"))[1];
}

/**
 * Runs `body` while nginx serves `http`, the content of its `http` block. The files
 * `kv.example.org.crt` and `kv.example.org.key` are a self-signed certificate.
 */
export async function withNginx(http, body) {
  const directory = `${process.env.WORK}/nginx`;
  rmSync(directory, { recursive: true, force: true });
  mkdirSync(directory);
  const request = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes
    -subj /CN=kv.example.org -out kv.example.org.crt -keyout kv.example.org.key`;
  execFileSync(find("openssl"), request.split(/\s+/), { cwd: directory, stdio: "pipe" });
  const paths = TEMPORARY.map((name) => `${name}_temp_path ${name};`).join(" ");
  writeFileSync(
    `${directory}/nginx.conf`,
    `daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
     http { access_log off; log_not_found off; ${paths}\n${http}\n}`,
  );
  const nginx = spawn(find("nginx"), ["-p", directory, "-c", "nginx.conf"], { stdio: "inherit" });
  const exited = once(nginx, "exit");
  try {
    // nginx writes this file after it has bound all its addresses.
    const end = Date.now() + START_MAX_MS;
    while (!existsSync(`${directory}/nginx.pid`)) {
      if (nginx.exitCode !== null || Date.now() > end) throw new Error("nginx did not start");
      await new Promise((done) => setTimeout(done, 20));
    }
    await body();
  } finally {
    nginx.kill("SIGKILL");
    await exited;
  }
}
