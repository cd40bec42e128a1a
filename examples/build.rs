//! Wraps each released example in a module, for the program `released`.
//!
//! The files must stay unchanged. `#[path]` would not give access to their private `main`, and
//! `include!` does not accept their inner attributes.
#![allow(clippy::disallowed_methods)]

use std::path::Path;
use std::{env, fs, io};

const DIRECTORY: &str = "../tests/released/examples";
const EXAMPLES: [&str; 12] = [
    "config_watch",
    "distributed_lock",
    "leader_election",
    "quickstart",
    "session_store",
    "sharded_counter",
    "worker_pool",
    "fcd813d4/session_store",
    "7ea52f5a/scheduler",
    "426d5f07/config_watch",
    "426d5f07/quickstart",
    "426d5f07/scheduler",
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={DIRECTORY}");
    let mut code = String::new();
    let mut table = String::new();
    for example in EXAMPLES {
        let source = fs::read_to_string(format!("{DIRECTORY}/{example}.rs"))?;
        let name = format!("released_{}", example.replace('/', "_"));
        code += &format!("mod {name} {{\n{source}\npub const MAIN: super::Main = main;\n}}\n");
        table += &format!("({name:?}, {name}::MAIN),");
    }
    code += &format!("const EXAMPLES: &[(&str, Main)] = &[{table}];\n");
    let directory = env::var_os("OUT_DIR").expect("cargo sets it");
    fs::write(Path::new(&directory).join("released.rs"), code)
}
