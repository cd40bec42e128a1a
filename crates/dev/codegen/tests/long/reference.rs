//! `docs/reference/grpc.md`, compared with the page that the comments in `proto/holdfast/v1` give.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    ServiceDescriptorProto,
};

use crate::COMMAND;

const PAGE: &str = "docs/reference/grpc.md";
const COLUMNS_MAX: usize = 120;

/// The files of the package, in the order in which the page presents them.
const FILES: [&str; 7] = [
    "holdfast/v1/kv.proto",
    "holdfast/v1/session.proto",
    "holdfast/v1/cluster.proto",
    "holdfast/v1/backup.proto",
    "holdfast/v1/recovery.proto",
    "holdfast/v1/auth.proto",
    "holdfast/v1/common.proto",
];

// Field numbers in `descriptor.proto`. The path of a comment alternates them with indexes.
const FILE_MESSAGES: i32 = 4;
const FILE_ENUMS: i32 = 5;
const FILE_SERVICES: i32 = 6;
const MESSAGE_ENUMS: i32 = 4;
/// The fields of a message, the values of an enum, or the methods of a service.
const MEMBERS: i32 = 2;

const INTRODUCTION: &str = "\
# gRPC API

This page describes every service, message and enum of `holdfast.v1`, the native API. It is for
those who write their own client, and it assumes that you know gRPC and
[keyspaces and ranges](../concepts/data-model.md).
[Use Holdfast from other languages](../how-to/other-languages.md) lists the existing clients, and
the rules that a new one must follow.

The page is generated from the comments in `proto/holdfast/v1`. To change it, edit those files.

## Connecting

Every node serves the API on its client port, and forwards a request to another node if necessary.
Generate a client from the files in `proto/holdfast/v1`, with `proto` as the include path. The
servers also support gRPC reflection (`v1` and `v1alpha`), so tools such as `grpcurl` work without
those files, and they implement the standard gRPC health service.

## Request metadata

**Authentication.** If [authentication](../how-to/users-and-roles.md) is enabled, send an API key or
a token in `authorization`, with or without the prefix `Bearer`. The key `token` is accepted too,
and takes precedence. Without either, the node uses the client certificate of the TLS connection.

**Deadline.** The server honors the standard gRPC deadline (`grpc-timeout`). It applies a default if
a request has none, and shortens a deadline that exceeds the maximum. See [Limits](limits.md).
Neither applies to a wait for a lock.

**Compression.** The server does not support gzip or any other message compression. It rejects a
request whose `grpc-encoding` is not `identity` with `UNIMPLEMENTED`.

**Cluster ID.** To make sure that a request reaches the intended cluster, set `holdfast-cluster-id`
to the `cluster_id` of the cluster map, as 32 hexadecimal digits. A node of a different cluster
rejects the request with `UNAVAILABLE`, and returns its own cluster ID under the same metadata key.

## Errors and retries

An error status from the server carries an [`ErrorInfo`](#errorinfo) with the details. A write that
failed may still have been applied, so read [Errors](errors.md) before you retry writes. A
[session](../concepts/consistency.md#sessions) makes retries safe.

In the descriptions below, a write is *proposed* when the leader of its range adds it to the Raft
log. A write that was not proposed has no effect. *Range time* is the time on the replicated clock
of a range, which is explained in [TTLs and leases](../concepts/leases-and-locks.md).
";

#[test]
fn the_grpc_reference_is_current() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let set = protox::compile(FILES, [root.join("proto")]).unwrap();
    let files = FILES.map(|name| set.file.iter().find(|file| file.name() == name).unwrap());
    let page = render(&files);
    check_anchors(&page);
    if std::env::var_os("BLESS").is_some() {
        fs::write(root.join(PAGE), page).unwrap();
        return;
    }
    let is_current = fs::read_to_string(root.join(PAGE)).unwrap() == page;
    assert!(is_current, "{PAGE} differs from what proto/ gives. To write it:\n{COMMAND}");
}

/// A definition in a file, by the path under which its comment is stored.
struct Place<'a> {
    file: &'a FileDescriptorProto,
    path: Vec<i32>,
}

impl Place<'_> {
    /// Returns the place of the element `index` in the descriptor's list with the number `list`.
    fn child(&self, list: i32, index: usize) -> Self {
        let mut path = self.path.clone();
        path.extend([list, i32::try_from(index).unwrap()]);
        Self { file: self.file, path }
    }

    /// Returns the comment above the definition, which may be empty.
    fn comment(&self) -> &str {
        let locations = &self.file.source_code_info.as_ref().unwrap().location;
        let location = locations.iter().find(|location| location.path == self.path);
        location.map_or("", |location| location.leading_comments().trim())
    }
}

fn render(files: &[&FileDescriptorProto]) -> String {
    let (mut services, mut messages, mut enums) = (String::new(), String::new(), String::new());
    for &file in files {
        let top = Place { file, path: Vec::new() };
        for (index, one) in file.service.iter().enumerate() {
            services.push_str(&service(&top.child(FILE_SERVICES, index), one));
        }
        for (index, one) in file.message_type.iter().enumerate() {
            let place = top.child(FILE_MESSAGES, index);
            messages.push_str(&message(&place, one));
            for (index, inner) in one.enum_type.iter().enumerate() {
                let name = format!("{}.{}", one.name(), inner.name());
                enums.push_str(&enumeration(&place.child(MESSAGE_ENUMS, index), &name, inner));
            }
        }
        for (index, one) in file.enum_type.iter().enumerate() {
            enums.push_str(&enumeration(&top.child(FILE_ENUMS, index), one.name(), one));
        }
    }
    format!("{INTRODUCTION}\n## Services\n{services}\n## Messages\n{messages}\n## Enums\n{enums}")
}

fn service(place: &Place<'_>, service: &ServiceDescriptorProto) -> String {
    assert!(!place.comment().is_empty(), "service {} has no comment", service.name());
    let mut text = heading(place, service.name());
    for (index, method) in service.method.iter().enumerate() {
        let place = place.child(MEMBERS, index);
        let name = format!("{}.{}", service.name(), method.name());
        assert!(!place.comment().is_empty(), "method {name} has no comment");
        let stream = |is_stream: bool| if is_stream { "a stream of " } else { "" };
        let signature = format!(
            "Takes {}{} and returns {}{}.",
            stream(method.client_streaming()),
            link(method.input_type()),
            stream(method.server_streaming()),
            link(method.output_type()),
        );
        text.push_str(&format!("\n#### {name}\n"));
        text.push_str(&paragraph(place.comment()));
        text.push_str(&paragraph(&signature));
    }
    text
}

fn message(place: &Place<'_>, message: &DescriptorProto) -> String {
    assert!(message.nested_type.is_empty(), "{}: render nested messages", message.name());
    let mut text = heading(place, message.name());
    if message.field.is_empty() {
        return text + &paragraph("This message has no fields.");
    }
    text.push('\n');
    for (index, field) in message.field.iter().enumerate() {
        let title = format!("`{}` ({}, field {})", field.name(), type_of(field), field.number());
        text.push_str(&item(&title, place.child(MEMBERS, index).comment()));
    }
    for (index, oneof) in (0_i32..).zip(&message.oneof_decl) {
        // An optional field is described as the only member of a synthetic oneof.
        let members = message.field.iter().filter(|field| !field.proto3_optional());
        let members = members.filter(|field| field.oneof_index == Some(index));
        let names: Vec<String> = members.map(|field| format!("`{}`", field.name())).collect();
        if !names.is_empty() {
            let (oneof, names) = (oneof.name(), names.join(", "));
            text.push_str(&paragraph(&format!("The oneof `{oneof}` holds one of {names}.")));
        }
    }
    text
}

fn enumeration(place: &Place<'_>, name: &str, enumeration: &EnumDescriptorProto) -> String {
    let mut text = heading(place, name);
    text.push('\n');
    for (index, value) in enumeration.value.iter().enumerate() {
        let title = format!("`{}` ({})", value.name(), value.number());
        text.push_str(&item(&title, place.child(MEMBERS, index).comment()));
    }
    text
}

fn type_of(field: &FieldDescriptorProto) -> String {
    let name = match field.r#type() {
        Type::Message | Type::Enum => link(field.type_name()),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    match field.label() {
        Label::Repeated => format!("repeated {name}"),
        _ if field.proto3_optional() => format!("optional {name}"),
        _ => name,
    }
}

/// Returns a link to the section on a type, given its fully qualified name.
fn link(type_name: &str) -> String {
    let name = type_name.strip_prefix(".holdfast.v1.").unwrap();
    format!("[`{name}`](#{})", anchor(name))
}

/// Returns the anchor that GitHub derives from a heading.
fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace('.', "").replace(' ', "-")
}

/// Fails if two headings have the same anchor, or if a link within the page has no target.
fn check_anchors(page: &str) {
    let mut anchors = BTreeSet::new();
    for line in page.lines().filter(|line| line.starts_with('#')) {
        let is_new = anchors.insert(anchor(line.trim_start_matches(['#', ' '])));
        assert!(is_new, "{line:?} has the same anchor as an earlier heading");
    }
    for rest in page.split("](#").skip(1) {
        let (target, _) = rest.split_once(')').unwrap();
        assert!(anchors.contains(target), "no heading has the anchor #{target}");
    }
}

/// Returns the heading of a definition, followed by its comment if it has one.
fn heading(place: &Place<'_>, name: &str) -> String {
    format!("\n### {name}\n{}", paragraph(place.comment()))
}

fn paragraph(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("\n{}", wrap(text, "")) }
}

fn item(title: &str, comment: &str) -> String {
    let colon = if comment.is_empty() { "" } else { ":" };
    wrap(&format!("* {title}{colon} {comment}"), "  ")
}

/// Breaks `text` into lines of at most [`COLUMNS_MAX`] columns, and indents all but the first.
fn wrap(text: &str, indent: &str) -> String {
    let mut words = text.split_whitespace();
    let mut line = words.next().unwrap_or_default().to_owned();
    let mut wrapped = String::new();
    for word in words {
        if line.chars().count() + 1 + word.chars().count() > COLUMNS_MAX {
            wrapped.push_str(&line);
            wrapped.push('\n');
            line = indent.to_owned();
        } else {
            line.push(' ');
        }
        line.push_str(word);
    }
    wrapped + &line + "\n"
}
