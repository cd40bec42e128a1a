//! Recognizes the entries that file systems, storage appliances and desktops add to a directory,
//! such as `lost+found`, so that a new volume counts as empty.

use std::path::Path;

/// Whole names.
const NAMES: [&str; 25] = [
    // ext4, and quotas on Linux.
    "lost+found",
    "aquota.user",
    "aquota.group",
    // Snapshots of NetApp, Isilon, btrfs, GPFS, CephFS, GlusterFS and ZFS.
    ".snapshot",
    "~snapshot",
    ".snapshots",
    ".snap",
    ".snaps",
    ".zfs",
    ".trashcan",
    // Synology.
    "#snapshot",
    "#recycle",
    "@eaDir",
    // macOS.
    ".DS_Store",
    ".fseventsd",
    ".Spotlight-V100",
    ".TemporaryItems",
    ".DocumentRevisions-V100",
    // Windows.
    "System Volume Information",
    "$RECYCLE.BIN",
    "Thumbs.db",
    "desktop.ini",
    // Placeholders that keep an empty directory in a repository, a package or an image.
    ".keep",
    ".gitkeep",
    ".placeholder",
];
/// Beginnings of names: trash directories, attributes of macOS, and deleted files that are still
/// open on NFS or FUSE.
const PREFIXES: [&str; 4] = [".Trash", "._", ".nfs", ".fuse_hidden"];

/// Whether the name of `path` is one that a new volume may contain. Such an entry is not user data:
/// it must not be counted, entered or deleted. The disk is not accessed.
pub fn is_volume_entry(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    NAMES.iter().any(|known| known.eq_ignore_ascii_case(&name))
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}
