//! Ids that model hubs give to the contents of files.
//!
//! They are the SHA-256 of large files, and git's SHA-1 of small ones.
//!
//! They are the versions of a hub's objects, and the names of files in the cache of its clients. Unlike the CRC-64 of a
//! bucket's object, they cannot be put together from the checksums of blocks, so a check reads the whole file.

use std::io::{self, Read};
use std::path::Path;

use sha1::Sha1;
use sha2::{Digest, Sha256};

use ossc_base::Object;
use ossc_base::text::hex;
use ossc_sys::user_path;

/// Hexadecimal digits of a SHA-1.
const SHA1_LEN: usize = 40;
/// Hexadecimal digits of a SHA-256.
const SHA256_LEN: usize = 64;
/// Bytes read at a time.
const CHUNK: usize = 1 << 20;

/// The id of a hub's object.
pub(super) fn of(object: &Object) -> Option<&str> {
    let id = object.etag.as_str().trim_matches('"');
    let is_id = [SHA1_LEN, SHA256_LEN].contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then_some(id)
}

/// Whether a file has these contents.
pub(super) fn matches(path: &Path, id: &str) -> io::Result<bool> {
    let file = user_path::open(path)?;
    is_id_of(&mut &file, file.metadata()?.len(), id)
}

/// Whether `size` bytes have this id.
pub(super) fn is_id_of(bytes: &mut dyn Read, size: u64, id: &str) -> io::Result<bool> {
    let found = if id.len() == SHA1_LEN {
        // A blob of git has a header.
        digest(bytes, Sha1::new_with_prefix(format!("blob {size}\0")))?
    } else {
        digest(bytes, Sha256::new())?
    };
    Ok(found.eq_ignore_ascii_case(id))
}

fn digest(bytes: &mut dyn Read, mut digest: impl Digest) -> io::Result<String> {
    let mut buffer = vec![0; CHUNK];
    loop {
        match bytes.read(&mut buffer)? {
            0 => return Ok(hex(&digest.finalize())),
            count => digest.update(buffer.get(..count).unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_those_of_git_and_of_large_files() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "hello\n").unwrap();
        for (id, is_same) in [
            // git hash-object; sha256sum.
            ("ce013625030ba8dba906f756967f9e9ca394464a", true),
            ("5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03", true),
            ("ce013625030ba8dba906f756967f9e9ca394464b", false),
        ] {
            assert_eq!(matches(file.path(), id).unwrap(), is_same, "{id}");
        }
    }
}
