//! Full or busy disks, and damaged or lost files.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use holdfast_testkit::Random;

use super::{Field, Kind, Nemesis, Proof};
use crate::node::{Node, files};

/// Free space on a full disk, in bytes.
const FREE_BYTES: u64 = 2 << 20;
/// Longest time until a node notices its full disk, while other faults keep it busy.
const NOTICE_LIMIT: Duration = Duration::from_secs(5);
/// Number of writers that keep the disk busy.
const WRITERS: usize = 4;
/// Number of bytes that each writes before every sync.
const WRITE_BYTES: usize = 1 << 20;
/// Size at which a writer starts its file again.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of files that are damaged together.
const FILES_MAX: usize = 3;
/// Longest time until a node with damaged files answers or has ended.
const START_LIMIT: Duration = Duration::from_secs(20);

pub(super) fn of(kind: Kind) -> Box<dyn Nemesis> {
    match kind {
        Kind::DiskFull => Box::new(Full::default()),
        Kind::DiskBusy => Box::new(Busy::default()),
        _ => Box::new(Damage { kind, node: 0, done: 0, words: String::new() }),
    }
}

/// Fills the disk of a node.
#[derive(Default)]
struct Full {
    node: usize,
    free: u64,
    is_seen: bool,
    ended: u32,
}

#[async_trait(?Send)]
impl Nemesis for Full {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        let nodes = 1..=field.cluster.size();
        let node = nodes.into_iter().find(|i| field.cluster.node(*i).small_disk().is_some());
        self.node = node.context("no node has a disk of its own")?;
        let disk = field.cluster.node(self.node).small_disk().context("it has one")?;
        disk.fill(FREE_BYTES)?;
        self.free = disk.free()?;
        Ok(())
    }

    async fn step(&mut self, field: &mut Field<'_>) -> Result<()> {
        // The node may have deleted a file while the disk was filled, or before its next check.
        let disk = field.cluster.node(self.node).small_disk().context("it has one")?;
        let is_due = (!self.is_seen || self.free > FREE_BYTES) && disk.free()? > FREE_BYTES;
        // Filling fails if the node takes the space first.
        if is_due && disk.fill(FREE_BYTES).is_ok() {
            self.free = self.free.min(disk.free()?);
        }
        if field.cluster.node_mut(self.node).is_running() {
            let status = field.cluster.status(self.node).await;
            self.is_seen |= status.is_ok_and(|status| status.disk_full);
        } else if !field.taken.contains(&self.node) {
            // A node that cannot make a necessary write ends. No other nemesis affects this one, so
            // it must be restarted here.
            self.ended += 1;
            field.cluster.node_mut(self.node).start()?;
        }
        Ok(())
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        let is_other = field.taken.contains(&self.node);
        if !is_other {
            // While other faults were active, the node may not have been able to report it.
            let noticed = crate::eventually(NOTICE_LIMIT, async || {
                self.step(field).await?;
                ensure!(self.is_seen || self.ended > 0, "it has not noticed");
                Ok(())
            });
            let _ = noticed.await;
        }
        let disk = field.cluster.node(self.node).small_disk().context("it has one")?;
        disk.empty()?;
        if !field.taken.contains(&self.node) && !field.cluster.node_mut(self.node).is_running() {
            field.cluster.node_mut(self.node).start()?;
        }
        let words = format!(
            "{} bytes free on node {}, it said so: {}, it ended {} times",
            self.free, self.node, self.is_seen, self.ended
        );
        let is_noticed = self.is_seen || self.ended > 0 || is_other;
        Ok(Proof::of(self.free <= FREE_BYTES && is_noticed, words))
    }
}

/// Other writers constantly write to and sync the disk of the nodes.
#[derive(Default)]
struct Busy {
    written: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
    writers: Vec<JoinHandle<()>>,
}

fn keep_busy(path: &Path, written: &AtomicU64, is_over: &AtomicBool) {
    let bytes = vec![0x5a; WRITE_BYTES];
    while !is_over.load(Ordering::Relaxed) {
        let Ok(mut file) = File::create(path) else { break };
        for _ in 0..FILE_BYTES_MAX / WRITE_BYTES as u64 {
            let is_done = file.write_all(&bytes).and_then(|()| file.sync_data()).is_ok();
            if !is_done || is_over.load(Ordering::Relaxed) {
                break;
            }
            written.fetch_add(WRITE_BYTES as u64, Ordering::Relaxed);
        }
    }
    // If this fails, the file is deleted with the cluster's folder.
    let _ = fs::remove_file(path);
}

#[async_trait(?Send)]
impl Nemesis for Busy {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        for writer in 0..WRITERS {
            let node = 1 + writer % field.cluster.size();
            let path = field.cluster.node(node).folder().join(format!("busy{writer}"));
            let (written, is_over) = (self.written.clone(), self.is_over.clone());
            self.writers.push(std::thread::spawn(move || keep_busy(&path, &written, &is_over)));
        }
        Ok(())
    }

    async fn heal(&mut self, _field: &mut Field<'_>) -> Result<Proof> {
        self.is_over.store(true, Ordering::Relaxed);
        for writer in self.writers.drain(..) {
            tokio::task::spawn_blocking(move || writer.join()).await?.ok();
        }
        let written = self.written.load(Ordering::Relaxed);
        Ok(Proof::of(written > 0, format!("{written} bytes written and synced by others")))
    }
}

/// Changes or deletes files of the weak node while it is down.
struct Damage {
    kind: Kind,
    node: usize,
    /// Number of files damaged or deleted.
    done: usize,
    words: String,
}

/// Flips one bit of the data in `path`; returns false if the file has no data.
pub(super) fn damage(path: &Path, random: &mut Random) -> Result<bool> {
    let mut bytes = fs::read(path)?;
    let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Ok(false) };
    let at = random.below(last as u64 + 1) as usize;
    bytes[at] ^= 1 << random.below(8);
    let mut file = fs::OpenOptions::new().write(true).open(path)?;
    // Written in place, so that the file keeps its size and preallocated blocks.
    std::io::Seek::seek(&mut file, std::io::SeekFrom::Start(at as u64))?;
    file.write_all(&bytes[at..=at])?;
    file.sync_all()?;
    Ok(true)
}

impl Damage {
    fn is_victim(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_in = |folder: &str| path.iter().any(|part| part == folder);
        match self.kind {
            Kind::CorruptJournal => is_in("journal") && name != "witness",
            Kind::CorruptTable => name.ends_with(".tbl"),
            _ => name.starts_with("MANIFEST"),
        }
    }

    fn spoil(&mut self, node: &Node, random: &mut Random) -> Result<()> {
        if self.kind == Kind::LostDirectory {
            self.done = node.lose_data()?;
            return Ok(());
        }
        let mut all = files(&node.data())?;
        all.retain(|path| self.is_victim(path));
        while self.done < FILES_MAX && !all.is_empty() {
            let at = random.below(all.len() as u64) as usize;
            self.done += usize::from(damage(&all.swap_remove(at), random)?);
        }
        ensure!(self.done > 0, "node {} has nothing to damage", self.node);
        Ok(())
    }
}

#[async_trait(?Send)]
impl Nemesis for Damage {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        self.node = field.weak;
        ensure!(field.take_this(self.node), "node {} is not free", self.node);
        field.is_weak_lost = true;
        if self.kind == Kind::CorruptTable {
            // A clean shutdown writes all data to tables.
            field.cluster.node_mut(self.node).stop().await?;
        } else {
            field.cluster.node_mut(self.node).kill()?;
        }
        self.spoil(field.cluster.node(self.node), &mut field.random)?;
        field.cluster.node_mut(self.node).start()?;
        Ok(())
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        let looked = crate::eventually(START_LIMIT, async || {
            if !field.cluster.node_mut(self.node).is_running() {
                return Ok("it ended".to_owned());
            }
            let status = field.cluster.status(self.node).await?;
            let retired = status.replicas.iter().filter(|r| !r.failure.is_empty()).count();
            Ok(format!("it is {}, {retired} replicas retired", status.state))
        });
        self.words = looked.await?;
        let words =
            format!("node {}: {} files changed or gone, {}", self.node, self.done, self.words);
        Ok(Proof::of(self.done > 0, words))
    }
}
