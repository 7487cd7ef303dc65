//! What the buckets of OSS and S3 share: listing, metadata, names and advice.

pub(crate) mod advice;
pub(crate) mod head;
pub(crate) mod listing;
pub(crate) mod page;
pub(crate) mod url;
