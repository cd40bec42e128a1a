//! Encrypted connections between clients, servers and nodes.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_runtime::net::{self, BoxFuture, Ends, Listener, Net, Stream};
use holdfast_runtime::tls::{
    CertificateRequirements, ClientAuth, ClientNet, ClientTls, Files, Keyring, NodeNames,
    PortRules, Protocol, ServerNet, ServerTls, Servers,
};
use holdfast_runtime::{spawn, timeout, yield_now};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, date_time_ymd};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_rustls::TlsAcceptor;

use crate::authority::{Authority, Subject, write};
use crate::memory::Memory;

/// Handshakes that a port makes at once.
const HANDSHAKES_MAX: usize = 500;
/// Longer than a client waits before it looks at its files again.
const LOOK_PAUSE: Duration = Duration::from_secs(2);

const NODE: Subject<'_> = Subject {
    user: "node-1",
    hosts: &["db-1", "127.0.0.1"],
    is_node: true,
    serial: 1,
    not_after_s: 0,
};
const ANNA: Subject<'_> =
    Subject { user: "anna", hosts: &[], is_node: false, serial: 9, not_after_s: 0 };

fn rules(client_auth: ClientAuth) -> PortRules {
    PortRules { client_auth, protocols: &[Protocol::Http2], accepts_plain: false }
}

/// Files, an authority, and a network on which ports are opened.
struct World {
    folder: TempDir,
    authority: Authority,
    net: Arc<Memory>,
}

impl World {
    fn new() -> Self {
        let (folder, authority) = (TempDir::new().unwrap(), Authority::new("one"));
        Self { folder, authority, net: Arc::default() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn keyring(&self, subject: &Subject<'_>) -> Arc<Keyring> {
        let files = Files::of_node(&self.authority.fill(&self.path(subject.user), subject));
        let hosts = subject.hosts.iter().map(|host| (*host).to_owned()).collect();
        Keyring::load(files, CertificateRequirements { hosts, is_node: subject.is_node }).unwrap()
    }

    /// Opens `port` as the node.
    async fn open(&self, port: u16, rules: PortRules) -> Arc<Keyring> {
        let keyring = self.keyring(&NODE);
        let net = ServerNet::new(self.net.clone(), ServerTls::new(&keyring, rules));
        serve(&net, port).await;
        keyring
    }

    /// Returns the network of a client, with a certificate if it is a subject.
    fn client(&self, subject: Option<&Subject<'_>>) -> ClientNet {
        let files = match subject {
            Some(subject) => Files::of_node(&self.authority.fill(&self.path("client"), subject)),
            None => {
                write(&self.path("ca.crt"), &self.authority.certificate);
                Files { ca: Some(self.path("ca.crt")), ..Files::default() }
            }
        };
        ClientNet::new(self.net.clone(), ClientTls::load(&files).unwrap())
    }
}

/// Answers each connection to `port` with what is known of its client, then returns what is sent.
async fn serve(net: &dyn Net, port: u16) {
    let listener = net.bind(SocketAddr::from(([127, 0, 0, 1], port))).await.unwrap();
    spawn(async move {
        let accepted = net::accepted(listener);
        let mut ready = pin!(net::established(accepted, HANDSHAKES_MAX));
        while let Some(stream) = ready.next().await {
            spawn(answer(stream));
        }
    });
}

async fn answer(stream: Stream) -> io::Result<()> {
    let ends = stream.ends();
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::new(reader);
    reader.read_line(&mut String::new()).await?;
    let user = ends.proven.as_ref().map_or("nobody", |proven| proven.user.as_str());
    let is_node = ends.proven.as_ref().is_some_and(|proven| proven.is_node);
    let known = format!("{user} {is_node} {}\n", ends.is_encrypted);
    writer.write_all(known.as_bytes()).await?;
    writer.flush().await?;
    let mut bytes = vec![0; 20_000];
    loop {
        let count = reader.read(&mut bytes).await?;
        writer.write_all(&bytes[..count]).await?;
        writer.flush().await?;
        if count == 0 {
            return Ok(());
        }
    }
}

async fn greet(stream: &mut BufReader<Stream>) -> io::Result<String> {
    stream.write_all(b"hello\n").await?;
    stream.flush().await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    Ok(line.trim_end().to_owned())
}

/// Returns what the server at `address` knows of its client.
async fn call(net: &dyn Net, address: &str) -> io::Result<String> {
    greet(&mut BufReader::new(net.connect(address).await?)).await
}

async fn refusal(net: &dyn Net, address: &str) -> String {
    call(net, address).await.unwrap_err().to_string()
}

#[tokio::test]
async fn a_certificate_names_the_user_and_shows_who_is_a_node() {
    let world = World::new();
    world.open(1, rules(ClientAuth::Optional)).await;
    for (subject, known) in [
        (None, "nobody false true"),
        (Some(&ANNA), "anna false true"),
        (Some(&NODE), "node-1 true true"),
    ] {
        assert_eq!(call(&world.client(subject), "db-1:1").await.unwrap(), known);
    }
}

#[tokio::test]
async fn a_port_for_nodes_refuses_users_before_their_first_message() {
    let world = World::new();
    let keyring = world.open(1, rules(ClientAuth::Nodes)).await;
    let told = refusal(&world.client(Some(&ANNA)), "db-1:1").await;
    assert!(told.contains("rejected our certificate"), "{told}");
    let told = refusal(&world.client(None), "db-1:1").await;
    assert!(told.contains("requires a client certificate"), "{told}");
    assert_eq!(keyring.refused(), 2);
    assert_eq!(call(&world.client(Some(&NODE)), "db-1:1").await.unwrap(), "node-1 true true");
}

/// Returns the files of a server whose authority does not know the URI of nodes.
fn foreign(world: &World, host: &str) -> Files {
    let subject = Subject { hosts: &[host], is_node: false, ..NODE };
    let folder = world.authority.fill(&world.path(host), &subject);
    let [certificate, key] = world.authority.sign_changed(&subject, |params| {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    });
    write(&folder.join("node.crt"), &certificate);
    write(&folder.join("node.key"), &key);
    Files::of_node(&folder)
}

#[tokio::test]
async fn nodes_can_have_other_names_and_connect_to_nothing_else() {
    let world = World::new();
    let load = |host: &str, allowed: &str, is_node: bool| {
        let demands = CertificateRequirements { hosts: vec![host.to_owned()], is_node };
        let nodes = NodeNames::new(&[allowed.to_owned()]).unwrap();
        Keyring::load_for(foreign(&world, host), demands, nodes)
    };
    let problem = load("web.example.org", "*.db.example.org", true).unwrap_err().to_string();
    assert!(problem.contains("allowed_names (*.db.example.org)"), "{problem}");
    let node = load("n1.db.example.org", "*.db.example.org", true).unwrap();
    let web = load("web.example.org", "web.example.org", false).unwrap();
    for (port, keyring, client_auth) in
        [(1, &node, ClientAuth::Nodes), (2, &web, ClientAuth::Optional)]
    {
        let tls = ServerTls::new(keyring, rules(client_auth));
        serve(&ServerNet::new(world.net.clone(), tls), port).await;
    }
    let servers = Servers { are_nodes: true, may_be_plain: false };
    let net = ClientNet::new(world.net.clone(), ClientTls::new(&node, servers));
    assert_eq!(call(&net, "n1.db.example.org:1").await.unwrap(), "node-1 true true");
    let told = refusal(&net, "web.example.org:2").await;
    assert!(told.contains("web.example.org:2 is not a node certificate"), "{told}");
}

#[tokio::test]
async fn strangers_are_refused_at_both_ends() {
    let world = World::new();
    world.open(1, rules(ClientAuth::Required)).await;
    let told = refusal(&world.client(Some(&ANNA)), "db-2:1").await;
    assert!(told.contains("is valid for db-1, 127.0.0.1, but not for db-2"), "{told}");
    let other = World { net: world.net.clone(), ..World::new() };
    let told = refusal(&other.client(Some(&ANNA)), "db-1:1").await;
    assert!(told.contains("signed by a CA that is not trusted"), "{told}");
    // A client that trusts the server, and shows the certificate of another authority.
    let files = Files {
        ca: Some(world.path("node-1/ca.crt")),
        ..Files::of_node(&other.authority.fill(&other.path("client"), &ANNA))
    };
    let stranger = ClientNet::new(world.net.clone(), ClientTls::load(&files).unwrap());
    let told = refusal(&stranger, "127.0.0.1:1").await;
    assert!(told.contains("its CA of that name has another key"), "{told}");
    let files = Files {
        ca: Some(world.path("node-1/ca.crt")),
        ..Files::of_node(&Authority::new("two").fill(&other.path("second"), &ANNA))
    };
    let stranger = ClientNet::new(world.net.clone(), ClientTls::load(&files).unwrap());
    let told = refusal(&stranger, "127.0.0.1:1").await;
    assert!(told.contains("does not trust the CA that signed our certificate"), "{told}");
}

/// Opens `port` with a certificate that has ended; a node would not start with it.
#[allow(deprecated)] // as in `tls::keyring`
async fn open_expired(world: &World, port: u16) {
    let ended = Subject { not_after_s: 20_000 * 86_400, ..NODE };
    let [certificate, key] = world.authority.sign(&ended);
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key).unwrap()));
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let listener = world.net.bind(address).await.unwrap();
    spawn(async move {
        while let Ok(stream) = listener.accept().await {
            let _ = acceptor.accept(stream).await;
        }
    });
}

#[tokio::test]
async fn clients_are_told_when_the_certificate_of_a_server_has_ended() {
    let world = World::new();
    open_expired(&world, 1).await;
    let told = refusal(&world.client(None), "db-1:1").await;
    assert!(told.contains("certificate of db-1:1 expired at 2024-10-04 00:00 UTC"), "{told}");
}

#[tokio::test]
async fn who_forgets_encryption_is_told_so_in_his_own_protocol() {
    let world = World::new();
    world.open(1, rules(ClientAuth::None)).await;
    for (says, begins) in [
        ("GET / HTTP/1.1\r\nhost: db-1\r\n\r\n", &b"HTTP/1.1 400 "[..]),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0, 0, 0, 4, 0, 0, 0, 0, 0]),
    ] {
        let mut stream = world.net.connect("db-1:1").await.unwrap();
        stream.write_all(says.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        let mut told = Vec::new();
        stream.read_to_end(&mut told).await.unwrap();
        assert!(told.starts_with(begins), "{told:?}");
        let told = String::from_utf8_lossy(&told);
        assert!(told.contains("this port is encrypted"), "{told}");
    }
}

/// Opens a port without encryption, which answers a handshake as HTTP/2 does.
async fn open_plain(world: &World, port: u16) {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let listener = world.net.bind(address).await.unwrap();
    spawn(async move {
        while let Ok(mut stream) = listener.accept().await {
            let mut first = [0];
            stream.read_exact(&mut first).await.unwrap();
            if first == [22] {
                stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
                stream.flush().await.unwrap();
            } else {
                spawn(answer(stream));
            }
        }
    });
}

#[tokio::test]
async fn both_kinds_of_connections_are_served_and_opened_during_a_change() {
    let world = World::new();
    world.open(1, PortRules { accepts_plain: true, ..rules(ClientAuth::Nodes) }).await;
    open_plain(&world, 2).await;
    let told = refusal(&world.client(Some(&NODE)), "db-1:2").await;
    assert!(told.contains("does not appear to use TLS"), "{told}");
    let keyring = world.keyring(&NODE);
    let changing = Servers { are_nodes: true, may_be_plain: true };
    let changing = ClientNet::new(world.net.clone(), ClientTls::new(&keyring, changing));
    for (net, address, known) in [
        (&*world.net as &dyn Net, "db-1:1", "nobody false false"),
        (&*world.net, "db-1:2", "nobody false false"),
        (&changing, "db-1:1", "node-1 true true"),
        (&changing, "db-1:2", "nobody false false"),
    ] {
        assert_eq!(call(net, address).await.unwrap(), known, "{address}");
    }
    // Only a lack of encryption is overlooked, not a certificate of another host.
    let told = refusal(&changing, "db-2:1").await;
    assert!(told.contains("but not for db-2"), "{told}");
}

async fn serial(net: &dyn Net) -> String {
    let ends = net.connect("db-1:1").await.unwrap().ends();
    ends.proven.unwrap().serial.clone()
}

#[tokio::test(start_paused = true)]
async fn changed_files_are_used_by_new_connections_and_old_ones_go_on() {
    let mut world = World::new();
    let keyring = world.open(1, rules(ClientAuth::Required)).await;
    let client = world.client(Some(&ANNA));
    let mut early = BufReader::new(client.connect("db-1:1").await.unwrap());
    assert_eq!((keyring.refresh(), serial(&client).await), (Ok(false), "01".to_owned()));
    let node = world.path("node-1");
    world.authority.fill(&node, &Subject { serial: 2, ..NODE });
    assert_eq!(keyring.refresh(), Ok(false), "more files may follow");
    assert_eq!((keyring.refresh(), serial(&client).await), (Ok(true), "02".to_owned()));
    // The authority is replaced: first both are trusted, then the certificates change.
    let second = Authority::new("two");
    let both = [world.authority.certificate.as_str(), &second.certificate].concat();
    for folder in [&node, &world.path("client")] {
        write(&folder.join("ca.crt"), &both);
    }
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    tokio::time::advance(LOOK_PAUSE).await;
    world.authority = second;
    world.authority.fill(&node, &Subject { serial: 3, ..NODE });
    write(&node.join("ca.crt"), &both);
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    assert_eq!(serial(&client).await, "03");
    assert_eq!(greet(&mut early).await.unwrap(), "anna false true");
    assert_eq!(call(&client, "db-1:1").await.unwrap(), "anna false true");
    // Without the former authority, none of its certificates keeps a connection open.
    write(&node.join("ca.crt"), &world.authority.certificate);
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    assert_eq!(early.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(keyring.bad_files(), 0);
}

#[tokio::test(start_paused = true)]
async fn connections_between_nodes_are_renewed_one_node_at_a_time_for_a_new_ca() {
    let mut world = World::new();
    let keyring = world.open(1, rules(ClientAuth::Nodes)).await;
    let for_clients = ServerTls::new(&keyring, rules(ClientAuth::Required));
    serve(&ServerNet::new(world.net.clone(), for_clients), 2).await;
    let servers = Servers { are_nodes: true, may_be_plain: false };
    let dial = |keyring| ClientNet::new(world.net.clone(), ClientTls::new(keyring, servers));
    let [two, three] = ["node-2", "node-3"].map(|user| world.keyring(&Subject { user, ..NODE }));
    let of_two = ServerTls::new(&two, rules(ClientAuth::Nodes));
    serve(&ServerNet::new(world.net.clone(), of_two), 3).await;
    let mut open = Vec::new();
    for (net, address) in [
        (dial(&two), "db-1:1"),
        (dial(&keyring), "db-1:3"),
        (dial(&three), "db-1:1"),
        (world.client(Some(&ANNA)), "db-1:2"),
    ] {
        let mut stream = BufReader::new(net.connect(address).await.unwrap());
        greet(&mut stream).await.unwrap();
        open.push(stream);
    }
    let mut alive = async || {
        let mut alive = Vec::new();
        for stream in &mut open {
            alive.push(greet(stream).await.is_ok_and(|echo| echo == "hello"));
        }
        alive
    };
    let node = world.path("node-1");
    world.authority.fill(&node, &Subject { serial: 2, ..NODE });
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    assert_eq!((keyring.renew_peer(), alive().await), (None, vec![true; 4]), "the same CA");
    let old = std::mem::replace(&mut world.authority, Authority::new("two"));
    world.authority.fill(&node, &NODE);
    write(&node.join("ca.crt"), &(old.certificate + &world.authority.certificate));
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    assert_eq!(
        (keyring.renew_peer(), alive().await),
        (Some(false), vec![false, false, true, true])
    );
    assert_eq!(
        (keyring.renew_peer(), alive().await),
        (Some(true), vec![false, false, false, true])
    );
    assert_eq!(keyring.renew_peer(), None);
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_disk_hangs_goes_on_with_the_certificates_that_it_has() {
    let world = World::new();
    world.open(1, rules(ClientAuth::Required)).await;
    let client = world.client(Some(&ANNA));
    let key = world.path("client/node.key");
    fs::remove_file(&key).unwrap();
    // Opening it takes until something is written there.
    mknodat(CWD, &key, FileType::Fifo, Mode::RWXU, 0).unwrap();
    tokio::time::advance(LOOK_PAUSE).await;
    assert!(timeout(LOOK_PAUSE, client.connect("db-1:1")).await.is_err(), "it did not look");
    assert_eq!(call(&client, "db-1:1").await.unwrap(), "anna false true");
    fs::write(&key, "junk").unwrap();
}

#[tokio::test]
async fn changed_files_that_are_bad_leave_the_former_ones_in_use() {
    let world = World::new();
    let keyring = world.open(1, rules(ClientAuth::Required)).await;
    let [_, other_key] = world.authority.sign(&NODE);
    write(&world.path("node-1/node.key"), &other_key);
    assert_eq!(keyring.refresh(), Ok(false));
    let problem = keyring.refresh().unwrap_err().to_string();
    assert!(problem.contains("node.key does not match the certificate "), "{problem}");
    assert_eq!((keyring.refresh(), keyring.bad_files()), (Ok(false), 1), "once");
    assert_eq!(call(&world.client(Some(&ANNA)), "db-1:1").await.unwrap(), "anna false true");
}

/// Opens port 1 as another node, whose list of revoked certificates is empty.
async fn open_with_list(world: &World, list: &Path) -> Arc<Keyring> {
    write(list, "");
    let folder = world.authority.fill(&world.path("node"), &Subject { serial: 2, ..NODE });
    let files = Files { revoked: Some(list.to_owned()), ..Files::of_node(&folder) };
    let demands = CertificateRequirements { hosts: vec!["db-1".to_owned()], is_node: true };
    let keyring = Keyring::load(files, demands).unwrap();
    let tls = ServerTls::new(&keyring, rules(ClientAuth::Required));
    serve(&ServerNet::new(world.net.clone(), tls), 1).await;
    keyring
}

// Time stands still, because a client would notice that the next one has replaced its files.
#[tokio::test(start_paused = true)]
async fn a_revoked_certificate_opens_no_connection_and_keeps_none_open() {
    let world = World::new();
    let list = world.path("revoked");
    let keyring = open_with_list(&world, &list).await;
    let client = world.client(Some(&ANNA));
    let mut early = BufReader::new(client.connect("db-1:1").await.unwrap());
    assert_eq!(greet(&mut early).await.unwrap(), "anna false true");
    let other = world.client(Some(&Subject { serial: 10, ..ANNA }));
    let mut others = BufReader::new(other.connect("db-1:1").await.unwrap());
    assert_eq!(greet(&mut others).await.unwrap(), "anna false true");
    write(&list, &world.authority.revoke(&[ANNA.serial]));
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    assert_eq!(early.read(&mut [0]).await.unwrap(), 0, "the server has closed it");
    let told = refusal(&client, "db-1:1").await;
    assert!(told.contains("our certificate is revoked"), "{told}");
    assert_eq!(greet(&mut others).await.unwrap(), "hello", "an echo");
    assert_eq!(call(&other, "db-1:1").await.unwrap(), "anna false true");
}

#[tokio::test(start_paused = true)]
async fn a_certificate_that_is_revoked_during_its_handshake_is_refused() {
    let world = World::new();
    let list = world.path("revoked");
    let keyring = open_with_list(&world, &list).await;
    let client = world.client(Some(&ANNA));
    let mut connecting = client.connect("db-1:1");
    assert!(futures_util::poll!(connecting.as_mut()).is_pending());
    // The server answers, and waits for the certificate.
    for _ in 0..100 {
        yield_now().await;
    }
    write(&list, &world.authority.revoke(&[ANNA.serial]));
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    let mut stream = BufReader::new(connecting.await.unwrap());
    assert_eq!(greet(&mut stream).await.unwrap(), "", "the server closes it");
}

#[tokio::test]
async fn a_connection_to_a_server_ends_when_its_certificate_is_revoked() {
    let world = World::new();
    world.open(2, rules(ClientAuth::Required)).await;
    let list = world.path("revoked");
    let keyring = open_with_list(&world, &list).await;
    let net = ClientNet::new(world.net.clone(), ClientTls::new(&keyring, Servers::default()));
    let mut stream = BufReader::new(net.connect("db-1:2").await.unwrap());
    assert_eq!(greet(&mut stream).await.unwrap(), "node-1 true true");
    write(&list, &world.authority.revoke(&[NODE.serial]));
    assert_eq!((keyring.refresh(), keyring.refresh()), (Ok(false), Ok(true)));
    let problem = stream.read(&mut [0]).await.unwrap_err();
    assert_eq!(problem.kind(), io::ErrorKind::ConnectionAborted);
    stream.write_all(b"more").await.unwrap();
    let problem = stream.flush().await.unwrap_err();
    assert_eq!(problem.kind(), io::ErrorKind::ConnectionAborted);
}

#[tokio::test(start_paused = true)]
async fn connections_that_say_nothing_delay_no_other_and_are_closed() {
    let world = World::new();
    world.open(1, rules(ClientAuth::None)).await;
    let mut silent = Vec::new();
    for _ in 1..HANDSHAKES_MAX {
        silent.push(world.net.connect("db-1:1").await.unwrap());
    }
    let began = tokio::time::Instant::now();
    assert_eq!(call(&world.client(None), "db-1:1").await.unwrap(), "nobody false true");
    assert_eq!(began.elapsed(), Duration::ZERO, "no timer had to end");
    for mut stream in silent {
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    }
    assert_eq!(began.elapsed().as_secs(), net::OPENING_MAX.as_secs());
}

#[tokio::test]
async fn every_byte_arrives_in_both_directions() {
    let world = World::new();
    world.open(1, rules(ClientAuth::None)).await;
    let mut stream = BufReader::new(world.client(None).connect("db-1:1").await.unwrap());
    greet(&mut stream).await.unwrap();
    let sent: Vec<u8> =
        (0..3_000_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut came = vec![0; sent.len()];
    let write = async {
        let mut rest = sent.as_slice();
        for length in [1, 9, 16_384, 100_000, 65_536, 16_393].into_iter().cycle() {
            let (piece, after) = rest.split_at(length.min(rest.len()));
            writer.write_all(piece).await?;
            if length % 2 == 0 || after.is_empty() {
                writer.flush().await?;
            }
            rest = after;
            if rest.is_empty() {
                break;
            }
        }
        Ok::<_, io::Error>(())
    };
    tokio::try_join!(write, async { reader.read_exact(&mut came).await }).unwrap();
    assert!(came == sent);
}

/// A network that notes what is sent over the connections that it opens.
#[derive(Debug)]
struct Tapped(Arc<Memory>, Arc<Mutex<Vec<u8>>>);

impl Net for Tapped {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.0.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let far = self.0.connect(address).await?;
            let (near, middle) = tokio::io::duplex(100_000);
            let (ends, sent) = (far.ends(), self.1.clone());
            let (mut from_near, mut to_near) = tokio::io::split(middle);
            let (mut from_far, mut to_far) = tokio::io::split(far);
            spawn(async move { tokio::io::copy(&mut from_far, &mut to_near).await });
            spawn(async move {
                let mut piece = vec![0; 100_000];
                loop {
                    let count = from_near.read(&mut piece).await?;
                    sent.lock().unwrap().extend_from_slice(&piece[..count]);
                    to_far.write_all(&piece[..count]).await?;
                    to_far.flush().await?;
                    if count == 0 {
                        return Ok::<_, io::Error>(());
                    }
                }
            });
            Ok(Stream::other(near, Ends::plain(ends.local, ends.remote)))
        })
    }
}

/// Returns the lengths of the records in `bytes` (RFC 8446, 5.1).
fn records(mut bytes: &[u8]) -> Vec<usize> {
    let mut lengths = Vec::new();
    while let [_kind, _, _, high, low, rest @ ..] = bytes {
        let length = usize::from(*high) * 256 + usize::from(*low);
        lengths.push(length);
        bytes = &rest[length..];
    }
    lengths
}

#[tokio::test]
async fn pieces_that_are_written_before_a_flush_are_encrypted_together() {
    let world = World::new();
    world.open(1, rules(ClientAuth::None)).await;
    let files = Files { ca: Some(world.path("node-1/ca.crt")), ..Files::default() };
    let sent = Arc::default();
    let tapped = Arc::new(Tapped(world.net.clone(), Arc::clone(&sent)));
    let client = ClientNet::new(tapped, ClientTls::load(&files).unwrap());
    let mut stream = BufReader::new(client.connect("db-1:1").await.unwrap());
    greet(&mut stream).await.unwrap();
    sent.lock().unwrap().clear();
    for _ in 0..20 {
        stream.write_all(&[7; 300]).await.unwrap();
    }
    stream.flush().await.unwrap();
    stream.read_exact(&mut [0; 6_000]).await.unwrap();
    // With the kind of its content and a checksum.
    assert_eq!(records(&sent.lock().unwrap()), [6_000 + 1 + 16]);
}

/// A change to the folder of a node.
type Change<'a> = &'a dyn Fn(&Path);

#[test]
fn files_that_cannot_be_used_are_named_with_their_problem_and_the_way_to_good_ones() {
    let world = World::new();
    let load = |change: Change<'_>, demands: &CertificateRequirements| {
        let folder = world.authority.fill(&world.path("node"), &NODE);
        change(&folder);
        Keyring::load(Files::of_node(&folder), demands.clone()).map(drop)
    };
    let node = CertificateRequirements { hosts: vec!["db-1".to_owned()], is_node: true };
    assert_eq!(load(&|_| (), &node), Ok(()));
    let sign = |folder: &Path, subject: &Subject<'_>| {
        world.authority.fill(folder, subject);
    };
    let replace = |folder: &Path, name: &str, text: &str| write(&folder.join(name), text);
    let stranger = Authority::new("another");
    let locked = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAA==\n-----END ENCRYPTED PRIVATE KEY-----";
    let cases: [(Change<'_>, &str); 11] = [
        (&|folder| fs::remove_file(folder.join("ca.crt")).unwrap(), "ca.crt cannot be read"),
        (&|folder| replace(folder, "ca.crt", "junk"), "ca.crt contains no certificate"),
        (&|folder| replace(folder, "node.crt", ""), "`holdfast cert node NAME ADDRESS…`"),
        (&|folder| replace(folder, "node.key", "junk"), "node.key contains no private key"),
        (&|folder| replace(folder, "node.key", locked), "node.key is encrypted"),
        (&|folder| sign(folder, &Subject { not_after_s: 86_400, ..NODE }), "1970-01-02 00:00 UTC"),
        (&|folder| sign(folder, &Subject { is_node: false, ..NODE }), "lacks the URI holdfast://"),
        (
            &|folder| sign(folder, &Subject { hosts: &["db-9"], ..NODE }),
            "is valid for db-9, but not for db-1",
        ),
        (&|folder| replace(folder, "ca.crt", &stranger.certificate), "a CA that is not trusted"),
        (
            &|folder| fs::copy(folder.join("ca.crt"), folder.join("node.crt")).map(drop).unwrap(),
            "does not match the certificate ",
        ),
        (
            &|folder| {
                replace(
                    folder,
                    "node.crt",
                    "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----",
                )
            },
            "node.crt is corrupt",
        ),
    ];
    for (change, expected) in cases {
        let problem = load(change, &node).unwrap_err().to_string();
        assert!(problem.contains(expected), "{expected}: {problem}");
    }
    // The files of a client need no certificate; half of one is a mistake.
    let ca = Some(world.path("node/ca.crt"));
    fs::write(ca.as_ref().unwrap(), &world.authority.certificate).unwrap();
    let half = Files { key: Some(world.path("node/node.key")), ca, ..Files::default() };
    let problem = ClientTls::load(&half).unwrap_err().to_string();
    assert!(problem.contains("node.key cannot be used alone"), "{problem}");
}

#[test]
fn a_certificate_that_others_would_refuse_is_not_used() {
    let world = World::new();
    let folder = world.authority.fill(&world.path("node"), &NODE);
    let load = |change: fn(&mut CertificateParams)| {
        let [certificate, key] = world.authority.sign_changed(&NODE, change);
        write(&folder.join("node.crt"), &certificate);
        write(&folder.join("node.key"), &key);
        let demands = CertificateRequirements { hosts: vec!["db-1".to_owned()], is_node: true };
        Keyring::load(Files::of_node(&folder), demands).map(drop)
    };
    assert_eq!(load(|_| ()), Ok(()));
    let for_servers = load(|params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let problem = for_servers.unwrap_err().to_string();
    assert!(problem.contains("lacks the extended key usage for clients"), "{problem}");
    let problem = load(|params| params.not_before = date_time_ymd(4000, 1, 1));
    let problem = problem.unwrap_err().to_string();
    assert!(problem.contains("is not valid before 4000-01-01 00:00 UTC"), "{problem}");
}
