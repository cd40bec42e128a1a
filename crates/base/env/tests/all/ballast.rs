//! Tests of disks that copy on write, with and without a ballast.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::sim::{Effect, Fault, Operation, PAGE_BYTES, SimDisk, SimEntropy};
use holdfast_env::{Ballast, Disk, File, OpenMode};

/// Pages of the ballast: its parts have one each.
const PAGES: u64 = 16;

fn dir() -> &'static Path {
    Path::new("/data")
}

/// Returns a disk that copies on write, with a directory.
fn copy_on_write() -> SimDisk {
    let disk = SimDisk::copy_on_write();
    disk.create_dir_all(dir()).unwrap();
    disk
}

/// Returns `disk` with a ballast that an earlier process may have left.
fn with_ballast(disk: &SimDisk) -> Ballast {
    let (disk, entropy) = (Arc::new(disk.clone()), Arc::new(SimEntropy::new(1)));
    Ballast::new(disk, entropy, dir(), PAGES * PAGE_BYTES, |_: Duration| {})
}

/// Calls that are more than enough to complete a ballast, even after it was needed.
fn complete(ballast: &Ballast) {
    (0..100).for_each(|_| ballast.keep_reserve(u64::MAX).unwrap());
}

/// Returns the length of the ballast on `disk`.
fn length(disk: &SimDisk) -> u64 {
    let file = disk.open(&Ballast::path(dir()), OpenMode::Read);
    file.map_or(0, |file| file.len().unwrap())
}

/// Leaves no free space.
fn fill(disk: &SimDisk) {
    let space = disk.space(dir()).unwrap();
    disk.set_capacity(Some(space.total_bytes - space.available_bytes));
}

fn free(disk: &SimDisk) -> u64 {
    disk.space(dir()).unwrap().available_bytes
}

/// Creates a file of `pages` pages that are allocated, filled and synced.
fn filled(disk: &dyn Disk, name: &str, pages: u64) -> Arc<dyn File> {
    let file = disk.open(&dir().join(name), OpenMode::CreateNew).unwrap();
    file.allocate(pages * PAGE_BYTES).unwrap();
    file.fill(0, pages * PAGE_BYTES).unwrap();
    file.sync_all().unwrap();
    file
}

#[test]
fn what_was_allocated_can_be_written_on_a_full_disk_with_a_ballast_and_not_without() {
    for has_ballast in [false, true] {
        let disk = copy_on_write();
        let ballast = with_ballast(&disk);
        complete(&ballast);
        let plain: &dyn Disk = &disk;
        let file = filled(if has_ballast { &ballast } else { plain }, "log", 4);
        fill(&disk);
        // Many times the size of the ballast.
        for round in 0..100 * PAGES {
            let written = file.write_all_at(&[round as u8 | 1; 4_096], round % 4 * PAGE_BYTES);
            assert_eq!(written.is_ok(), has_ballast, "{written:?}");
        }
        file.set_len(4 * PAGE_BYTES).unwrap();
        assert_eq!(file.len().unwrap(), 4 * PAGE_BYTES);
    }
}

#[test]
fn files_that_grow_and_those_just_created_are_refused_and_leave_the_ballast_alone() {
    let disk = copy_on_write();
    let ballast = with_ballast(&disk);
    complete(&ballast);
    let file = filled(&ballast, "manifest", 1);
    let created = ballast.open(&dir().join("table"), OpenMode::CreateNew).unwrap();
    created.allocate(PAGE_BYTES).unwrap();
    fill(&disk);
    let (page, end) = ([7; 4_096], PAGE_BYTES);
    for refused in [
        file.write_all_at(&page, end),
        file.fill(end, end),
        file.allocate(2 * end),
        created.write_all_at(&page, 0),
    ] {
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::StorageFull);
    }
    assert_eq!(free(&disk), 0, "something was given up");
    assert_eq!(file.len().unwrap(), end);
}

#[test]
fn a_ballast_is_complete_again_once_there_is_room_and_never_larger() {
    let disk = copy_on_write();
    let ballast = with_ballast(&disk);
    complete(&ballast);
    assert_eq!(length(&disk), PAGES * PAGE_BYTES);
    let file = filled(&ballast, "log", 4);
    fill(&disk);
    file.write_all_at(&[7; 8_192], 0).unwrap();
    assert!(length(&disk) < PAGES * PAGE_BYTES);
    disk.set_capacity(None);
    complete(&ballast);
    assert_eq!(length(&disk), PAGES * PAGE_BYTES);
}

#[test]
fn a_ballast_takes_only_the_room_that_it_is_given() {
    let disk = copy_on_write();
    let ballast = with_ballast(&disk);
    (0..100).for_each(|_| ballast.keep_reserve(PAGE_BYTES - 1).unwrap());
    assert_eq!(length(&disk), 0);
    ballast.keep_reserve(PAGE_BYTES).unwrap();
    assert_eq!(length(&disk), PAGE_BYTES);
}

#[test]
fn what_a_quota_refuses_in_part_is_given_back_and_left_alone_for_a_while() {
    let disk = copy_on_write();
    let ballast = with_ballast(&disk);
    ballast.keep_reserve(u64::MAX).unwrap();
    let quota = Fault::new(Operation::Write, Effect::ShortWrite { bytes: 100 });
    let quota = disk.inject(quota.forever());
    assert_eq!(ballast.keep_reserve(u64::MAX).unwrap_err().kind(), ErrorKind::StorageFull);
    assert_eq!(length(&disk), PAGE_BYTES);
    (0..10).for_each(|_| ballast.keep_reserve(u64::MAX).unwrap());
    assert_eq!(disk.fault_struck(quota), 1);
    disk.remove_fault(quota);
    complete(&ballast);
    assert_eq!(length(&disk), PAGES * PAGE_BYTES);
}

#[test]
fn the_ballast_of_an_earlier_process_serves_the_next_one_from_its_start() {
    let disk = copy_on_write();
    let ballast = with_ballast(&disk);
    complete(&ballast);
    drop(filled(&ballast, "log", 1));
    let disk = disk.kill();
    fill(&disk);
    let file = with_ballast(&disk).open(&dir().join("log"), OpenMode::Write).unwrap();
    file.write_all_at(&[7; 4_096], 0).unwrap();
}
