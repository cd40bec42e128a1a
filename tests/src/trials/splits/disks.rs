//! The disk usage of replicas that share files.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::node::files;

/// Pause between two looks at the disks.
pub(super) const LOOK: Duration = Duration::from_millis(100);
/// Size from which a staged file is not the small table that a split adds to the linked ones.
const RECEIVED_BYTES_MIN: u64 = 1 << 20;

/// The observations of the replicas' files on one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    /// The disk usage at the first look, at the last one, and at most.
    first_bytes: u64,
    last_bytes: u64,
    pub peak_bytes: u64,
    /// Whether two ranges have shared a file.
    pub has_shared: bool,
    /// Whether a large file was staged that no other range had.
    pub has_received: bool,
}

impl Disk {
    /// Looks at the files below `ranges`. A file with several links counts once.
    fn look(&mut self, ranges: &Path) {
        // The search fails if a directory disappears meanwhile.
        let Ok(paths) = files(ranges) else { return };
        let (mut owners, mut bytes) = (BTreeMap::new(), 0);
        for path in &paths {
            let Ok(file) = path.metadata() else { continue };
            let top = path.strip_prefix(ranges).ok().and_then(|rest| rest.iter().next());
            let top = top.and_then(|top| top.to_str()).unwrap_or_default();
            let range = top.split('-').next().unwrap_or_default();
            match owners.insert(file.ino(), range) {
                Some(other) => self.has_shared |= other != range && file.nlink() > 1,
                None => bytes += file.blocks() * 512,
            }
            let is_own = file.nlink() == 1 && file.len() >= RECEIVED_BYTES_MIN;
            self.has_received |= is_own && top.contains(".staging");
        }
        if self.first_bytes == 0 {
            self.first_bytes = bytes;
        }
        (self.last_bytes, self.peak_bytes) = (bytes, self.peak_bytes.max(bytes));
    }

    /// Returns the peak as a multiple of the first or the last size, whichever is larger.
    pub fn peak(&self) -> f64 {
        self.peak_bytes as f64 / self.first_bytes.max(self.last_bytes) as f64
    }
}

pub(super) fn look_at_all(cluster: &Cluster, disks: &mut [Disk]) {
    (1..).zip(disks).for_each(|(i, disk)| disk.look(&cluster.node(i).data().join("ranges")));
}

/// Keeps looking at the disks until `work` has finished.
pub(super) async fn watching<T>(
    cluster: &Cluster,
    disks: &mut [Disk],
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            () = sleep(LOOK) => look_at_all(cluster, disks),
        }
    }
}
