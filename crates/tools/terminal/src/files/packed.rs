//! Compression and archive formats. Only gzip is read; the others get a command that unpacks them.

/// The position of a magic number, that number, the format, and the command that unpacks it.
const FORMATS: [(usize, &[u8], &str, &str); 10] = [
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    // The skippable frame with which pzstd begins.
    (0, b"\x50\x2a\x4d\x18", "compressed with zstd", "zstd -dc"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "xz -dc"),
    // The magic number of the first block, which follows "BZh" and the level.
    (4, b"1AY&SY", "compressed with bzip2", "bzip2 -dc"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc"),
    (0, b"\x1f\x9d\x90", "compressed with compress", "gzip -dc"),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive", "7z x -so"),
    (0, b"PK\x03\x04", "a zip archive", "unzip -p"),
    (257, b"ustar\0", "a tar archive", "tar -xOf"),
    (257, b"ustar  \0", "a tar archive", "tar -xOf"),
];

/// Whether a file that begins with `head` is compressed with gzip.
pub fn is_gzip(head: &[u8]) -> bool {
    head.starts_with(b"\x1f\x8b")
}

/// Returns the reason to refuse a file that begins with `head`, if it must be unpacked first.
/// `command` reads the unpacked file from standard input.
pub fn packed(head: &[u8], command: &str) -> Option<String> {
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let (.., format, unpack) = FORMATS.iter().find(|(at, magic, ..)| has(*at, magic))?;
    Some(format!("is {format}; use `{unpack} FILE | {command}`"))
}
