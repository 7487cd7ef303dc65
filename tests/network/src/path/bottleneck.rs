//! The slowest link of a path, with its drop-tail queue and random loss. Pure.

use std::time::Instant;

use super::Shape;

/// What happens to a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Its last bit leaves the link at this time.
    Sent(Instant),
    QueueFull,
    Lost,
}

pub(super) struct Bottleneck {
    shape: Shape,
    random: fastrand::Rng,
    /// When the link has sent all packets of its queue.
    idle_at: Instant,
}

impl Bottleneck {
    pub(super) fn new(shape: Shape, now: Instant) -> Self {
        Self { shape, random: fastrand::Rng::with_seed(shape.seed), idle_at: now }
    }

    /// Takes a packet of so many bytes.
    pub(super) fn enqueue(&mut self, now: Instant, bytes: usize) -> Verdict {
        if self.random.f64() < self.shape.loss {
            return Verdict::Lost;
        }
        if self.idle_at > now + self.shape.queue {
            return Verdict::QueueFull;
        }
        self.idle_at = self.idle_at.max(now) + self.shape.transmission_time(bytes as u64);
        Verdict::Sent(self.idle_at)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_burst_leaves_at_the_speed_of_the_link_and_loses_its_tail() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        // A packet takes 1 ms.
        let mut link = Bottleneck::new(Shape::new(0, 12, 2), start);
        let verdicts = [0, 0, 0, 0, 1, 1, 9].map(|millis| link.enqueue(at(millis), 1500));
        let (sent, full) = (|millis| Verdict::Sent(at(millis)), Verdict::QueueFull);
        assert_eq!(verdicts, [sent(1), sent(2), sent(3), full, sent(4), full, sent(10)]);
    }

    #[test]
    fn the_seed_selects_the_lost_packets() {
        let lost = |seed| {
            let now = Instant::now();
            let mut link = Bottleneck::new(Shape { loss: 0.02, seed, ..Shape::new(0, 1, 0) }, now);
            (0..10_000).filter(|_| link.enqueue(now, 1500) == Verdict::Lost).collect::<Vec<_>>()
        };
        assert!((150..250).contains(&lost(1).len()), "{}", lost(1).len());
        assert_eq!(lost(1), lost(1));
        assert_ne!(lost(1), lost(2));
    }
}
