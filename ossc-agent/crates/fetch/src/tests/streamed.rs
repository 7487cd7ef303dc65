//! Tests that a streamed file gets no more blocks than its reader has requested.

use super::*;
use ossc_modeldir::{Gating, UnpackedFiles};

/// Large enough for its reader to count as one of a whole file.
const BLOCKS: u32 = 18;
const SIZE: u64 = BLOCKS as u64 * BLOCK;

/// Two streamed files, on one thread so that their requests advance in turns.
fn start(script: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> Load {
    let dir = TempDir::new().unwrap();
    let files = UnpackedFiles::open(dir.path(), Gating::Ungated).unwrap();
    let model = files.streams(vec![object("a", SIZE), object("b", SIZE)]).unwrap();
    let mut load = Load::start_on(Arc::new(model), 1, 4, Origin::new(1 << 20, script), FAST_RETRY);
    load.dir = Some(dir);
    load
}

/// Demands a block, takes it, and compares its bytes.
fn read(load: &Load, file: u32, block: u32) {
    let (start, stream) = (u64::from(block) * BLOCK, load.model.file(FileId(file)).unwrap());
    let bytes = loop {
        match stream.take_block(BlockIndex(block)) {
            Some(bytes) => break bytes,
            None => load.demand(file, start, start + BLOCK).recv().unwrap().unwrap(),
        }
    };
    let mut expected = vec![0; bytes.len()];
    content(&stream.object().key, start, &mut expected);
    assert!(bytes.len() as u64 == BLOCK && *bytes == *expected, "block {block} of file {file}");
}

fn ready_blocks(load: &Load) -> Vec<u32> {
    load.model.files().iter().map(|file| file.ready().count()).collect()
}

#[test]
fn a_server_without_ranges_waits_for_the_reader_also_after_a_rewind() {
    let load = start(|request| Reply {
        ignores_range: request.key == "a" && request.range.end() < SIZE,
        ..Reply::default()
    });
    (0..2).for_each(|block| read(&load, 0, block));
    (0..4).for_each(|block| read(&load, 1, block));
    assert_eq!(ready_blocks(&load), [2, 4]);
    load.model.files()[0].rewind();
    (0..BLOCKS).for_each(|block| read(&load, 0, block));
}

#[test]
fn the_first_of_two_readers_gets_no_blocks_ahead() {
    let load = start(|_| Reply::default());
    for block in 0..BLOCKS / 2 {
        read(&load, 0, block);
        read(&load, 1, block);
    }
    assert_eq!((ready_blocks(&load), load.origin.requests().len()), (vec![BLOCKS / 2; 2], BLOCKS as usize));
}
