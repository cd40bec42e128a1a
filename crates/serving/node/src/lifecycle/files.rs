//! Implements [`NodeFiles`], through which `holdfast-cluster` reads and writes the small files of
//! the data directory: the identity, the cached cluster map, and the plans of a bootstrap (the file
//! `FOUNDING`) and of a disaster recovery. `sealed` is the checksummed format of these files.

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_cluster::NodeFiles;
use holdfast_cluster::versions::Versions;
use holdfast_env::Disk;
use holdfast_model::{ClusterId, NodeId, StoreId};
use holdfast_wire::peer::v1::RecoveryRecord;
use holdfast_wire::system::v1::{FoundingPlan, KnownNode};
use holdfast_wire::v1::MapResponse;

use super::data_dir;
use crate::identity::Identity;
use crate::sealed::{self, Kind};

/// An empty file that marks a *newcomer*: a node that has joined a cluster, but has not become
/// ready yet. Older versions ignore it.
const NEWCOMER: &str = "NEWCOMER";

/// The files of a node's data directory.
pub(super) struct DataDirFiles {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub identity: Arc<Identity>,
    pub versions: Versions,
}

impl NodeFiles for DataDirFiles {
    /// Returns the cluster and the ID of this node; `None` before it belongs to a cluster.
    fn membership(&self) -> Option<(ClusterId, NodeId)> {
        self.identity.membership()
    }

    /// Returns the random ID of this data directory.
    fn store(&self) -> StoreId {
        self.identity.store_id()
    }

    fn join(&self, cluster: ClusterId, node: NodeId) -> Result<(), String> {
        self.identity.join(cluster, node).map_err(text)
    }

    fn is_newcomer(&self) -> Result<bool, String> {
        self.disk.exists(&self.dir.join(NEWCOMER)).map_err(text)
    }

    fn set_newcomer(&self, is_newcomer: bool) -> Result<(), String> {
        let path = self.dir.join(NEWCOMER);
        if is_newcomer {
            return self.disk.replace(&path, &[]).map_err(text);
        }
        if !self.is_newcomer()? {
            return Ok(());
        }
        self.disk.remove_file(&path).and_then(|()| self.disk.sync_dir(&self.dir)).map_err(text)
    }

    fn known_addresses(&self) -> Vec<String> {
        self.identity.known_addresses().into_iter().map(|(_, address)| address).collect()
    }

    /// Returns, for each node that this one has contacted or learned of, its address and its latest
    /// known process start. They serve to detect a wiped or rolled-back data directory.
    fn known_nodes(&self) -> Vec<KnownNode> {
        self.identity.known_nodes()
    }

    /// Returns the record of disaster recoveries (the *fence*): the nodes that were declared lost,
    /// and the shards that an unfinished recovery has isolated.
    fn recovery(&self) -> Arc<RecoveryRecord> {
        self.identity.fence().record()
    }

    fn store_recovery(&self, record: RecoveryRecord) -> Result<(), String> {
        self.identity.store_fence(record).map_err(text)
    }

    fn save_map(&self, map: &MapResponse) -> Result<(), String> {
        sealed::store(&*self.disk, &self.dir, Kind::Map, map).map_err(text)
    }

    /// Returns the plan of an unfinished bootstrap: the IDs and the first shards of a new cluster.
    fn load_bootstrap_plan(&self) -> Result<Option<FoundingPlan>, String> {
        sealed::load(&*self.disk, &self.dir, Kind::Founding).map_err(text)
    }

    fn save_bootstrap_plan(&self, plan: &FoundingPlan) -> Result<(), String> {
        sealed::store(&*self.disk, &self.dir, Kind::Founding, plan).map_err(text)
    }

    fn delete_bootstrap_plan(&self) -> Result<(), String> {
        let removed = self.disk.remove_file(&self.dir.join(Kind::Founding.file_name()));
        removed.and_then(|()| self.disk.sync_dir(&self.dir)).map_err(text)
    }

    /// Records that the directory has reached `version`, a *cluster version*, which determines the
    /// formats and features that the nodes use.
    fn raise_version(&self, version: u32) -> Result<(), String> {
        data_dir::raise(&*self.disk, &self.dir, &self.versions, version).map_err(text)
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
