//! Fuzzes the reader with mutated copies of real snapshots (environment: `ROUNDS`).
//!
//! The SHA-256 is removed and the checksums of an archive are corrected; otherwise they would
//! reject every change before it reaches the code under test.
//!
//! The inputs are etcd's bbolt files (`real`), and an *archive*, the snapshot format of earlier
//! Holdfast releases. An archive begins with `HF`, and each of its records follows a *frame* with
//! its length and checksum.

use holdfast_env::sim::Random;
use xxhash_rust::xxh3::xxh3_64;

use crate::archive::{FRAME_BYTES, START_BYTES};
use crate::tests::{archive, real};
use crate::{Error, Format, Snapshot};

/// Changed copies per file, unless `ROUNDS` sets another number.
const ROUNDS: u64 = 500;
/// Size of the pieces that are changed, each of which stays in its place.
const PIECE_BYTES: usize = 32;

/// Changes pieces that are not all zeros, which most of a file is.
fn mutate(file: &[u8], used: &[usize], random: &mut Random) -> Vec<u8> {
    let mut file = file.to_vec();
    for _ in 0..=random.below(3) {
        let start = used[random.below(used.len() as u64) as usize] * PIECE_BYTES;
        let piece = &mut file[start..start + PIECE_BYTES];
        let mut changed = random.mutate(piece);
        changed.resize(PIECE_BYTES, 0);
        piece.copy_from_slice(&changed);
    }
    if file.starts_with(b"HF") {
        seal(&mut file[START_BYTES..]);
    }
    file
}

/// Recomputes the checksums of an archive's records, up to the first one that is incomplete.
fn seal(mut records: &mut [u8]) -> Option<()> {
    loop {
        let (frame, rest) = records.split_at_mut_checked(FRAME_BYTES)?;
        let (length, checksum) = frame.split_first_chunk_mut()?;
        let (body, rest) = rest.split_at_mut_checked(u32::from_le_bytes(*length) as usize)?;
        checksum.copy_from_slice(&xxh3_64(body).to_le_bytes());
        records = rest;
    }
}

/// Reads everything, and checks what the reader promises for any file.
fn exercise(file: Vec<u8>) -> Result<(), Error> {
    let snapshot = Snapshot::open(file)?;
    assert!(snapshot.compacted() <= snapshot.revision());
    let others = [
        snapshot.leases().map(drop),
        snapshot.auth().map(drop),
        snapshot.alarms().map(drop),
        snapshot.etcd_version().map(drop),
        snapshot.versions_from(40).try_for_each(|version| version.map(drop)),
    ];
    let versions = snapshot.versions().collect::<Result<Vec<_>, _>>()?;
    for version in &versions {
        assert!(!version.key.is_empty() && (1..=snapshot.revision()).contains(&version.revision));
    }
    if snapshot.format() == Format::Bolt {
        assert!(versions.is_sorted_by_key(|version| (version.revision, version.ordinal)));
    }
    others.into_iter().collect()
}

#[test]
fn changed_snapshots_are_refused_or_read_consistently() {
    let rounds = std::env::var("ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(ROUNDS);
    let mut random = Random::new(rounds);
    for mut file in real().into_iter().chain([archive()]) {
        file.truncate(file.len() / 512 * 512);
        exercise(file.clone()).unwrap();
        let pieces = file.chunks(PIECE_BYTES).enumerate();
        let used = pieces.filter(|(_, piece)| *piece != [0; PIECE_BYTES]);
        let used: Vec<_> = used.map(|(index, _)| index).collect();
        let mut corrupt = 0;
        for _ in 0..rounds {
            match exercise(mutate(&file, &used, &mut random)) {
                Err(Error::Io(error)) => panic!("a read left the file: {error}"),
                Err(Error::Corrupt(_)) => corrupt += 1,
                _ => {}
            }
        }
        assert!(corrupt >= rounds / 20, "only {corrupt} changes have reached the records");
    }
}
