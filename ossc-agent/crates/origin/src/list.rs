//! Selects the objects of a model from the listing of its source.

pub(crate) mod choose;
pub(crate) mod listed;
pub(crate) mod patterns;
