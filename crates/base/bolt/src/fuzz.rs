//! Fuzzes the reader with mutated copies of valid files (environment: `ROUNDS`).
//!
//! Changes keep pages in their places and favor their headers and elements. The checksums of the
//! meta pages are corrected afterward, or they would reject every change to those.
//!
//! The files are bbolt databases, the format of etcd's snapshots. A *bucket* is a named B+ tree.

use std::sync::Arc;

use holdfast_env::sim::Random;

use crate::format::{HEADER_BYTES, SUMMED_BYTES, checksum};
use crate::tests::{SMALL, branch, by_hand, leaf, numbered, written};
use crate::{Database, Error};

/// Changed copies per file, unless `ROUNDS` sets another number.
const ROUNDS: u64 = 2_000;

/// Returns valid files and their page sizes.
fn corpus() -> [(Vec<u8>, usize); 2] {
    // Built page by page, with pages of `SMALL` bytes. Each page begins with its ID, and a branch
    // lists the first key and the page ID of each child.
    let deep = by_hand(&[
        branch(3, &[("a", 4), ("m", 5)]),
        branch(4, &[("a", 6), ("d", 7)]),
        branch(5, &[("m", 8), ("x", 9)]),
        leaf(6, 0, &[("a", b"1"), ("b", b"")]),
        leaf(7, 0, &[("d", b"22")]),
        leaf(8, 0, &[("m", b"3"), ("n", b"4"), ("o", b"5")]),
        leaf(9, 0, &[("x", b"6")]),
    ]);
    // Built by this crate's writer, from `numbered(count, key_bytes, value_bytes)` records.
    let wide = written(&[("a", &numbered(3, 4, 6_000)), ("b", &numbered(100, 17, 90))]);
    [(deep, SMALL), (wide, 4_096)]
}

fn mutate(file: &[u8], page_bytes: usize, random: &mut Random) -> Vec<u8> {
    let mut file = file.to_vec();
    let pages = (file.len() / page_bytes) as u64;
    for _ in 0..=random.below(3) {
        let start = random.below(pages) as usize * page_bytes;
        let head = &mut file[start..start + 160];
        if random.chance(50) {
            // Small numbers are plausible page IDs, counts and lengths.
            let at = 2 * random.below(40) as usize;
            head[at..at + 2].copy_from_slice(&(random.below(pages + 2) as u16).to_le_bytes());
        } else {
            let mut changed = random.mutate(head);
            changed.resize(head.len(), 0);
            head.copy_from_slice(&changed);
        }
    }
    for body in [HEADER_BYTES, page_bytes + HEADER_BYTES] {
        let (summed, rest) = file[body..].split_at_mut(SUMMED_BYTES);
        rest[..8].copy_from_slice(&checksum(summed).to_le_bytes());
    }
    file
}

/// Reads everything, and checks what the reader promises for any file.
fn exercise(file: Vec<u8>) -> Result<(), Error> {
    let file_bytes = file.len();
    let database = Database::open(Arc::new(file))?;
    for name in [b"a", b"b"] {
        let Some(bucket) = database.bucket(name)? else { continue };
        let (last, sought) = (bucket.last(), bucket.get(b"n"));
        let records = bucket.records(&[]).collect::<Result<Vec<_>, _>>()?;
        assert!(records.is_sorted_by(|left, right| left.key < right.key));
        let bytes: usize = records.iter().map(|one| one.key.len() + one.value.len()).sum();
        assert!(bytes <= file_bytes);
        // In a tree that can be scanned, every search agrees with the scan.
        assert_eq!(last.unwrap().as_ref(), records.last());
        let scanned = records.iter().find(|one| one.key == b"n" && !one.is_bucket);
        assert_eq!(sought.unwrap().as_ref(), scanned.map(|one| &one.value));
    }
    Ok(())
}

#[test]
fn changed_files_are_refused_or_read_consistently() {
    let rounds = std::env::var("ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(ROUNDS);
    let mut random = Random::new(rounds);
    for (file, page_bytes) in corpus() {
        exercise(file.clone()).unwrap();
        let mut corrupt = 0;
        for _ in 0..rounds {
            match exercise(mutate(&file, page_bytes, &mut random)) {
                Err(Error::Io(error)) => panic!("a read left the file: {error}"),
                Err(Error::Corrupt { .. }) => corrupt += 1,
                _ => {}
            }
        }
        assert!(corrupt >= rounds / 10, "only {corrupt} changes have reached the pages");
    }
}
