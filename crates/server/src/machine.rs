//! Inspects the machine: its memory, the limit on file descriptors, and the file system.
//!
//! On a copy-on-write file system, even overwriting a file needs free space. There the node keeps a
//! *ballast* file, which it releases so that the journal (its write-ahead log) can still be written
//! when the disk is full.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use holdfast_env::real::{RealDisk, RealEntropy};
use holdfast_env::{Ballast, Disk};
use holdfast_node::config::{Config, MachineResources};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors a node wants: tables, segments, connections.
const FILES_WANTED: u64 = 4_096;
/// Minimum number of file descriptors; with fewer it does not start.
const FILES_NEEDED: u64 = 256;
/// Maximum number of connections to the HTTP port.
const HTTP_CONNECTIONS_MAX: u64 = 1_024;
/// Size of the ballast on a file system that copies on write: what the journal may have to write at
/// once, bytes.
const BALLAST_BYTES: u64 = 64 << 20;
/// Copy-on-write file systems, by their number in `statfs`.
const COPY_ON_WRITE: [(u64, &str); 3] =
    [(0x9123_683e, "btrfs"), (0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs")];

/// Returns the resources that this process may use.
pub(crate) fn machine() -> MachineResources {
    MachineResources { memory_bytes: memory_bytes(Path::new("/")), files: Some(files()) }
}

/// Returns the number of file descriptors that the process may have, after raising its limit as
/// far as possible.
fn files() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(FILES_WANTED).max(current.unwrap_or(0));
    // If it cannot be raised, the current limit has to do.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Maximum number of connections to the HTTP port: at most a sixteenth of the file descriptors.
pub(crate) fn http_connections_max() -> usize {
    usize::try_from((files() / 16).min(HTTP_CONNECTIONS_MAX)).unwrap_or(usize::MAX)
}

/// Refuses a machine that allows too few open files.
pub(crate) fn check_files() -> anyhow::Result<()> {
    let current = files();
    anyhow::ensure!(
        current >= FILES_NEEDED,
        "open file limit of {current} is below the minimum of {FILES_NEEDED}; raise ulimit -n"
    );
    if current < FILES_WANTED {
        tracing::warn!(current, wanted = FILES_WANTED, "open file limit is low; raise ulimit -n");
    }
    Ok(())
}

/// Returns the memory that the process may use: the machine's, or less if a control group of the
/// process or of its container says so. `root` is `/`.
fn memory_bytes(root: &Path) -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(root.join(path)).ok();
    let info = read("proc/meminfo")?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total = total.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1_024;
    let groups = read("proc/self/cgroup").unwrap_or_default();
    let limits = groups.lines().flat_map(|line| {
        // `0::/path` in version 2, `number:memory:/path` in version 1.
        let mut fields = line.splitn(3, ':').skip(1);
        let controllers = fields.next().unwrap_or("");
        let path = fields.next().unwrap_or("");
        let (mount, names): (_, &[&str]) = match controllers {
            // Above `memory.high`, the kernel throttles the process until it is nearly stopped.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return Vec::new(),
        };
        // A container may see its group as the root, although the path is the one outside of it.
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        let files = groups.map(|group| Path::new(mount).join(group));
        let files = files.flat_map(|group| names.iter().map(move |name| group.join(name)));
        let limits = files.filter_map(|file| read(file.to_str()?)?.trim().parse::<u64>().ok());
        limits.collect::<Vec<_>>()
    });
    Some(limits.fold(total, u64::min))
}

/// Returns the file systems of this machine, with a ballast if that of `data_dir` copies on write.
pub(crate) fn disk(data_dir: &Path) -> Arc<dyn Disk> {
    disk_on(file_system(data_dir), data_dir)
}

fn disk_on(copy_on_write_name: Option<&'static str>, data_dir: &Path) -> Arc<dyn Disk> {
    let disk = Arc::new(RealDisk);
    if copy_on_write_name.is_none() {
        return disk;
    }
    let entropy = Arc::new(RealEntropy);
    Arc::new(Ballast::new(disk, entropy, data_dir, BALLAST_BYTES, std::thread::sleep))
}

/// Removes the ballast that a data directory has brought along from a file system that copies on
/// write, unless this one does so too.
pub(crate) fn remove_ballast(data_dir: &Path) {
    remove_ballast_on(file_system(data_dir), data_dir);
}

fn remove_ballast_on(copy_on_write_name: Option<&'static str>, data_dir: &Path) {
    if copy_on_write_name.is_none() {
        // Most directories have none.
        let _ = RealDisk.remove_file(&Ballast::path(data_dir));
    }
}

/// Returns the name of the file system of `data_dir`, if it copies on write.
fn file_system(data_dir: &Path) -> Option<&'static str> {
    // The directory may not exist yet.
    let found = data_dir.ancestors().find_map(|path| {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        rustix::fs::statfs(path).ok()
    });
    // The type is a signed number on some machines.
    copy_on_write(found?.f_type as u64)
}

/// Logs the sizes that `config` has on this machine and how it keeps disk space in reserve, and
/// warns of a data directory that other users can read.
pub(crate) fn log_resources(config: &Config) {
    let megabytes = |bytes: u64| bytes >> 20;
    tracing::info!(
        memory = machine().memory_bytes.map(megabytes),
        block_cache = megabytes(config.engine.cache_bytes),
        indexes = megabytes(config.engine.index_bytes),
        memtables = megabytes(config.engine.memtable_budget_bytes),
        journal_cache = megabytes(config.journal.cache_bytes),
        proposals = megabytes(config.admission.node_bytes_max),
        "memory sizes in MiB"
    );
    tracing::info!(
        files = files(),
        connections_max = config.listen.connections_max,
        table_files_max = config.engine.open_files_max,
        "open file limits"
    );
    if let Some(mode) = open_mode(Path::new(&config.node.data_dir)) {
        tracing::warn!(
            mode = format!("{mode:04o}"),
            "other users of this machine can access the data directory; run chmod 700 {}",
            config.node.data_dir
        );
    }
    log_ballast(file_system(Path::new(&config.node.data_dir)));
}

/// Logs that a file system that copies on write needs a ballast.
fn log_ballast(copy_on_write_name: Option<&'static str>) {
    if let Some(name) = copy_on_write_name {
        tracing::info!(
            file_system = name,
            ballast = BALLAST_BYTES >> 20,
            "data directory is on a copy-on-write file system; the node keeps a ballast file and \
             releases it to make space for the journal when the disk is full"
        );
    }
}

/// Returns the mode of a directory that other users of this machine may read or change. `None` if
/// only its owner may, or if it does not exist yet: it is then created for its owner alone.
fn open_mode(dir: &Path) -> Option<u32> {
    let mode = std::fs::metadata(dir).ok()?.permissions().mode() & 0o777;
    (mode & 0o077 != 0).then_some(mode)
}

/// Returns the name of the file system of type `kind`, if it copies on write.
fn copy_on_write(kind: u64) -> Option<&'static str> {
    let found = COPY_ON_WRITE.iter().find(|(number, _)| *number == kind & 0xffff_ffff);
    found.map(|(_, name)| *name)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};

    use super::*;

    #[test]
    fn a_folder_that_others_may_look_into_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        assert_eq!(open_mode(&path), None);
        std::fs::create_dir(&path).unwrap();
        for (mode, found) in [(0o700, None), (0o755, Some(0o755)), (0o710, Some(0o710))] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(open_mode(&path), found);
        }
    }

    const MIB: u64 = 1 << 20;

    fn memory(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        memory_bytes(root.path()).map(|bytes| bytes / MIB)
    }

    #[test]
    fn the_least_limit_of_machine_and_groups_counts() {
        let machine = ("proc/meminfo", "MemFree: 1 kB\nMemTotal:       4194304 kB\n");
        let (second, first) = ("0::/a/b\n", "3:cpu:/x\n4:memory,hugetlb:/docker/7\n0::/\n");
        let group = |text| ("proc/self/cgroup", text);
        assert_eq!(memory(&[]), None);
        assert_eq!(memory(&[machine]), Some(4_096));
        let own = ("sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(memory(&[machine, group(second), own]), Some(4_096));
        let parent = ("sys/fs/cgroup/a/memory.max", "536870912\n");
        assert_eq!(memory(&[machine, group(second), own, parent]), Some(512));
        for (high, least) in [("268435456\n", 256), ("1073741824\n", 512), ("max\n", 512)] {
            let high = ("sys/fs/cgroup/a/b/memory.high", high);
            assert_eq!(memory(&[machine, group(second), own, parent, high]), Some(least));
        }
        // The path is that on the machine; the mount shows the container's group.
        let inside = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "268435456\n");
        assert_eq!(memory(&[machine, group(first), inside]), Some(256));
        let none = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(memory(&[machine, group(first), none]), Some(4_096));
    }

    #[test]
    fn copying_file_systems_are_known_by_their_numbers() {
        // btrfs, as the sign extension of a 32-bit number, and ext4.
        let signed = i64::from(0x9123_683e_u32.cast_signed());
        assert_eq!(copy_on_write(signed as u64), Some("btrfs"));
        assert_eq!(copy_on_write(0xef53), None);
    }

    #[test]
    fn only_a_file_system_that_copies_on_write_gets_a_ballast() {
        let kind =
            |copy_on_write_name| format!("{:?}", disk_on(copy_on_write_name, Path::new("/none")));
        assert_eq!(kind(None), "RealDisk");
        assert!(kind(Some("btrfs")).starts_with("Ballast"), "{}", kind(Some("btrfs")));
    }

    #[test]
    fn the_log_names_a_file_system_that_reserves_no_space() {
        let told = |copy_on_write_name| {
            let mut log = tempfile::tempfile().unwrap();
            let writer = Arc::new(log.try_clone().unwrap());
            let subscriber = tracing_subscriber::fmt().with_writer(writer).with_ansi(false);
            tracing::subscriber::with_default(subscriber.finish(), || {
                log_ballast(copy_on_write_name)
            });
            let mut text = String::new();
            log.rewind().unwrap();
            log.read_to_string(&mut text).unwrap();
            text
        };
        assert_eq!(told(None), "");
        let text = told(Some("btrfs"));
        assert!(text.contains("btrfs") && text.contains("keeps a ballast"), "{text}");
    }

    #[test]
    fn data_that_moves_to_another_file_system_leaves_its_ballast_behind() {
        let dir = tempfile::tempdir().unwrap();
        let ballast = Ballast::path(dir.path());
        std::fs::write(&ballast, "noise").unwrap();
        remove_ballast_on(Some("ZFS"), dir.path());
        assert!(ballast.exists());
        for _ in 0..2 {
            remove_ballast_on(None, dir.path());
            assert!(!ballast.exists());
        }
    }
}
