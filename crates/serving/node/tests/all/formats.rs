//! Directories written by a newer program: an older one names the file and changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use holdfast_node::versions::NEWEST;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::harness::{Running, put};

/// Returns every file below `dir` with its length and the time of its last change.
fn files(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let metadata = entry.metadata().unwrap();
        match metadata.is_dir() {
            true => found.extend(files(&entry.path())),
            false => {
                let written = (metadata.len(), metadata.modified().unwrap());
                found.insert(entry.path(), written);
            }
        }
    }
    found
}

/// Returns a file's content in the next version of its format, with a correct checksum, if any.
fn raised(name: &str, mut bytes: Vec<u8>) -> Vec<u8> {
    let end = bytes.len();
    let seal = |bytes: &mut Vec<u8>, version: usize, covered: std::ops::Range<usize>, seed| {
        bytes[version] += 1;
        let sum = xxh3_64_with_seed(&bytes[covered.clone()], seed);
        bytes[covered.end..covered.end + 8].copy_from_slice(&sum.to_le_bytes());
    };
    let born = |bytes: &[u8], at: usize, offset| {
        let birth: [u8; 16] = *bytes[at..].first_chunk().unwrap();
        xxh3_64_with_seed(&birth, offset)
    };
    match name {
        "VERSION" => return format!("holdfast data format {}\n", NEWEST + 1).into_bytes(),
        "IDENTITY" | "MAP" => bytes[4] += 1,
        "FOUNDING" => bytes = b"HFFD\x02\0\0\0".to_vec(),
        "REMOVED" => bytes = b"HFRM\x02\0\0\0".to_vec(),
        "RECOVERY" => bytes = b"HFRC\x02\0\0\0".to_vec(),
        "MANIFEST" => bytes[8] += 1,
        "CURRENT" => seal(&mut bytes, 8, 0..24, xxh3_64_with_seed(&[0; 16], 0)),
        _ if name.ends_with(".tbl") => {
            // The table may be in any format up to this one.
            bytes[end - 24] = 3;
            let seed = born(&bytes, end - 40, end as u64 - 84);
            seal(&mut bytes, end - 24, end - 84..end - 16, seed);
        }
        _ if name.ends_with(".blob") => {
            bytes[8] = 2;
            let seed = born(&bytes, 16, 0);
            seal(&mut bytes, 8, 0..32, seed);
        }
        _ => seal(&mut bytes, 8, 0..56, 0),
    }
    bytes
}

#[tokio::test]
async fn a_file_of_a_newer_format_ends_the_start_by_its_name_before_anything_is_written() {
    let running = Running::single().await;
    running.kv().await.put(put("long", vec![b'v'; 64 << 10])).await.unwrap();
    let stopped = running.stopped().await;
    let dir = stopped.data_dir();
    let rare = ["FOUNDING", "REMOVED", "RECOVERY"];
    rare.iter().for_each(|name| std::fs::write(dir.join(name), b"").unwrap());
    let kinds = [
        "VERSION", "IDENTITY", "MAP", "witness", ".journal", "CURRENT", "MANIFEST", ".tbl", ".blob",
    ];
    let kinds = kinds.into_iter().chain(rare);
    for kind in kinds {
        let found = files(&dir).into_keys();
        let path = found.into_iter().find(|path| path.to_string_lossy().ends_with(kind));
        let path = path.unwrap_or_else(|| panic!("there is no {kind}"));
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let content = std::fs::read(&path).unwrap();
        std::fs::write(&path, raised(&name, content.clone())).unwrap();
        let before = files(&dir);
        let error = stopped.refusal().await;
        assert!(files(&dir) == before, "{name}: something was written");
        assert!(error.contains(if kind == "VERSION" { "data" } else { &name }), "{error}");
        let (found, known) = match kind {
            "VERSION" => (NEWEST + 1, NEWEST),
            ".tbl" => (4, 3),
            ".blob" => (3, 2),
            _ => (2, 1),
        };
        assert!(error.contains(&format!("format {found}")), "{error}");
        assert!(error.contains(&format!("up to {known}")), "{error}");
        std::fs::write(&path, content).unwrap();
    }
    rare.iter().for_each(|name| std::fs::remove_file(dir.join(name)).unwrap());
    let running = stopped.start(true).await;
    running.ready().await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_file_that_is_a_broken_link_does_not_make_a_directory_new() {
    let stopped = Running::single().await.stopped().await;
    let version = stopped.data_dir().join("VERSION");
    std::fs::remove_file(&version).unwrap();
    std::os::unix::fs::symlink("missing", &version).unwrap();
    let error = stopped.refusal().await;
    assert!(error.contains("VERSION") && version.is_symlink(), "{error}");
}
