//! The nodes of a memtable's skip list in insertion order, for reading changes by sequence number.
//!
//! The log is stored in chunks: growing one long vector would copy megabytes while a writer waits.
//!
//! Invariants:
//! * Every chunk but the last is full.
#![allow(unsafe_code)]

use crate::memtable::node::{NodeId, NodeRef};

/// Nodes per chunk.
const CHUNK_NODES: usize = 4_096;

/// The nodes of one skip list in insertion order.
pub(super) struct NodeLog {
    chunks: Vec<Vec<NodeId>>,
    last_seq: u64,
    /// Whether the nodes are also in the order of sequence numbers.
    is_sorted: bool,
}

impl Default for NodeLog {
    fn default() -> Self {
        Self { chunks: Vec::new(), last_seq: 0, is_sorted: true }
    }
}

impl NodeLog {
    /// Memory held, bytes.
    pub(super) fn bytes(&self) -> usize {
        let chunks: usize = self.chunks.last().map_or(0, Vec::capacity);
        (chunks + self.chunks.len().saturating_sub(1) * CHUNK_NODES) * size_of::<NodeId>()
    }

    pub(super) fn len(&self) -> usize {
        let last = self.chunks.last().map_or(0, Vec::len);
        self.chunks.len().saturating_sub(1) * CHUNK_NODES + last
    }

    /// Adds a node with this sequence number.
    pub(super) fn push(&mut self, node: NodeId, seq: u64) {
        self.is_sorted &= self.last_seq <= seq;
        self.last_seq = seq;
        match self.chunks.last_mut() {
            Some(chunk) if chunk.len() < CHUNK_NODES => chunk.push(node),
            // Most lists are short, so only the first chunk grows as needed.
            None => self.chunks.push(vec![node]),
            Some(_) => {
                let mut chunk = Vec::with_capacity(CHUNK_NODES);
                chunk.push(node);
                self.chunks.push(chunk);
            }
        }
    }

    /// Returns the nodes with sequence numbers from `seq_min` to `seq_max`.
    ///
    /// # Safety
    /// The list that the nodes belong to must be alive.
    pub(super) unsafe fn between(&self, seq_min: u64, seq_max: u64) -> Vec<NodeId> {
        // SAFETY: the caller's promise.
        let seq = |id: &NodeId| unsafe { NodeRef::of(*id) }.map_or(0, NodeRef::seq);
        if !self.is_sorted {
            let is_wanted = |id: &&NodeId| (seq_min..=seq_max).contains(&seq(id));
            return self.chunks.iter().flatten().filter(is_wanted).copied().collect();
        }
        let first = |chunk: &Vec<NodeId>| chunk.first().map_or(0, seq);
        // The last chunk that begins below `seq_min` may end above it.
        let from = self.chunks.partition_point(|chunk| first(chunk) < seq_min).saturating_sub(1);
        let chunks = self.chunks.iter().skip(from).take_while(|chunk| first(chunk) <= seq_max);
        let within = |chunk: &Vec<NodeId>| {
            let start = chunk.partition_point(|id| seq(id) < seq_min);
            let end = chunk.partition_point(|id| seq(id) <= seq_max);
            chunk.get(start..end).unwrap_or_default().to_vec()
        };
        chunks.flat_map(within).collect()
    }
}
