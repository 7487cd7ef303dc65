//! The priority of a block, which depends on why the block is fetched.
//!
//! Readers may already use a model's files while their [blocks](crate::Layout) are downloaded. The crate `fetch`
//! requests the most urgent blocks first.

/// Priority of a fetch; earlier variants are more urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// A reader is blocked until the block has arrived.
    Demand,
    /// A reader will probably need the block soon. The prediction comes from the order in which earlier runs read the
    /// model, or else from a default order.
    Planned,
    /// The rest of the model, in file order.
    Background,
}

impl Priority {
    /// All priorities, the most urgent first. The position of a priority in this array is `priority as usize`.
    pub const ALL: [Self; 3] = [Self::Demand, Self::Planned, Self::Background];

    /// Returns the name in lower case, as logs and metrics show it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Demand => "demand",
            Self::Planned => "planned",
            Self::Background => "background",
        }
    }
}
