//! Tests of how files take their bytes: from a socket, and in bursts.

use std::fs;
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;

use crc_fast::{CrcAlgorithm, checksum};
use ossc_sys::crc64::Crc64;
use ossc_sys::pages::page_size;

use super::super::{Gating, ReceiveError, StartOptions, open};
use super::scratch::{B, BOOT, Kind, Mount, Scratch, block_bytes, object};
use ossc_base::{BlockIndex, FileId};

/// Bytes that a test sends at once: they fit into the buffer of a socket.
const PIECE: usize = 64 << 10;

#[test]
fn files_with_huge_pages_take_their_bytes_from_a_socket() {
    let mut scratch = Scratch::new(Kind::Disk);
    assert!(!scratch.open(&[object("a", B)]).files()[0].takes_from_sockets());
    let mount = Mount::new(scratch.outer().join("memory"), "huge=within_size,size=64m");
    scratch.config.model_dir = mount.0.join("model");
    let model_files = scratch.open(&[object("a", 2 * B), object("small", B - 1)]);
    assert!(!model_files.files()[1].takes_from_sockets(), "it has no huge page");
    model_files.publish(FileId(0)).unwrap();
    let file = &model_files.files()[0];
    assert!(file.takes_from_sockets());
    let (mut sender, socket) = UnixStream::pair().unwrap();
    let mut receive = |offset: u64, bytes: &[u8]| {
        sender.write_all(bytes).unwrap();
        assert_eq!(file.receive_at(socket.as_fd(), offset, PIECE).unwrap(), bytes.len());
    };
    let right = block_bytes(file, 1);
    let mut crc64 = Crc64::default();
    for (offset, piece) in (B..).step_by(PIECE).zip(right.chunks(PIECE)) {
        // As the first bytes of a response, which arrive with its head.
        if offset == B {
            file.write_at(offset, piece).unwrap()
        } else {
            receive(offset, piece)
        }
        assert!(file.add_to_checksum(offset, piece.len(), &mut crc64));
    }
    assert_eq!(crc64.value(), checksum(CrcAlgorithm::Crc64Xz, &right));
    file.commit(BlockIndex(1), crc64.value());
    assert_eq!(fs::metadata(file.path()).unwrap().modified().unwrap(), file.object().modified);
    // Another source is late.
    receive(B, &[0; PIECE]);
    let mut found = vec![0; right.len()];
    assert_eq!(file.read_at(B, &mut found).unwrap(), found.len());
    assert!(found == right, "a ready block was changed");
    // Another program shortens the file, which then takes the bytes through pwrite(2).
    fs::File::options().write(true).open(file.path()).unwrap().set_len(0).unwrap();
    receive(0, &[7; PIECE]);
    assert!(!file.add_to_checksum(B, PIECE, &mut crc64) && file.add_to_checksum(0, PIECE, &mut crc64));
}

#[test]
fn hidden_files_get_huge_pages_on_a_plain_tmpfs_and_visible_ones_keep_their_holes() {
    for (gating, allocated) in [(Gating::Ungated, B), (Gating::Gated, page_size() as u64)] {
        let mut scratch = Scratch::new(Kind::Disk);
        let mount = Mount::new(scratch.outer().join("memory"), "huge=never,size=64m");
        scratch.config.model_dir = mount.0.join("model");
        let options = StartOptions { gating, ..StartOptions::default() };
        let model_files = open::open(&scratch.config, vec![object("a", 2 * B)], options, BOOT).unwrap();
        let file = &model_files.files()[0];

        file.write_at(B, b"x").unwrap();

        assert_eq!(file.resident_bytes(), Some(allocated), "{gating:?}");
        assert_eq!(file.takes_from_sockets(), gating == Gating::Ungated);
    }
}

#[test]
fn full_memory_is_an_error_of_the_file() {
    let mut scratch = Scratch::new(Kind::Disk);
    let mount = Mount::new(scratch.outer().join("memory"), "huge=within_size,size=16m");
    scratch.config.model_dir = mount.0.join("model");
    let model_files = scratch.open(&[object("a", 4 * B)]);
    let mut other = fs::File::create(mount.0.join("other")).unwrap();
    while other.write(&[0; 4096]).is_ok() {}
    let (mut sender, socket) = UnixStream::pair().unwrap();
    sender.write_all(b"lost").unwrap();
    let outcome = model_files.files()[0].receive_at(socket.as_fd(), 2 * B, 4);
    std::assert_matches!(outcome, Err(ReceiveError::File(_)), "{outcome:?}");
}

/// The bytes of a slow load arrive in bursts, too.
#[test]
fn the_modification_time_stands_still_during_a_burst_of_writes() {
    let (scratch, object) = (Scratch::new(Kind::Disk), object("a", B));
    let model_files = scratch.open(std::slice::from_ref(&object));
    model_files.publish(FileId(0)).unwrap();
    for offset in 0..100 {
        model_files.files()[0].write_at(offset, b"x").unwrap();
        assert_eq!(scratch.path("a").metadata().unwrap().modified().unwrap(), object.modified, "{offset}");
    }
}
