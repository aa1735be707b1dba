//! Tests the crash and fault behaviour of the simulated disk, and the basic operations of the system disk.

use std::path::Path;

use super::*;

const FILE_PATH: &str = "/d/a";

#[test]
fn a_crash_keeps_synced_data_and_may_lose_unsynced_data() {
    let mut lost_writes = 0;
    for seed in 0..64 {
        let disk = SimDisk::new(seed);
        let file = disk.create(Path::new(FILE_PATH)).unwrap();
        file.write_at(0, b"durable!").unwrap();
        file.sync().unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(8, b"unsynced").unwrap();
        disk.crash();
        assert!(file.read_at(0, &mut [0; 1]).is_err(), "a crash invalidates handles");
        let got = disk.contents(Path::new(FILE_PATH)).unwrap();
        assert_eq!(&got[..8], b"durable!");
        for (i, b) in got[8..].iter().enumerate() {
            assert!(*b == b"unsynced"[i] || *b == 0);
        }
        lost_writes += usize::from(got.len() == 8);
    }
    assert!(lost_writes > 0 && lost_writes < 64, "{lost_writes}");
}

#[test]
fn a_crash_may_undo_an_unsynced_rename() {
    let mut lost_renames = 0;
    for seed in 0..32 {
        let disk = SimDisk::new(seed);
        disk.create(Path::new(FILE_PATH)).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        disk.rename(Path::new(FILE_PATH), Path::new("/d/b")).unwrap();
        disk.crash();
        let names = disk.list(Path::new("/d")).unwrap();
        assert!(names == ["a"] || names == ["b"], "{names:?}");
        lost_renames += usize::from(names == ["a"]);
    }
    assert!(lost_renames > 0 && lost_renames < 32);
}

#[test]
fn data_of_a_failed_sync_stays_readable_but_is_lost_in_a_crash() {
    let disk = SimDisk::new(1);
    let file = disk.create(Path::new(FILE_PATH)).unwrap();
    disk.sync_dir(Path::new("/d")).unwrap();
    file.write_at(0, b"x").unwrap();
    disk.set_failing_syncs(true);
    assert!(file.sync().is_err());
    disk.set_failing_syncs(false);
    assert!(file.sync().is_ok());
    assert_eq!(file.len().unwrap(), 1);
    disk.crash();
    assert_eq!(disk.contents(Path::new(FILE_PATH)).unwrap(), b"");
}

#[test]
fn operations_fail_after_a_power_loss() {
    let disk = SimDisk::new(1);
    let file = disk.create(Path::new(FILE_PATH)).unwrap();
    disk.crash_at(2);
    file.write_at(0, b"x").unwrap();
    assert!(file.sync().is_err());
    assert!(file.write_at(0, b"x").is_err() && disk.is_down());
    disk.crash();
    assert!(!disk.is_down());
}

#[test]
fn a_full_disk_rejects_writes_until_space_is_freed() {
    let disk = SimDisk::new(1);
    let file = disk.create(Path::new(FILE_PATH)).unwrap();
    disk.set_full(true);
    assert_eq!(file.write_at(0, b"x").unwrap_err().kind(), io::ErrorKind::StorageFull);
    disk.set_full(false);
    assert!(file.write_at(0, b"x").is_ok());
}

#[test]
fn only_quota_and_descriptor_errors_are_mapped_to_storage_full() {
    let mapped_kind = |kind: io::ErrorKind| super::map_exhaustion(kind.into()).kind();
    assert_eq!(mapped_kind(io::ErrorKind::QuotaExceeded), io::ErrorKind::StorageFull);
    for other in [io::ErrorKind::StorageFull, io::ErrorKind::FileTooLarge, io::ErrorKind::ReadOnlyFilesystem] {
        assert_eq!(mapped_kind(other), other);
    }
    for too_many_files in [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE] {
        assert_eq!(super::map_exhaustion(too_many_files.into()).kind(), io::ErrorKind::StorageFull);
    }
    let message = super::map_exhaustion(io::ErrorKind::QuotaExceeded.into()).to_string();
    assert!(message.contains("quota"), "{message}");
}

#[test]
fn the_system_disk_supports_all_operations() {
    let dir = tempfile::tempdir().unwrap();
    let sub = dir.path().join("x/y");
    SystemDisk.create_dir(&sub).unwrap();
    let file = SystemDisk.create(&sub.join("a")).unwrap();
    file.write_at(3, b"abc").unwrap();
    file.sync().unwrap();
    let mut buf = [9; 6];
    file.read_exact_at(0, &mut buf).unwrap();
    assert_eq!(&buf, b"\0\0\0abc");
    assert!(file.read_exact_at(1, &mut buf).is_err());
    SystemDisk.rename(&sub.join("a"), &sub.join("b")).unwrap();
    SystemDisk.sync_dir(&sub).unwrap();
    assert_eq!(SystemDisk.list(&sub).unwrap(), ["b"]);
    assert_eq!(SystemDisk.open(&sub.join("b")).unwrap().len().unwrap(), 6);
    SystemDisk.remove(&sub.join("b")).unwrap();
    assert!(SystemDisk.list(&sub).unwrap().is_empty());
}
