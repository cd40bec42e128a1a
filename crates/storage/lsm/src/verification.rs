//! The verification of one received snapshot file: it is synced, then read back in steps and
//! compared with its checksum in the manifest.

use std::path::Path;

use holdfast_env::{Disk, File};

use crate::error::{Error, Result};
use crate::table::{FileDescriptor, Verifier};

/// The state of the verification of one file.
#[derive(Default)]
pub(crate) enum Verification {
    /// Nothing was read back since the last write.
    #[default]
    Unknown,
    /// The file is durable, and a part of it was read back.
    InProgress(Box<Verifier>),
    Intact,
    Damaged,
}

impl Verification {
    pub(crate) fn is_known(&self) -> bool {
        matches!(self, Self::Intact | Self::Damaged)
    }

    pub(crate) fn is_damaged(&self) -> bool {
        matches!(self, Self::Damaged)
    }

    /// Reads back up to `bytes` more of `file`, which is synced before the first part is read.
    pub(crate) fn advance(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        file: &dyn File,
        descriptor: &FileDescriptor,
        bytes: u64,
    ) -> Result<()> {
        // After an error the file counts as damaged: if its sync has failed, it may look intact
        // until the next power cut.
        let mut verifier = match std::mem::replace(self, Self::Damaged) {
            Self::Unknown => {
                file.sync_all().map_err(|e| Error::io("sync", path, e))?;
                Box::new(Verifier::new(descriptor))
            }
            Self::InProgress(verifier) => verifier,
            known => {
                *self = known;
                return Ok(());
            }
        };
        match verifier.read_some(disk, path, bytes) {
            Ok(true) => *self = Self::InProgress(verifier),
            Ok(false) => *self = Self::Intact,
            Err(error) if error.is_corruption() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
