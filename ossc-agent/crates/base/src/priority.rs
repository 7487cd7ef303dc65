//! Priority of a block, by the reason why it is fetched. Used by `fetch` to choose work, and by logs.

/// Priority of a fetch; earlier variants are more urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// A reader is held until the block is there.
    Demand,
    /// According to the learned or default order, a reader needs the block soon.
    Planned,
    /// The rest of the model, in file order.
    Background,
}

impl Priority {
    /// All priorities, the most urgent first; `priority as usize` is the index.
    pub const ALL: [Self; 3] = [Self::Demand, Self::Planned, Self::Background];

    /// Lower-case name for logs, audit and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Demand => "demand",
            Self::Planned => "planned",
            Self::Background => "background",
        }
    }
}
