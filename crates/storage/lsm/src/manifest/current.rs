//! The `CURRENT` file, which identifies the generation in use: the directory with the engine's
//! manifest and tables. Installing a Raft snapshot switches to a new one by replacing this file.
//! The checksums of other files are seeded with their random unique id. This one uses 0.
//!
//! ```text
//!   0  magic       8 bytes
//!   8  version     u32
//!  12  zero        u32
//!  16  generation  u64
//!  24  checksum    u64   xxh3 of [0, 24), seeded by offset 0 and no unique id: the file is
//!                        replaced as a whole and refers to no other file's content
//! ```

use std::io;
use std::path::Path;

use holdfast_env::{Disk, OpenMode};

use crate::checksum;
use crate::codec::{Decoder, Encode};
use crate::error::{Error, Result};

const MAGIC: &[u8; 8] = b"HFCURRE\n";
const VERSION: u32 = 1;
const BYTES: usize = 32;

/// Returns the generation that `path` names; `None` if there is no such file.
pub(crate) fn read_current(disk: &dyn Disk, path: &Path) -> Result<Option<u64>> {
    if !disk.exists(path).map_err(|e| Error::io("look for", path, e))? {
        return Ok(None);
    }
    let bytes = disk.read(path).map_err(|e| Error::io("read", path, e))?;
    decode(&bytes).map(Some).map_err(|what| {
        newer_format_error(path, &bytes).unwrap_or_else(|| Error::corrupt(path, 0, what))
    })
}

/// Returns an error if a newer binary wrote the file. Magic, version and checksum keep their
/// offsets in every version of the format.
fn newer_format_error(path: &Path, bytes: &[u8]) -> Option<Error> {
    let covered = bytes.get(..24).filter(|covered| covered.starts_with(MAGIC))?;
    let found = Decoder::new(bytes.get(8..)?).u32()?;
    let sum = Decoder::new(bytes.get(24..)?).u64()?;
    let is_newer = found > VERSION && sum == checksum::at(0, 0, covered);
    is_newer.then(|| Error::Newer { path: path.to_path_buf(), found, known: VERSION })
}

/// Makes `generation` the current one, durably.
///
/// # Errors
/// [`Error::NoSpace`]: the file is unchanged. After a fatal error it may name either generation.
pub(crate) fn write_current(disk: &dyn Disk, path: &Path, generation: u64) -> Result<()> {
    let temporary = path.with_extension("tmp");
    write_synced(disk, &temporary, &encode(generation))
        .map_err(|e| Error::io("write", &temporary, e))?;
    disk.rename(&temporary, path)
        .and_then(|()| path.parent().map_or(Ok(()), |parent| disk.sync_dir(parent)))
        .map_err(|e| Error::fatal_io("replace", path, e))
}

/// Writes a file that nothing refers to yet, over what an earlier attempt may have left there.
fn write_synced(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = disk.open(path, OpenMode::CreateOrOpen)?;
    file.set_len(0)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()
}

fn encode(generation: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(BYTES);
    out.extend_from_slice(MAGIC);
    out.put_u32(VERSION);
    out.put_u32(0);
    out.put_u64(generation);
    out.put_u64(checksum::at(0, 0, &out));
    out
}

pub(crate) fn decode(bytes: &[u8]) -> std::result::Result<u64, &'static str> {
    let covered = bytes.get(..24).filter(|_| bytes.len() == BYTES).ok_or("wrong length")?;
    let mut decoder = Decoder::new(bytes);
    if decoder.bytes(8) != Some(MAGIC) {
        return Err("wrong magic number");
    }
    let mut read = || {
        let version = decoder.u32()?;
        decoder.u32()?;
        Some((version, decoder.u64()?, decoder.u64()?))
    };
    let (version, generation, sum) = read().ok_or("wrong length")?;
    if sum != checksum::at(0, 0, covered) {
        return Err("checksum");
    }
    if version != VERSION {
        return Err("unknown version");
    }
    Ok(generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_of_current_is_noticed() {
        let good = encode(7);
        assert_eq!(decode(&good), Ok(7));
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bad).is_err(), "bit {bit}");
        }
    }
}
