//! Files written by this version of the formats, kept to be read by every later one.
//!
//! `BLESS=1 cargo test` writes them again; do that only for a new version of a format.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};

use bytes::Bytes;
use holdfast_env::sim::SimDisk;
use holdfast_env::{Disk, OpenMode};
use holdfast_lsm::{Compression, EngineOptions, Error, Family, check_formats, inspect};
use holdfast_model::Revision;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::harness::{HEAD, World, check, open_engine};

fn options(compression: Compression) -> EngineOptions {
    EngineOptions {
        block_bytes: 256,
        restart_interval: 3,
        blob_bytes_min: 100,
        compression: [compression; 7],
        ..EngineOptions::default()
    }
}

/// A little of everything a table can hold.
fn written(compression: Compression) -> World {
    written_with_jump(compression, 0)
}

/// The same with revisions that jump by `jump` halfway.
fn written_with_jump(compression: Compression, jump: u64) -> World {
    let mut world = World::new(options(compression));
    for n in 0..20u32 {
        if n == 15 {
            world.model.point.revision = Revision(world.model.point.revision.0 + jump);
        }
        let key = Bytes::from(format!("user/{:02}", n % 8));
        let bytes = if n % 7 == 6 { 120 } else { 40 };
        let value = (n % 5 != 4).then(|| Bytes::from(vec![b'0' + (n % 10) as u8; bytes]));
        let applied = (Family::Meta, Bytes::from("applied"), Some(Bytes::from(n.to_string())));
        let lease = (Family::Lease, Bytes::from(format!("lease-{n}")), Some(Bytes::new()));
        world.write(&[(Family::Data, key, value), applied, lease]);
    }
    world.delete_range(Family::Data, "user/02", "user/04");
    world.delete_range(Family::Lease, "lease-0", "lease-14");
    world.set_watermark(12);
    world.flush();
    world
}

fn golden_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

const FILES: [&str; 4] = [
    "CURRENT",
    "gen-0000000001/MANIFEST",
    "gen-0000000001/0000000001.tbl",
    "gen-0000000001/0000000002.blob",
];

/// The engine's files, the manifest without its reserved zeros.
fn files(world: &World) -> Vec<(&'static str, Vec<u8>)> {
    let read = |name: &&'static str| {
        let mut bytes = world.disk.read(&world.dir.join(name)).unwrap();
        if name.ends_with("MANIFEST") {
            let end = bytes.iter().rposition(|b| *b != 0).unwrap() + 1;
            bytes.truncate(end);
        }
        (*name, bytes)
    };
    FILES.iter().map(read).collect()
}

fn stored_name(name: &str) -> String {
    name.replace('/', "-")
}

fn bless(name: &str, world: &World) {
    if std::env::var_os("BLESS").is_none() {
        return;
    }
    let dir = golden_dir(name);
    std::fs::create_dir_all(&dir).unwrap();
    for (name, bytes) in files(world) {
        std::fs::write(dir.join(stored_name(name)), bytes).unwrap();
    }
}

fn stored(name: &str, file: &str) -> Vec<u8> {
    std::fs::read(golden_dir(name).join(stored_name(file))).unwrap()
}

#[test]
fn formats_of_version_1_are_written_byte_for_byte() {
    let world = written(Compression::None);
    bless("v1", &world);
    for (name, bytes) in files(&world) {
        assert!(bytes == stored("v1", name), "{name} is written differently");
    }
}

#[test]
fn a_table_with_advanced_revisions_is_written_and_read_in_version_2() {
    let world = written_with_jump(Compression::None, 1 << 50);
    bless("v2", &world);
    for (name, bytes) in files(&world) {
        assert!(bytes == stored("v2", name), "{name} is written differently");
        assert!(!name.ends_with(".tbl") || bytes[bytes.len() - 24] == 2);
    }
    let disk = stored_disk("v2", &world.dir);
    let options = options(Compression::None);
    check(&open_engine(&disk, &world.dir, &world.durable, &options, 3).unwrap(), &world.model);
}

#[test]
fn a_table_with_sums_and_an_outline_is_written_and_read_in_version_3() {
    let options = EngineOptions { head_bytes: Some(HEAD), ..options(Compression::None) };
    let mut world = World::new(options.clone());
    for n in 0..40u8 {
        let value = vec![b'0' + n % 10; if n % 9 == 0 { 120 } else { 70 }];
        let value = (n % 7 != 4).then(|| Bytes::from(value));
        let applied = (Family::Meta, Bytes::from("applied"), Some(Bytes::from(n.to_string())));
        world.write(&[(Family::Data, Bytes::from(format!("user/{}", n % 6)), value), applied]);
    }
    world.set_watermark(9);
    world.flush();
    bless("v3", &world);
    for (name, bytes) in files(&world) {
        assert!(bytes == stored("v3", name), "{name} is written differently");
    }
    let disk = stored_disk("v3", &world.dir);
    let table = inspect::table(&disk, &world.dir.join(FILES[2]), true, &mut |_| false).unwrap();
    assert!(table.format == 3 && table.sections.iter().any(|section| section.name == "outline"));
    check(&open_engine(&disk, &world.dir, &world.durable, &options, 3).unwrap(), &world.model);
}

/// Returns the newest version of a file's format.
fn newest_version(name: &str) -> u8 {
    match name.rsplit_once('.') {
        Some((_, "tbl")) => 3,
        Some((_, "blob")) => 2,
        _ => 1,
    }
}

/// A disk with the stored files of an engine in `dir`.
fn stored_disk(name: &str, dir: &Path) -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(&dir.join("gen-0000000001")).unwrap();
    for file in FILES {
        let handle = disk.open(&dir.join(file), OpenMode::CreateNew).unwrap();
        handle.write_all_at(&stored(name, file), 0).unwrap();
    }
    disk
}

/// Turns a file into the next version of its format, with a right checksum if it has one.
fn raise_version(name: &str, bytes: &mut [u8]) {
    // Offsets of the version, the checksum and the unique id, and the range the checksum covers.
    let end = bytes.len();
    let (version, checksum, unique_id, covered) = match name.rsplit_once('.') {
        Some((_, "tbl")) => (end - 24, Some(end - 16), Some(end - 40), end - 84..end - 16),
        Some((_, "blob")) => (8, Some(32), Some(16), 0..32),
        _ if name == "CURRENT" => (8, Some(24), None, 0..24),
        _ => (8, None, None, 0..0),
    };
    bytes[version] = newest_version(name) + 1;
    if let Some(checksum) = checksum {
        let unique_id = unique_id.map_or([0; 16], |at| *bytes[at..].first_chunk().unwrap());
        let seed = xxh3_64_with_seed(&unique_id, covered.start as u64);
        let sum = xxh3_64_with_seed(&bytes[covered], seed);
        bytes[checksum..checksum + 8].copy_from_slice(&sum.to_le_bytes());
    }
}

#[test]
fn files_of_a_newer_version_are_refused_by_name_before_anything_is_written() {
    let (world, options) = (written(Compression::None), options(Compression::None));
    for name in FILES {
        let disk = stored_disk("v1", &world.dir);
        check_formats(&disk, &world.dir).unwrap();
        let (path, mut bytes) = (world.dir.join(name), stored("v1", name));
        raise_version(name, &mut bytes);
        disk.open(&path, OpenMode::Write).unwrap().write_all_at(&bytes, 0).unwrap();
        let before = disk.files(Path::new("/")).unwrap();
        let checked = check_formats(&disk, &world.dir).unwrap_err();
        assert!(disk.files(Path::new("/")).unwrap() == before, "{name}");
        let opened = open_engine(&disk, &world.dir, &world.durable, &options, 3);
        let Err(opened) = opened else { panic!("{name} was opened") };
        for error in [checked, opened] {
            assert!(!error.is_corruption() && !error.is_fatal());
            let Error::Newer { path: named, found, known } = error else { panic!("{error}") };
            let newest = u32::from(newest_version(name));
            assert_eq!((named, found, known), (path.clone(), newest + 1, newest));
        }
    }
}

#[test]
fn files_of_version_1_are_read_as_they_were_written() {
    for (name, compression) in [("v1", Compression::None), ("v1-lz4", Compression::Lz4)] {
        let world = written(compression);
        bless(name, &world);
        let disk = stored_disk(name, &world.dir);
        let engine =
            open_engine(&disk, &world.dir, &world.durable, &options(compression), 3).unwrap();
        assert_eq!(engine.watermark().0, 12);
        check(&engine, &world.model);
    }
}
