// Commands and code that reach this cluster, with its addresses.

import { copier, h, show } from "./dom.js";
import { BASE, isDirect, onOverview } from "./data.js";

/** Returns a string literal. Python, Go and Rust escape quotes and backslashes as JSON does. */
const literal = (text) => JSON.stringify(text);
const quoted = (list) => list.map(literal).join(", ");

const CERTIFICATES =
  "TLS is enabled. Pass --cacert, --cert and --key to curl, and the same files to other clients.";
const PROXIED =
  "The curl and REST examples use the address of this page. The others connect to the nodes " +
  "directly.";

const PYTHON_TLS = ', ca="ca.crt", cert="client.crt", key="client.key"';
const GO_TLS =
  ',\n\t\tholdfast.WithCA("ca.crt"), holdfast.WithCertificate("client.crt", "client.key")';

/** A link to this page may contain characters that a shell would interpret. */
const URL_IN_CODE = BASE.replace(
  /[^\w.:/%[\]~-]/g,
  (character) => `%${character.charCodeAt(0).toString(16).padStart(2, "0")}`,
);

const SNIPPETS = {
  curl: ({ url }) => `curl -X PUT --data hello ${url}/v1/keys/greeting
curl ${url}/v1/keys/greeting

# Watch for changes
curl -N '${url}/v1/watch?prefix=config/'`,
  "Command line": ({ clients }) => `export HOLDFAST_ENDPOINTS=${clients.join(",")}
holdfast put greeting hello
holdfast get greeting
holdfast lock deploy -- echo deploying`,
  Rust: ({ clients }) => `use holdfast_client::Client;

#[tokio::main]
async fn main() -> Result<(), holdfast_client::Error> {
    let client = Client::connect([${quoted(clients)}]).await?;
    client.put("greeting", "hello").await?;
    println!("{:?}", client.get("greeting").await?);
    Ok(())
}`,
  Python: ({ clients, hasTls }) => `# In the repository: pip install ./clients/python
import holdfast

with holdfast.connect([${quoted(clients)}]${hasTls ? PYTHON_TLS : ""}) as client:
    client.put("greeting", "hello")
    print(client.get("greeting").value.decode())`,
  Go: ({ clients, hasTls }) => `// To add the SDK to your module, see clients/go in the repository.
package main

import (
\t"context"
\t"fmt"
\t"log"

\t"holdfast.example/holdfast"
)

func main() {
\tclient, err := holdfast.Connect(${literal(clients.join(","))}${hasTls ? GO_TLS : ""})
\tif err != nil {
\t\tlog.Fatal(err)
\t}
\tdefer client.Close()
\tif _, err := client.Put(context.Background(), "greeting", []byte("hello")); err != nil {
\t\tlog.Fatal(err)
\t}
\tentry, err := client.Get(context.Background(), "greeting")
\tif err != nil {
\t\tlog.Fatal(err)
\t}
\tfmt.Println(string(entry.Value))
}`,
  "Go with the etcd client": ({ clients }) => `// etcd clients use the keyspace "etcd".
package main

import (
\t"context"
\t"fmt"
\t"log"

\tclientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
\tclient, err := clientv3.New(clientv3.Config{Endpoints: []string{${quoted(clients)}}})
\tif err != nil {
\t\tlog.Fatal(err)
\t}
\tdefer client.Close()
\tif _, err := client.Put(context.Background(), "greeting", "hello"); err != nil {
\t\tlog.Fatal(err)
\t}
\tresp, err := client.Get(context.Background(), "greeting")
\tif err != nil {
\t\tlog.Fatal(err)
\t}
\tfmt.Println(string(resp.Kvs[0].Value))
}`,
  "Python with REST": ({ url }) => `from urllib.request import Request, urlopen

url = "${url}/v1/keys/greeting"
headers = {"Content-Type": "application/octet-stream"}
urlopen(Request(url, data=b"hello", headers=headers, method="PUT"))
print(urlopen(url).read())`,
};

export function open(root) {
  return onOverview((overview) => show(root, page(overview)));
}

function page(overview) {
  const hasTls = isDirect(overview) && location.protocol === "https:";
  const places = { url: URL_IN_CODE, clients: overview.nodes.map((one) => one.client), hasTls };
  const note = isDirect(overview) ? hasTls && CERTIFICATES : PROXIED;
  return [
    h("h1", null, "Connect"),
    h("p", { class: "note" }, "Clients can connect to any node. One reachable address is enough."),
    note && h("p", { class: "note" }, note),
    Object.entries(SNIPPETS).map(([name, text]) =>
      h(
        "section",
        { key: name },
        h("div", { class: "row" }, h("h2", null, name), copier(text(places))),
        h("pre", { tabindex: 0, role: "region", "aria-label": name }, text(places)),
      ),
    ),
  ];
}
