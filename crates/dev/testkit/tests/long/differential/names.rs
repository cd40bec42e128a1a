//! Names for the numbers that differ between keyspaces.
//!
//! A number is named by the order in which it first appeared for its key. So if a write reports
//! another revision than later reads of the key, the transcripts differ.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_wire::v1;

/// The subject of the names of leases.
pub const LEASES: &[u8] = b"leases";

#[derive(Default)]
pub struct Names(BTreeMap<Bytes, Vec<u64>>);

impl Names {
    /// Replaces a number of `subject` by its name. 0 stays 0.
    pub fn rename(&mut self, subject: &[u8], number: &mut u64) {
        let known = self.0.entry(Bytes::copy_from_slice(subject)).or_insert_with(|| vec![0]);
        if !known.contains(number) {
            known.push(*number);
        }
        *number = known.iter().position(|one| one == number).unwrap() as u64;
    }

    /// Returns the number of `subject` that has `age` newer ones, or 0.
    pub fn recent(&self, subject: &[u8], age: u64) -> u64 {
        let known = self.0.get(subject).and_then(|known| known.iter().nth_back(age as usize));
        known.copied().unwrap_or(0)
    }

    pub fn rename_entries<'a>(&mut self, entries: impl IntoIterator<Item = &'a mut v1::Entry>) {
        for entry in entries {
            self.rename(&entry.key, &mut entry.create_revision);
            self.rename(&entry.key, &mut entry.revision);
            self.rename(LEASES, &mut entry.lease_id);
            entry.expires_at_ms = entry.expires_at_ms.min(1);
        }
    }
}
