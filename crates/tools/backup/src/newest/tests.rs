//! The choice among backups of several lineages and salvages, with clocks that mislead.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::{Span, position};

use super::RestoreSources;
use crate::format::{MANIFEST, Manifest, SpanBackup};
use crate::prune;
use crate::restore::RangeSource;
use crate::store::Store;
use crate::test_chain::{CLUSTER, Chain, KEYSPACE_ID};

/// Changes keys, and writes a full backup whose manifest `edit` has changed.
async fn full(chain: &mut Chain, edit: impl FnOnce(&mut Manifest)) -> String {
    chain.change(30);
    chain.cut();
    let id = chain.back_up_again().await;
    let mut manifest = chain.archive.manifest(CLUSTER, &id).await.unwrap();
    edit(&mut manifest);
    let content = manifest.encode(chain.archive.key(), &*chain.random).unwrap();
    chain.store.put(&format!("{CLUSTER}/{id}/{MANIFEST}"), content).await.unwrap();
    id
}

async fn ranked(chain: &mut Chain, place: (u64, u64, u64)) -> String {
    full(chain, |Manifest { summary, .. }| {
        (summary.recoveries, summary.rollbacks, summary.system_revision) = place;
        summary.has_lineage = true;
    })
    .await
}

#[tokio::test]
async fn later_time_does_not_beat_a_higher_lineage_or_revision() {
    for (newer, later) in [((1, 0, 5), (0, 3, 9)), ((0, 1, 5), (0, 0, 9)), ((0, 0, 9), (0, 0, 5))] {
        let mut chain = Chain::new(1, 2);
        let newer = ranked(&mut chain, newer).await;
        ranked(&mut chain, later).await;
        let catalog = chain.catalog().await;
        assert_eq!(catalog.latest(), [&newer]);
        let source = RangeSource::find(&catalog, KEYSPACE_ID, Span::ALL).await.unwrap();
        assert_eq!(source.unwrap().backup, newer);
        let plan = prune::plan(&catalog, Duration::ZERO, u64::MAX, None).await.unwrap();
        assert!(plan.expired().all(|chain| chain.id != newer), "{plan:?}");
    }
}

#[tokio::test]
async fn lost_nodes_are_refused() {
    let mut chain = Chain::new(1, 1);
    ranked(&mut chain, (1, 4, 50)).await;
    let catalog = chain.catalog().await;
    assert!(catalog.check_recoveries(0, 99).is_err());
    assert!(
        [(1, 50), (1, 49), (2, 49)].iter().all(|at| catalog.check_recoveries(at.0, at.1).is_ok())
    );
}

#[tokio::test]
async fn each_span_comes_from_the_newest_source_that_has_it() {
    for seed in 0..16 {
        let mut chain = Chain::random(seed).await;
        let mut states = vec![(chain.cuts.last().unwrap().clone(), vec![Span::ALL])];
        for _ in 0..2 {
            chain.split();
            let (random, mut kept) = (chain.random.clone(), Vec::new());
            full(&mut chain, |manifest| {
                manifest.summary.is_salvage = true;
                for span in &mut manifest.contents.keyspaces[0].spans {
                    let (start, end) = (span.start, span.end);
                    match random.below(2) {
                        0 => *span = SpanBackup { start, end, is_missing: true, ..<_>::default() },
                        _ => kept.push(span.span()),
                    }
                }
            })
            .await;
            states.push((chain.cuts.last().unwrap().clone(), kept));
        }
        let catalog = chain.catalog().await;
        let mut salvages = catalog.backup_cuts();
        salvages.retain(|one| one.backup.summary.is_salvage);
        let sources = RestoreSources::new(&catalog, catalog.newest_first()[0].own_cut(), salvages);
        let sources = RestoreSources::find(&catalog, sources.hash()).unwrap();
        let snapshot = sources.open(&catalog, KEYSPACE_ID).await.unwrap();
        assert_eq!(snapshot.missing_spans(), []);
        snapshot.read_back(Span::ALL).await.unwrap();

        // Whether a key that expires between the cuts is listed depends on ties among them.
        let lasts = |end_ms: Option<u64>| end_ms.is_none_or(|end_ms| end_ms > states[2].0.wall_ms);
        let (mut expected, mut found) = (BTreeMap::new(), BTreeMap::new());
        for (cut, spans) in &states {
            let is_kept = |key: &[u8]| spans.iter().any(|span| span.contains(position(key)));
            expected.retain(|key: &bytes::Bytes, _| !is_kept(key));
            for (key, (version, left_ms)) in cut.live.iter().filter(|one| is_kept(one.0)) {
                let end_ms = (*left_ms > 0).then_some(cut.wall_ms + left_ms);
                // The ranges' clocks are far behind the wall time, by which a salvage expires keys.
                if end_ms.is_none() || (!cut.backup.is_empty() && lasts(end_ms)) {
                    expected.insert(key.clone(), (version.clone(), end_ms));
                }
            }
        }
        let mut entries = snapshot.entries();
        while let Some(entry) = entries.next().await.unwrap() {
            if lasts(entry.expires_wall_ms) {
                found.insert(entry.version.key.clone(), (entry.version, entry.expires_wall_ms));
            }
        }
        assert!(found == expected, "seed {seed}");
    }
}

#[tokio::test]
async fn damaged_backup_is_skipped_only_for_its_own_cut_or_on_request() {
    let chain = Chain::random(1).await;
    let twin = chain.back_up_again().await;
    let [.., previous, last] = &chain.backups[..] else { unreachable!() };
    let find = async |catalog| RangeSource::find(&catalog, KEYSPACE_ID, Span::ALL).await;
    chain.store.delete(&format!("{CLUSTER}/{twin}/000001.data")).await.unwrap();
    assert_eq!(find(chain.catalog().await).await.unwrap().unwrap().backup, last.id);
    chain.store.delete(&format!("{}/000001.data", last.directory())).await.unwrap();
    assert!(find(chain.catalog().await).await.unwrap_err().is_damage());
    let older = find(chain.catalog().await.allowing_partial()).await.unwrap().unwrap();
    assert!(older.backup == previous.id && older.skipped[0].to_string().contains(&last.id));
}

#[tokio::test]
async fn backups_without_a_lineage_inherit_one_or_leave_the_choice_open() {
    const FLOOR: u64 = 1_800_000_000_000_000;
    let at = |revision| move |manifest: &mut Manifest| manifest.summary.system_revision = revision;
    let find = async |catalog| RangeSource::find(&catalog, KEYSPACE_ID, Span::ALL).await;
    let mut chain = Chain::new(1, 1);
    full(&mut chain, at(5_000)).await;
    full(&mut chain, at(1_000)).await;
    let catalog = chain.catalog().await;
    let doubt = catalog.possible_newer_cut(catalog.newest_readable(u64::MAX, |_| true), u64::MAX);
    assert!(doubt.unwrap().to_string().contains("set back"));

    // A recovery that was not counted, and a backup of the lost nodes.
    let recovered = full(&mut chain, at(FLOOR)).await;
    assert!(chain.catalog().await.check_recoveries(0, 6_000).is_err());
    full(&mut chain, at(6_000)).await;
    assert_eq!(find(chain.catalog().await).await.unwrap().unwrap().backup, recovered);

    ranked(&mut chain, (1, 0, FLOOR + 1)).await;
    let continued = full(&mut chain, at(FLOOR + 2)).await;
    assert_eq!(find(chain.catalog().await).await.unwrap().unwrap().backup, continued);
}

#[tokio::test]
async fn unreadable_backup_hides_the_cuts_before_its_own() {
    let mut chain = Chain::new(1, 1);
    for _ in 0..3 {
        chain.cut();
        chain.back_up().await;
    }
    let name = format!("{}/{MANIFEST}", chain.backups[2].directory());
    chain.store.put(&name, "corrupt".into()).await.unwrap();
    let catalog = chain.catalog().await;
    let is_hidden = [2, 3, 4].map(|cut| {
        let at_ms = chain.cuts[cut].wall_ms;
        catalog.possible_newer_cut(catalog.newest_readable(at_ms, |_| true), at_ms).is_some()
    });
    assert_eq!(is_hidden, [false, false, true]);
}
