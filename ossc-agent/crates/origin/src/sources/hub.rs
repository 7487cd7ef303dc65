//! What the model hubs share: URLs, tokens, listings and the addresses of files.

pub(crate) mod advice;
pub(crate) mod formats;
pub(crate) mod repository;
pub(crate) mod routing;
pub(crate) mod settings;
pub(crate) mod url;
