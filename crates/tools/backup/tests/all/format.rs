//! Objects and manifests: round trips, golden files, and every kind of damage.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::format::{
    CutSummary, FRAME_BYTES, Key, KeyspaceBackup, KeyspaceSummary, Manifest, SpanBackup, SpanPoint,
    Summary, Writer, pack_cuts,
};
use holdfast_backup::store::Store;
use holdfast_backup::{Archive, Error, Result};
use holdfast_env::Entropy;
use holdfast_model::Span;
use holdfast_wire::v1::{ExportUsersResponse, KeyVersion, Keyspace, SavedAuthRecord, SavedLease};

use crate::world::{Counter, Flaky, World};

const CLUSTER: &str = "000102030405060708090a0b0c0d0e0f";
const ID: &str = "20261230T224110.123Z-9f3a1c07";
const WALL_MS: u64 = 1_798_670_470_123;

type Records = (Vec<KeyVersion>, Vec<SavedLease>, Vec<SavedAuthRecord>);

fn name(object: &str) -> String {
    format!("{CLUSTER}/{ID}/{object}")
}

fn archive(store: &Arc<Flaky>, is_encrypted: bool) -> Archive {
    Archive::new(store.clone(), is_encrypted.then(|| Key::new([7; 32])).into_iter().collect())
}

fn version(number: u64, value: Vec<u8>) -> KeyVersion {
    KeyVersion {
        key: format!("key/{number:05}").into(),
        value: value.into(),
        revision: 10 + number,
        create_revision: 2,
        version: 3,
        lease_id: 4,
        expires_at_ms: WALL_MS + number,
        ordinal: 0,
    }
}

fn small() -> Records {
    let versions = (0..4).map(|number| version(number, b"secret".repeat(10))).collect();
    let lease = SavedLease { id: 4, ttl_ms: 5_000, owner: "anna".into() };
    (versions, vec![lease], vec![SavedAuthRecord { name: "user".into(), content: "hash".into() }])
}

/// Writes a backup with one span, whose versions are appended in two halves.
async fn write(archive: &Archive, records: &Records, object_bytes: usize) -> Manifest {
    let entropy = Arc::new(Counter::default());
    let writer = Writer::new(archive, format!("{CLUSTER}/{ID}"), entropy.clone());
    let writer = writer.with_object_bytes(object_bytes);
    let mut span = SpanBackup { since: 99, upto: 99, ..SpanBackup::default() };
    let (first, second) = records.0.split_at(records.0.len() / 2);
    writer.append(&mut span.versions, first.to_vec()).await.unwrap();
    writer.append(&mut span.versions, second.to_vec()).await.unwrap();
    writer.append(&mut span.leases, records.1.clone()).await.unwrap();
    writer.append(&mut span.auth, records.2.clone()).await.unwrap();
    let summary = Summary {
        cluster: CLUSTER.into(),
        id: ID.into(),
        chain: ID.into(),
        schedule: "nightly".into(),
        cut_id: 8,
        cuts: vec![CutSummary { wall_ms: WALL_MS, ..<_>::default() }],
        keyspaces: vec![KeyspaceSummary {
            id: 1,
            name: "shop".into(),
            is_base: true,
            is_suspended: false,
        }],
        ..Summary::default()
    };
    let mut manifest =
        Manifest { summary, key_id: archive.key().map(Key::id), ..Default::default() };
    let points = [SpanPoint { span: Span::ALL, revision: 99, clock_ms: WALL_MS - 3 }];
    manifest.contents.keyspaces.push(KeyspaceBackup {
        settings: Keyspace { id: 1, name: "shop".into(), ranges: 1, ..Keyspace::default() },
        is_base: true,
        spans: vec![span],
        cuts: pack_cuts([(WALL_MS, &points[..])]),
    });
    let users =
        ExportUsersResponse { content: "secret".into(), users: 1, enabled: true, ..<_>::default() };
    manifest.contents.users = Some(users);
    manifest.contents.objects = writer.finish().await.unwrap();
    let content = manifest.encode(archive.key(), &*entropy).unwrap();
    archive.store().put(&name("MANIFEST"), content).await.unwrap();
    manifest
}

async fn read(archive: &Archive, read_ahead_bytes: usize) -> Result<Records> {
    let manifest = archive.manifest(CLUSTER, ID).await?;
    let (objects, span) = (archive.objects(&manifest)?, &manifest.contents.keyspaces[0].spans[0]);
    let mut records = Records::default();
    let mut versions = objects.versions(span, read_ahead_bytes);
    while let Some(version) = versions.next().await? {
        records.0.push(version);
    }
    records.1.extend(objects.leases(span, read_ahead_bytes).next().await?);
    records.2.extend(objects.auth(span, read_ahead_bytes).next().await?);
    Ok(records)
}

/// Returns `content` with each bit flipped, cut at each length, and with a byte appended.
fn damaged(content: &[u8]) -> impl Iterator<Item = Bytes> {
    let flipped = (0..content.len() * 8).map(|bit| {
        let mut content = content.to_vec();
        content[bit / 8] ^= 1 << (bit % 8);
        content
    });
    let truncated = (0..content.len()).map(|bytes| content[..bytes].to_vec());
    flipped.chain(truncated).chain([[content, &[0]].concat()]).map(Bytes::from)
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    Counter::default().fill(&mut noise);
    noise
}

#[tokio::test]
async fn golden_files_are_read_and_written_unchanged() {
    for (form, is_encrypted) in [("plain", false), ("encrypted", true)] {
        let (written, golden) = (Arc::<Flaky>::default(), Arc::<Flaky>::default());
        let manifest = write(&archive(&written, is_encrypted), &small(), 4096).await;
        for (object, file) in [("000001.data", "data"), ("MANIFEST", "manifest")] {
            let path = format!("tests/golden/v1-{form}.{file}");
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
            let content = written.inner.objects()[&name(object)].clone();
            if std::env::var_os("BLESS").is_some() {
                std::fs::write(&path, &content).unwrap();
            }
            let stored = std::fs::read(&path).unwrap();
            assert_eq!(stored.windows(6).any(|text| text == b"secret"), !is_encrypted, "{path:?}");
            assert!(stored == content, "{path:?}");
            golden.put(&name(object), stored.into()).await.unwrap();
        }
        let golden = archive(&golden, is_encrypted);
        assert_eq!(golden.manifest(CLUSTER, ID).await, Ok(manifest));
        assert_eq!(read(&golden, 0).await, Ok(small()));
    }
}

#[tokio::test]
async fn golden_manifest_with_remote_leases_has_version_2_and_later_ones_are_rejected() {
    let manifest = write(&archive(&Arc::default(), false), &small(), 4096).await;
    let manifest = Manifest { has_remote_leases: true, ..manifest };
    let content = manifest.encode(None, &Counter::default()).unwrap();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/v2-plain.manifest");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&path, &content).unwrap();
    }
    let mut stored = std::fs::read(&path).unwrap();
    assert!(stored == content && stored[8..12] == 2_u32.to_le_bytes());
    assert_eq!(Manifest::decode(&stored, &[], "m"), Ok(manifest));

    stored[8] = 3;
    let checksum = xxhash_rust::xxh3::xxh3_64(&stored[..52]);
    stored[52..60].copy_from_slice(&checksum.to_le_bytes());
    let too_new = Error::TooNew { object: "m".into(), version: 3 };
    assert_eq!(Manifest::decode(&stored, &[], "m"), Err(too_new));
}

#[tokio::test]
async fn every_flipped_bit_and_truncation_of_a_manifest_is_corruption() {
    for is_encrypted in [false, true] {
        let store = Arc::<Flaky>::default();
        let archive = archive(&store, is_encrypted);
        write(&archive, &small(), 4096).await;
        for content in damaged(&store.inner.objects()[&name("MANIFEST")]) {
            store.put(&name("MANIFEST"), content).await.unwrap();
            let error = archive.summary(CLUSTER, ID).await.unwrap_err();
            assert!(error.to_string().contains("MANIFEST is corrupt"), "{error}");
        }
    }
}

#[tokio::test]
async fn every_flipped_bit_and_truncation_of_an_object_is_detected() {
    const HEADER_BYTES: usize = 60;
    for is_encrypted in [false, true] {
        let store = Arc::<Flaky>::default();
        let archive = archive(&store, is_encrypted);
        let objects = archive.objects(&write(&archive, &small(), 4096).await).unwrap();
        assert_eq!((objects.check(0).await, objects.check_sizes().await), (Ok(()), Ok(vec![])));
        let original = store.inner.objects()[&name("000001.data")].clone();
        for content in damaged(&original) {
            store.put(&name("000001.data"), content.clone()).await.unwrap();
            let error = objects.check(0).await.unwrap_err();
            assert!(error.to_string().contains("000001.data is corrupt"), "{error}");
            let has_its_size = objects.check_sizes().await.unwrap().is_empty();
            assert_eq!(has_its_size, content.len() == original.len());
            // Readers take the salt from the manifest, and need only the frames.
            if content.get(HEADER_BYTES..original.len()) != original.get(HEADER_BYTES..) {
                let error = read(&archive, 50).await.unwrap_err();
                assert!(error.to_string().contains("000001.data is corrupt"), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn swapped_frames_and_objects_are_detected() {
    for is_encrypted in [false, true] {
        let records = (vec![version(1, noise(50)), version(2, noise(50))], vec![], vec![]);
        let store = Arc::<Flaky>::default();
        let archive = archive(&store, is_encrypted);
        write(&archive, &records, 4096).await;
        let mut content = store.inner.objects()[&name("000001.data")].to_vec();
        let frame_bytes = (content.len() - 60) / 2;
        content[60..].rotate_left(frame_bytes);
        store.put(&name("000001.data"), content.into()).await.unwrap();
        assert!(read(&archive, 0).await.unwrap_err().to_string().contains("checksum"));

        write(&archive, &records, 1).await;
        assert_eq!(read(&archive, 0).await.as_ref(), Ok(&records));
        let second = store.inner.objects()[&name("000002.data")].clone();
        store.put(&name("000001.data"), second).await.unwrap();
        assert!(read(&archive, 0).await.unwrap_err().to_string().contains("checksum"));
    }
}

#[tokio::test]
async fn wrong_key_is_reported_with_both_ids() {
    let store = Arc::<Flaky>::default();
    write(&archive(&store, true), &small(), 4096).await;
    let (right, wrong) = (Key::new([7; 32]), Key::new([8; 32]));
    let error = read(&Archive::new(store.clone(), vec![wrong.clone()]), 0).await.unwrap_err();
    let expected = format!("encrypted with key {}, but key {} was given", right.id(), wrong.id());
    assert!(error.to_string().contains(&expected), "{error}");
    let error = read(&archive(&store, false), 0).await.unwrap_err();
    assert!(error.to_string().contains("no key was given"), "{error}");
    assert_eq!(read(&Archive::new(store, vec![wrong, right]), 0).await, Ok(small()));
}

#[tokio::test]
async fn large_values_are_read_only_when_they_are_needed() {
    let sizes = [10, FRAME_BYTES, FRAME_BYTES + 1, 3 * FRAME_BYTES, 0, 100_000, 2 * FRAME_BYTES];
    let versions = (0..).zip(sizes).map(|(number, bytes)| version(number, noise(bytes)));
    let records = (versions.collect(), vec![], vec![]);
    let store = Arc::<Flaky>::default();
    let archive = archive(&store, true);
    let manifest = write(&archive, &records, 2 * FRAME_BYTES).await;
    for read_ahead_bytes in [0, 1000, usize::MAX] {
        assert!(read(&archive, read_ahead_bytes).await.unwrap() == records);
    }
    store.bytes_read.store(0, Ordering::Relaxed);
    let objects = archive.objects(&manifest).unwrap();
    let mut reader = objects.versions(&manifest.contents.keyspaces[0].spans[0], 0);
    for expected in &records.0 {
        assert_eq!(reader.peek().await.unwrap().unwrap().key, expected.key);
        reader.skip();
    }
    assert_eq!(reader.next().await, Ok(None));
    assert!(store.bytes_read.load(Ordering::Relaxed) < FRAME_BYTES as u64 + 102_000);
}

#[tokio::test]
async fn summary_is_read_without_the_rest_of_a_large_manifest() {
    let store = Arc::<Flaky>::default();
    let archive = archive(&store, false);
    let mut manifest = write(&archive, &small(), 4096).await;
    manifest.contents.users.as_mut().unwrap().content = noise(1 << 20).into();
    for prefix_bytes in [0, 100_000] {
        manifest.summary.scope.prefix = noise(prefix_bytes).into();
        let content = manifest.encode(None, &Counter::default()).unwrap();
        store.put(&name("MANIFEST"), content).await.unwrap();
        store.bytes_read.store(0, Ordering::Relaxed);
        assert!(archive.summary(CLUSTER, ID).await.unwrap().0 == manifest.summary);
        assert!(store.bytes_read.load(Ordering::Relaxed) < 200_000);
    }
}

#[tokio::test(start_paused = true)]
async fn bad_manifest_neither_hides_other_backups_nor_is_skipped() {
    let world = World::new();
    let ids = [world.create().await, world.create().await, world.create().await];
    let manifest = |at: usize| format!("{}/MANIFEST", ids[at].directory());
    let first = world.store.inner.objects()[&manifest(0)].clone();
    world.store.put(&manifest(1), first).await.unwrap();
    world.store.put("lost+found/file", Bytes::new()).await.unwrap();
    let archive = &world.job.archive;
    let cluster = archive.choose_cluster(Some("ABAB")).await.unwrap();
    let catalog = Catalog::load(archive, &cluster).await.unwrap();
    assert_eq!((catalog.backups().len(), &catalog.unreadable()[0].id), (2, &ids[1].id));
    let at = |at: usize| catalog.backup(&ids[at].id).unwrap().own_cut();
    assert!(catalog.resolve(at(0), 1).await.is_ok());
    assert!(matches!(catalog.resolve(at(2), 1).await, Err(Error::Corrupt { .. })));
    let newest = holdfast_backup::restore::RangeSource::find(&catalog, 1, Span::ALL).await;
    assert!(matches!(newest, Err(Error::Corrupt { .. })));

    world.store.put(&name("MANIFEST"), Bytes::new()).await.unwrap();
    assert!(archive.choose_cluster(None).await.unwrap_err().to_string().contains("--cluster"));
}
