//! Decides in which order the pieces of files are read ahead into the page cache.
//!
//! Model files on a disk are read into memory before a reader needs them. Their pieces are sorted by the
//! [plan](ossc_order::Plan). Pieces outside of the plan follow, sorted by file and offset.
//!
//! The search for the next piece does not start at the beginning of that order, but at the place that a reader has
//! currently reached. So the data that the reader needs next is read first, and the data that the reader has already
//! passed is read last.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use ossc_base::{ByteRange, FileId};
use ossc_order::Plan;

/// A piece of a file, the unit of reading ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    /// Index of the file in the list that was passed to `Schedule::new`.
    pub(super) source: usize,
    /// Index of the piece in the file.
    pub(super) index: u64,
}

#[derive(Debug)]
pub(super) struct Schedule {
    piece_size: u64,
    /// All pieces, in the order in which readers are expected to need them. A *position* is an index into this list.
    order: Vec<Piece>,
    /// Position in `order` of each piece, by its file and its index.
    positions: HashMap<(FileId, u64), usize>,
    /// Positions in `order` that are not taken yet.
    remaining: BTreeSet<usize>,
    /// Positions of the readers in `order`. The readers are served round-robin.
    readers: Vec<usize>,
    /// Number of pieces that were taken so far. This number modulo the number of readers is the index of the reader
    /// that is served next.
    taken_count: usize,
}

impl Schedule {
    /// Creates a schedule of all pieces of `files`, each of which is given as an id and a size. The pieces in `plan`
    /// come first, and the other pieces follow in the order of the files.
    pub(super) fn new(files: &[(FileId, u64)], plan: &Plan, piece_size: u64) -> Self {
        // For each file, its index in `files` and its size.
        let sources: HashMap<FileId, (usize, u64)> =
            files.iter().enumerate().map(|(source, (file, size))| (*file, (source, *size))).collect();
        let whole_files = files.iter().map(|(file, size)| (*file, ByteRange::new(0, *size)));

        let mut order = Vec::new();
        let mut positions = HashMap::new();
        for (file, range) in plan.iter().copied().chain(whole_files) {
            let Some(&(source, size)) = sources.get(&file) else { continue };
            let range = range.clip(size);
            if range.is_empty() {
                continue;
            }

            for index in range.start() / piece_size..range.end().div_ceil(piece_size) {
                // A piece can occur several times, because the whole files follow the plan. It keeps its first
                // position.
                if let Entry::Vacant(entry) = positions.entry((file, index)) {
                    entry.insert(order.len());
                    order.push(Piece { source, index });
                }
            }
        }

        Self {
            piece_size,
            remaining: (0..order.len()).collect(),
            order,
            positions,
            readers: Vec::new(),
            taken_count: 0,
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.order.len() as u64
    }

    /// Sets the current positions of the readers, each as file and offset.
    pub(super) fn set_readers(&mut self, readers: &[(FileId, u64)]) {
        let position =
            |&(file, offset): &(FileId, u64)| self.positions.get(&(file, offset / self.piece_size)).copied();
        self.readers = readers.iter().filter_map(position).collect();
    }

    /// Takes the next piece. Returns `None` if all are taken.
    pub(super) fn next(&mut self) -> Option<Piece> {
        let (position, _) = self.next_position()?;
        self.taken_count = self.taken_count.wrapping_add(1);
        self.remaining.remove(&position);
        self.order.get(position).copied()
    }

    /// Returns the piece that [`Self::next`] would take, without taking it.
    ///
    /// Also estimates how many other pieces the readers will read before they need this piece. The estimate is `None`
    /// if there are no readers.
    pub(super) fn peek(&self) -> Option<(Piece, Option<u64>)> {
        let (position, preceding_pieces) = self.next_position()?;
        Some((*self.order.get(position)?, preceding_pieces))
    }

    /// Like [`Self::peek`], but returns the position of the piece in `order`.
    fn next_position(&self) -> Option<(usize, Option<u64>)> {
        let reader_count = self.readers.len();
        // Try the readers in turn, beginning with the reader that is served next, until a piece remains ahead of one.
        for nth in 0..reader_count {
            let reader_position = self.readers[(self.taken_count + nth) % reader_count];
            if let Some(&position) = self.remaining.range(reader_position..).next() {
                // This reader reads `position - reader_position` pieces before it reaches the piece. Assume that each
                // of the other readers reads as many pieces in that time, so multiply by the number of readers.
                let preceding_pieces = ((position - reader_position) * reader_count) as u64;
                return Some((position, Some(preceding_pieces.min(self.len()))));
            }
        }

        // No remaining piece is ahead of a reader, so take the first remaining piece. The readers have passed it, so
        // assume that they would need it again only after all other pieces.
        let position = *self.remaining.first()?;
        let preceding_pieces = if reader_count > 0 { Some(self.len()) } else { None };
        Some((position, preceding_pieces))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [(FileId, u64); 3] = [(FileId(0), 35), (FileId(3), 0), (FileId(7), 20)];

    fn all(schedule: &mut Schedule) -> Vec<(usize, u64)> {
        std::iter::from_fn(|| schedule.next()).map(|piece| (piece.source, piece.index)).collect()
    }

    #[test]
    fn schedule_starts_with_the_plan_and_has_each_piece_once() {
        let plan = vec![
            (FileId(7), ByteRange::new(12, 13)),
            (FileId(9), ByteRange::new(0, 5)),
            (FileId(0), ByteRange::new(9, 21)),
            (FileId(0), ByteRange::new(100, 200)),
        ];
        let mut schedule = Schedule::new(&FILES, &plan, 10);
        assert_eq!(schedule.len(), 6);
        assert_eq!(all(&mut schedule), [(2, 1), (0, 0), (0, 1), (0, 2), (0, 3), (2, 0)]);
        assert_eq!(schedule.next(), None);
    }

    #[test]
    fn schedule_starts_at_the_readers_position() {
        let mut schedule = Schedule::new(&FILES, &Plan::new(), 10);
        schedule.set_readers(&[(FileId(0), 25)]);
        assert_eq!(schedule.next(), Some(Piece { source: 0, index: 2 }));
        schedule.set_readers(&[(FileId(0), 25)]);
        assert_eq!(all(&mut schedule), [(0, 3), (2, 0), (2, 1), (0, 0), (0, 1)]);
        schedule.set_readers(&[(FileId(0), 0), (FileId(8), 0), (FileId(7), 1000)]);
        assert_eq!(schedule.next(), None);
    }

    #[test]
    fn schedule_knows_what_readers_need_first() {
        let mut schedule = Schedule::new(&[(FileId(0), 80)], &Plan::new(), 10);
        assert_eq!(schedule.peek(), Some((Piece { source: 0, index: 0 }, None)));
        schedule.set_readers(&[(FileId(0), 60)]);
        for ahead in [0, 1, 8] {
            assert_eq!(schedule.peek().unwrap().1, Some(ahead));
            schedule.next();
        }
        schedule.set_readers(&[(FileId(0), 0), (FileId(0), 0)]);
        assert_eq!(schedule.peek(), Some((Piece { source: 0, index: 1 }, Some(2))));
    }

    #[test]
    fn schedule_alternates_between_readers() {
        let mut schedule = Schedule::new(&[(FileId(0), 80), (FileId(1), 80)], &Plan::new(), 10);
        let mut taken = Vec::new();
        for _ in 0..4 {
            schedule.set_readers(&[(FileId(0), 0), (FileId(1), 0)]);
            taken.push(schedule.next().unwrap().source);
        }
        taken.sort_unstable();
        assert_eq!(taken, [0, 0, 1, 1]);
    }
}
