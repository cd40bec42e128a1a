//! The files in `crates/base/wire/src/generated`, compared with what `proto/` gives.
//!
//! They are kept because the libraries that make them take four times as long to compile as `wire`.
//! protox reads the protos: no `protoc` is needed.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod reference;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// Writes the files anew.
const COMMAND: &str = "BLESS=1 cargo test -p holdfast-codegen --test long";

const PROTOS: [&str; 21] = [
    "holdfast/v1/common.proto",
    "holdfast/v1/backup.proto",
    "holdfast/v1/recovery.proto",
    "holdfast/v1/auth.proto",
    "holdfast/v1/kv.proto",
    "holdfast/v1/session.proto",
    "holdfast/v1/cluster.proto",
    "holdfast/system/v1/system.proto",
    "holdfast/peer/v1/recovery.proto",
    "holdfast/peer/v1/peer.proto",
    "etcd/mvccpb/kv.proto",
    "etcd/authpb/auth.proto",
    "etcd/etcdserverpb/header.proto",
    "etcd/etcdserverpb/kv.proto",
    "etcd/etcdserverpb/watch.proto",
    "etcd/etcdserverpb/lease.proto",
    "etcd/etcdserverpb/cluster.proto",
    "etcd/etcdserverpb/maintenance.proto",
    "etcd/etcdserverpb/auth.proto",
    "etcd/v3lockpb/lock.proto",
    "etcd/v3electionpb/election.proto",
];

/// Messages that contain passwords, keys or tokens, which `Debug` must not print.
const WITH_SECRETS: [&str; 16] = [
    ".holdfast.v1.EtcdUser",
    ".holdfast.v1.ExportUsersResponse",
    ".holdfast.v1.Tenant",
    ".holdfast.v1.ImportUsersRequest",
    ".holdfast.v1.SavedAuthRecord",
    ".holdfast.v1.LoginRequest",
    ".holdfast.v1.LoginResponse",
    ".holdfast.v1.AddUser",
    ".holdfast.v1.SetPassword",
    ".holdfast.v1.ChangeUsersResponse",
    ".holdfast.system.v1.AuthRecord",
    ".holdfast.system.v1.AuthUser",
    ".holdfast.peer.v1.ForwardPassword",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

/// Contents of messages between nodes that take much more room than all others. Every message would
/// have that room, and be copied with it several times on its way.
const LONG: [&str; 7] = [
    ".holdfast.peer.v1.Frame.hello",
    ".holdfast.peer.v1.Message.body.append",
    ".holdfast.peer.v1.Message.body.heartbeat",
    ".holdfast.peer.v1.Message.body.vote_response",
    ".holdfast.peer.v1.Message.body.read_index_response",
    ".holdfast.peer.v1.Message.body.forward",
    ".holdfast.peer.v1.Message.body.forward_response",
];

/// Messages that programs may hash. prost derives that for no recursive type, such as a condition.
const HASHABLE: [&str; 5] =
    ["Condition", "GuardedCondition", "PutRequest", "DeleteRequest", "BatchWriteItem"];

/// The packages whose services any client may call.
const PUBLIC: [&str; 4] = ["holdfast.v1", "etcdserverpb", "v3lockpb", "v3electionpb"];

/// The package whose services only nodes call.
const INTERNAL: &str = "holdfast.peer.v1";

/// The code that makes a server.
const MADE: &str = "tonic::server::Grpc::new(codec)";

#[test]
fn the_generated_files_are_those_that_the_protos_give() {
    let folder = tempfile::tempdir().unwrap();
    generate(folder.path());
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../base/wire/src/generated");
    let (made, present) = (files(folder.path()), files(&kept));
    let names: BTreeSet<&String> = made.keys().chain(present.keys()).collect();
    let is_old = |name: &&String| made.get(*name) != present.get(*name);
    let old: Vec<&String> = names.into_iter().filter(is_old).collect();
    if std::env::var_os("BLESS").is_none() {
        assert!(old.is_empty(), "{old:?} differ from what proto/ gives. To write them:\n{COMMAND}");
        return;
    }
    for name in old {
        match made.get(name) {
            Some(bytes) => fs::write(kept.join(name), bytes).unwrap(),
            None => fs::remove_file(kept.join(name)).unwrap(),
        }
    }
}

/// Returns the files in a folder by their names.
fn files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap());
    entries
        .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
        .collect()
}

/// Writes code and descriptors for all protos into `folder`.
fn generate(folder: &Path) {
    let protos = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../proto");
    let set = protox::compile(PROTOS, [&protos]).unwrap();
    for (name, part) in parts(&set) {
        fs::write(folder.join(name), part.encode_to_vec()).unwrap();
    }
    fs::write(folder.join("shapes.rs"), shapes(&set)).unwrap();
    fs::write(folder.join("names.rs"), names(&set)).unwrap();
    let requests = requests(&set);
    let builder = LONG.into_iter().fold(tonic_prost_build::configure(), |all, one| all.boxed(one));
    let hash = "#[derive(Eq, Hash)]";
    let builder = HASHABLE
        .into_iter()
        .fold(builder, |all, name| all.message_attribute(format!(".holdfast.v1.{name}"), hash));
    builder
        .enum_attribute(".holdfast.v1.Condition.kind", hash)
        .out_dir(folder)
        .bytes(".")
        .codec_path("crate::Codec")
        .skip_debug(WITH_SECRETS)
        .build_transport(false)
        .compile_fds(set)
        .unwrap();
    for package in PUBLIC {
        let file = folder.join(format!("{package}.rs"));
        let bounded = bound_requests(&fs::read_to_string(&file).unwrap(), &requests);
        fs::write(file, bounded).unwrap();
    }
    for package in PUBLIC.into_iter().chain([INTERNAL]) {
        let file = folder.join(format!("{package}.rs"));
        let shared = share_code(&fs::read_to_string(&file).unwrap());
        // Only the servers of nodes have a plain codec by now.
        fs::write(file, shared.replace(MADE, "tonic::server::Grpc::new(codec.of_peers())"))
            .unwrap();
    }
}

/// Returns the descriptors for the reflection services of both APIs, and all others.
fn parts(set: &FileDescriptorSet) -> BTreeMap<&'static str, FileDescriptorSet> {
    let mut parts: BTreeMap<&str, FileDescriptorSet> = BTreeMap::new();
    for file in &set.file {
        let name = match file.package() {
            "holdfast.v1" => "holdfast.v1.bin",
            own if own.starts_with("holdfast.") => "internal.bin",
            _ => "etcd.bin",
        };
        parts.entry(name).or_default().file.push(file.clone());
    }
    parts
}

/// Makes the servers in generated code limit the fields of a request. The generator uses one codec
/// for both ends, and answers may have more fields.
fn bound_requests(code: &str, requests: &BTreeMap<String, String>) -> String {
    assert!(code.contains(MADE), "no server is made by {MADE}");
    let (mut bounded, mut request) = (String::new(), None);
    for line in code.lines() {
        // The method that the following lines serve.
        let method = line.trim().strip_prefix('"').and_then(|rest| rest.strip_suffix("\" => {"));
        request = method.map_or(request, |method| requests.get(method));
        if line.contains(MADE) {
            let shape = request.expect("a method comes before its server");
            let made =
                format!("tonic::server::Grpc::new(codec.of_requests(&crate::shape::{shape}))");
            bounded.push_str(&line.replace(MADE, &made));
        } else {
            bounded.push_str(line);
        }
        bounded.push('\n');
    }
    bounded
}

/// Makes the servers in generated code serve all calls with one request and one response by
/// `crate::unary`, which is compiled once for all of them.
fn share_code(code: &str) -> String {
    const END: &str = "                }";
    let (mut shared, mut lines) = (String::new(), code.lines());
    while let Some(line) = lines.next() {
        shared.push_str(line);
        shared.push('\n');
        if !(line.trim().starts_with("\"/") && line.ends_with("\" => {")) {
            continue;
        }
        // The code that serves one method.
        let arm: Vec<&str> = lines.by_ref().take_while(|line| *line != END).collect();
        let arm = arm.join("\n");
        shared.push_str(&unary(&arm).unwrap_or(arm));
        shared.push_str(&format!("\n{END}\n"));
    }
    shared
}

/// Returns the shared way to serve the method that `arm` serves. `None`: it has to do with streams.
fn unary(arm: &str) -> Option<String> {
    let between = |start: &str, end: &str| {
        let (_, rest) = arm.split_once(start)?;
        Some(rest.split_once(end)?.0.trim().trim_end_matches(',').to_owned())
    };
    let request = between("tonic::server::UnaryService<", ">")?;
    let response = between("type Response = ", ";")?;
    let method = between("<T as ", "(")?;
    let (service, _) = method.split_once('>')?;
    let shape = between("codec.of_requests(", ")");
    let shape = shape.map_or("None".to_owned(), |shape| format!("Some({shape})"));
    let settings = ["max_decoding_message_size", "max_encoding_message_size"];
    let settings = settings.map(|name| format!("                        {name}: self.{name},\n"));
    let settings = settings.concat();
    Some(format!(
        "                    struct Method;
                    impl<T: {service}> crate::unary::Method<T> for Method {{
                        type Request = {request};
                        type Response = {response};
                        fn call(
                            service: &T,
                            request: tonic::Request<Self::Request>,
                        ) -> crate::unary::Answer<'_, Self::Response> {{
                            <T as {method}(service, request)
                        }}
                    }}
                    let settings = crate::unary::Settings {{
                        shape: {shape},
{settings}                    }};
                    crate::unary::serve::<Method, T, B>(self.inner.clone(), settings, req)"
    ))
}

/// Returns the shapes of requests by the paths of their methods.
fn requests(set: &FileDescriptorSet) -> BTreeMap<String, String> {
    let mut requests = BTreeMap::new();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                requests.insert(path, shape(method.input_type()));
            }
        }
    }
    requests
}

/// Generates the code that lists, for every message, the fields that are messages.
fn shapes(set: &FileDescriptorSet) -> String {
    fn add(code: &mut String, parent: &str, message: &DescriptorProto) {
        let name = format!("{parent}.{}", message.name());
        let inner = message.field.iter().filter(|field| field.r#type() == Type::Message);
        let inner = inner.map(|f| format!("({}, &{}), ", f.number(), shape(f.type_name())));
        let inner: String = inner.collect();
        let line = format!("pub(crate) static {}: Shape = Shape(&[{inner}]);\n", shape(&name));
        code.push_str(&line);
        message.nested_type.iter().for_each(|nested| add(code, &name, nested));
    }
    let mut code = String::new();
    for file in &set.file {
        let package = format!(".{}", file.package());
        file.message_type.iter().for_each(|message| add(&mut code, &package, message));
    }
    code
}

/// Generates the code that lists the names of the etcd API: one line for each message and method.
fn names(set: &FileDescriptorSet) -> String {
    let files = || set.file.iter().filter(|file| !file.package().starts_with("holdfast."));
    let (mut enums, mut code) = (BTreeMap::new(), String::new());
    for file in files() {
        let package = format!(".{}", file.package());
        file.enum_type.iter().for_each(|one| add_enum(&mut enums, &package, one));
        for message in &file.message_type {
            assert!(message.nested_type.is_empty(), "{}: add nested messages", message.name());
            let name = format!("{package}.{}", message.name());
            message.enum_type.iter().for_each(|one| add_enum(&mut enums, &name, one));
        }
    }
    for file in files() {
        for message in &file.message_type {
            let name = shape(&format!(".{}.{}", file.package(), message.name()));
            let fields = message.field.iter().map(|field| field_names(message, field, &enums));
            let fields: String = fields.collect();
            code.push_str(&format!(
                "static {name}: Message = Message {{ fields: &[{fields}] }};\n"
            ));
        }
    }
    code.push_str("/// All methods.\npub static METHODS: &[Method] = &[\n");
    for file in files() {
        for service in &file.service {
            for method in &service.method {
                code.push_str(&format!(
                    "Method {{ service: \"{}.{}\", name: \"{}\", request: &{}, response: &{}, \
                     takes_stream: {}, returns_stream: {} }},\n",
                    file.package(),
                    service.name(),
                    method.name(),
                    shape(method.input_type()),
                    shape(method.output_type()),
                    method.client_streaming(),
                    method.server_streaming(),
                ));
            }
        }
    }
    code.push_str("];\n");
    code
}

fn add_enum(enums: &mut BTreeMap<String, String>, parent: &str, one: &EnumDescriptorProto) {
    let values =
        one.value.iter().map(|value| format!("({}, {:?}), ", value.number(), value.name()));
    enums.insert(format!("{parent}.{}", one.name()), values.collect());
}

/// Returns the names of a field; `enums` are the values of all enumerations.
fn field_names(
    message: &DescriptorProto,
    field: &FieldDescriptorProto,
    enums: &BTreeMap<String, String>,
) -> String {
    let kind = match field.r#type() {
        Type::Bool => "Bool".to_owned(),
        Type::Int64 => "Int64".to_owned(),
        Type::Uint32 => "Uint32".to_owned(),
        Type::Uint64 => "Uint64".to_owned(),
        Type::String => "Text".to_owned(),
        Type::Bytes => "Bytes".to_owned(),
        Type::Enum => format!("Enum(&[{}])", enums[field.type_name()]),
        Type::Message => format!("Message(&{})", shape(field.type_name())),
        other => panic!("{}: teach the translation from and to JSON {other:?}", field.name()),
    };
    let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
    format!(
        "Field {{ number: {}, name: {:?}, json_name: {:?}, kind: Kind::{kind}, is_list: {}, \
         oneof: {oneof:?} }}, ",
        field.number(),
        field.name(),
        field.json_name(),
        field.label() == Label::Repeated,
    )
}

/// The name of a message's shape.
fn shape(message: &str) -> String {
    message.trim_start_matches('.').replace('.', "_").to_uppercase()
}
