//! Compares `ModelFiles` with a simple model of its state: sets of block numbers.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::scratch::{Kind, Scratch, blocks, fill, fill_block, ready_blocks_are_right, version};
use crate::ModelFiles;
use ossc_base::{BlockIndex, FileId};

const BLOCKS: u32 = 5;

#[derive(Debug, Clone)]
enum Step {
    Commit(u32),
    Fill,
    Persist,
    Publish,
    Finalize,
    Invalidate,
    /// Ends the run and opens again.
    Restart(End),
}

#[derive(Debug, Clone, Copy)]
enum End {
    /// `close`, then the same boot.
    Clean,
    /// Killed, then the same boot.
    Crash,
    /// Killed, then another boot. (The page cache survives in the test; `ModelFiles` must not count on it.)
    PowerLoss,
    /// `close`; the object has another ETag afterwards.
    Changed,
}

/// The expected state.
#[derive(Debug, Default, Clone, PartialEq)]
struct Model {
    ready: BTreeSet<u32>,
    completed: bool,
    visible: bool,
    /// The blocks that are still known after a crash.
    recorded: BTreeSet<u32>,
    recorded_completed: bool,
    durable: bool,
    /// A complete file of an older version still has the name.
    old_visible: bool,
}

impl Model {
    fn record(&mut self) {
        self.recorded = self.ready.clone();
        self.recorded_completed = self.completed;
    }

    fn persist(&mut self, kind: Kind) {
        self.record();
        self.durable = self.completed && kind == Kind::Disk;
    }

    fn restart(&mut self, end: End, kind: Kind) {
        let was_visible = self.visible;
        if matches!(end, End::Clean | End::Changed) {
            self.persist(kind);
        }
        let is_lost = match end {
            End::Clean | End::Crash => false,
            // A complete, visible file is found by its checksums.
            End::PowerLoss => !self.recorded_completed || !(self.durable || was_visible),
            End::Changed => true,
        };
        // A new version that was never published is resumed, and the old one stays until it is.
        if is_lost {
            let is_replaced = matches!(end, End::Changed) && self.recorded_completed && was_visible;
            *self = Self { old_visible: self.old_visible || is_replaced, ..Self::default() };
        }
        self.ready = self.recorded.clone();
        self.completed = self.recorded_completed;
        self.visible = self.completed && was_visible;
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let end = prop_oneof![Just(End::Clean), Just(End::Crash), Just(End::PowerLoss), Just(End::Changed)];
    let step = prop_oneof![
        8 => (0..BLOCKS).prop_map(Step::Commit),
        2 => Just(Step::Fill),
        2 => Just(Step::Persist),
        2 => Just(Step::Publish),
        3 => Just(Step::Finalize),
        1 => Just(Step::Invalidate),
        3 => end.prop_map(Step::Restart),
    ];
    proptest::collection::vec(step, 1..40)
}

fn agree(model_files: &ModelFiles, model: &Model) -> Result<(), TestCaseError> {
    let file = &model_files.files()[0];
    let ready: BTreeSet<_> = (0..BLOCKS).filter(|block| file.ready().is_ready(BlockIndex(*block))).collect();
    prop_assert_eq!(&ready, &model.ready);
    prop_assert_eq!(file.is_complete(), model.completed);
    prop_assert_eq!(file.path().exists(), model.visible || model.old_visible);
    prop_assert!(ready_blocks_are_right(file));
    Ok(())
}

fn run(kind: Kind, steps: Vec<Step>) -> Result<(), TestCaseError> {
    let scratch = Scratch::new(kind);
    let (mut boot, mut etag) = (0, 0);
    let mut object = blocks("a", u64::from(BLOCKS));
    let mut model = Model::default();
    let mut model_files = scratch.open_in("0", std::slice::from_ref(&object));
    for step in steps {
        match step {
            // Writes after completion are dropped, and there is nothing to commit then.
            Step::Commit(block) if !model.completed => {
                fill_block(&model_files.files()[0], block);
                model.ready.insert(block);
                model.recorded.insert(block);
            }
            Step::Commit(_) => {}
            Step::Fill => {
                fill(&model_files.files()[0]);
                model.ready.extend(0..BLOCKS);
                model.recorded.extend(0..BLOCKS);
            }
            Step::Persist => {
                model_files.persist().unwrap();
                model.persist(kind);
            }
            Step::Publish => {
                model_files.publish(FileId(0)).unwrap();
                (model.visible, model.old_visible) = (true, false);
            }
            Step::Finalize => {
                let full = model.ready.len() == BLOCKS as usize;
                prop_assert_eq!(model_files.files()[0].finalize().is_ok(), full);
                model_files.files()[0].flush_record().unwrap();
                if full && !model.completed {
                    model.completed = true;
                    model.durable = false;
                    model.record();
                }
            }
            Step::Invalidate => {
                model_files.files()[0].invalidate();
                model.ready.clear();
                (model.completed, model.durable) = (false, false);
                model.record();
            }
            Step::Restart(end) => {
                if matches!(end, End::Clean | End::Changed) {
                    model_files.close(|| ()).unwrap();
                }
                drop(model_files);
                match end {
                    End::PowerLoss => boot += 1,
                    End::Changed => {
                        etag += 1;
                        object = version(&object, &etag.to_string());
                    }
                    End::Clean | End::Crash => {}
                }
                model_files = scratch.open_in(&boot.to_string(), std::slice::from_ref(&object));
                model.restart(end, kind);
            }
        }
        agree(&model_files, &model)?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn agrees_with_the_model_on_disk_slow(steps in steps()) {
        run(Kind::Disk, steps)?;
    }

    #[test]
    fn agrees_with_the_model_on_tmpfs_slow(steps in steps()) {
        run(Kind::Tmpfs, steps)?;
    }
}
