//! Both disks keep what was synced; the simulated one loses the rest.

use std::path::Path;

use super::*;

const A: &str = "/d/a";

#[test]
fn a_crash_keeps_what_was_synced_and_nothing_that_was_never_written() {
    let mut lost = 0;
    for seed in 0..64 {
        let disk = SimDisk::new(seed);
        let file = disk.create(Path::new(A)).unwrap();
        file.write_at(0, b"durable!").unwrap();
        file.sync().unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(8, b"unsynced").unwrap();
        disk.crash();
        assert!(file.read_at(0, &mut [0; 1]).is_err(), "a crash invalidates handles");
        let got = disk.contents(Path::new(A)).unwrap();
        assert_eq!(&got[..8], b"durable!");
        for (i, b) in got[8..].iter().enumerate() {
            assert!(*b == b"unsynced"[i] || *b == 0);
        }
        lost += usize::from(got.len() == 8);
    }
    assert!(lost > 0 && lost < 64, "{lost}");
}

#[test]
fn an_unsynced_name_may_vanish_and_a_synced_one_does_not() {
    let mut vanished = 0;
    for seed in 0..32 {
        let disk = SimDisk::new(seed);
        disk.create(Path::new(A)).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        disk.rename(Path::new(A), Path::new("/d/b")).unwrap();
        disk.crash();
        let names = disk.list(Path::new("/d")).unwrap();
        assert!(names == ["a"] || names == ["b"], "{names:?}");
        vanished += usize::from(names == ["a"]);
    }
    assert!(vanished > 0 && vanished < 32);
}

#[test]
fn a_failed_sync_loses_its_bytes_although_they_can_be_read() {
    let disk = SimDisk::new(1);
    let file = disk.create(Path::new(A)).unwrap();
    disk.sync_dir(Path::new("/d")).unwrap();
    file.write_at(0, b"x").unwrap();
    disk.set_failing_syncs(true);
    assert!(file.sync().is_err());
    disk.set_failing_syncs(false);
    assert!(file.sync().is_ok());
    assert_eq!(file.len().unwrap(), 1);
    disk.crash();
    assert_eq!(disk.contents(Path::new(A)).unwrap(), b"");
}

#[test]
fn operations_fail_after_a_power_loss() {
    let disk = SimDisk::new(1);
    let file = disk.create(Path::new(A)).unwrap();
    disk.crash_at(2);
    file.write_at(0, b"x").unwrap();
    assert!(file.sync().is_err());
    assert!(file.write_at(0, b"x").is_err() && disk.is_down());
    disk.crash();
    assert!(!disk.is_down());
}

#[test]
fn a_full_disk_refuses_writes_until_there_is_room() {
    let disk = SimDisk::new(1);
    let file = disk.create(Path::new(A)).unwrap();
    disk.set_full(true);
    assert_eq!(file.write_at(0, b"x").unwrap_err().kind(), io::ErrorKind::StorageFull);
    disk.set_full(false);
    assert!(file.write_at(0, b"x").is_ok());
}

#[test]
fn a_used_up_quota_is_a_full_disk_and_damage_is_not() {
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
