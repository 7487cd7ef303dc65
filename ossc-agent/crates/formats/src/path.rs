//! Takes apart the path of a model's file, whose folders are separated by slashes.

/// Splits a path into its folder, including the last slash, and its file name.
#[must_use]
pub fn split_folder(name: &str) -> (&str, &str) {
    name.split_at(name.rfind('/').map_or(0, |at| at + 1))
}

/// The part of a file's name after its last dot. It is empty for names such as `LICENSE` and `.gitattributes`.
#[must_use]
pub fn extension_of(name: &str) -> &str {
    let (_, file_name) = split_folder(name);
    match file_name.rsplit_once('.') {
        Some((stem, extension)) if !stem.is_empty() => extension,
        _ => "",
    }
}
