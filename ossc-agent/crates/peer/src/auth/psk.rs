//! Reads the key that a whole cluster shares, and derives one value for each purpose.
//!
//! The key itself is used for nothing, and never leaves this module.

use std::path::Path;

use zeroize::Zeroizing;

use crate::error::{Cause, Error};
use crate::id::Name;
use ossc_base::text;
use ossc_sys::small_file;

/// Minimum length of a key, in bytes.
const MIN_KEY: usize = 16;
/// Maximum size of a key file, in bytes.
const MAX_KEY_FILE_BYTES: u64 = 4 << 10;

/// The shared key (PSK) of a cluster.
pub(crate) struct PreSharedKey(Zeroizing<Vec<u8>>);

impl PreSharedKey {
    /// Reads the key, which is the content of the file without leading and trailing white space.
    ///
    /// Fails if the file's group may write to it, or if other users have any access. The group may read the file,
    /// because Kubernetes makes each mounted secret readable by the pod's group (`fsGroup`).
    pub(crate) fn load(path: &Path) -> Result<Self, Error> {
        Self::read(path).map_err(Error::file("use the shared key in", path))
    }

    fn read(path: &Path) -> Result<Self, Cause> {
        use std::os::unix::fs::PermissionsExt as _;

        let metadata = std::fs::metadata(path)?;
        // The mask selects write access for the group, and any access for others.
        let is_too_open = metadata.permissions().mode() & 0o027 != 0;
        if is_too_open {
            return Err("other users have access to the file; hint: set its mode to 0600 or 0440".into());
        }

        let bytes = small_file::read(path, MAX_KEY_FILE_BYTES)?;
        // If the file contains ASCII text, decode it, so that the text yields the same key in whichever encoding an
        // editor saved it. Any other content is used as raw bytes.
        let content = Zeroizing::new(match text::decode(&bytes) {
            Ok(text) if text.is_ascii() => text.into_owned().into_bytes(),
            _ => bytes.to_vec(),
        });
        Self::new(&content)
    }

    /// Creates the key from the text of an environment variable. A file with the same text yields the same key.
    pub(crate) fn from_text(text: &str) -> Result<Self, Cause> {
        // A user may have put the path of the key file into the variable for the key itself.
        if text.starts_with('/') && Path::new(text).is_file() {
            return Err("it is the path of a file; hint: set OSSC_PEERS_PSK_FILE instead".into());
        }
        Self::new(text.as_bytes())
    }

    fn new(content: &[u8]) -> Result<Self, Cause> {
        let secret = Zeroizing::new(content.trim_ascii().to_vec());
        if secret.len() < MIN_KEY {
            return Err(format!(
                "the key has fewer than {MIN_KEY} bytes; hint: create one with `openssl rand -hex 32`"
            )
            .into());
        }

        Ok(Self(secret))
    }

    /// The seed of the nodes' private key for TLS.
    pub(super) fn identity_seed(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(blake3::derive_key("ossc peers 2027-01 TLS identity", &self.0))
    }

    /// A number that is the same on all nodes of a cluster, and chooses their alternate ports.
    pub(crate) fn port_seed(&self, cluster: &Name) -> u8 {
        let key = Zeroizing::new(blake3::derive_key("ossc peers 2027-01 ports", &self.0));
        blake3::keyed_hash(&key, cluster.as_str().as_bytes()).as_bytes()[0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_and_a_variable_with_the_same_text_give_the_same_identity() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "0123456789abcdef\n").unwrap();
        let of_file = PreSharedKey::load(file.path()).unwrap().identity_seed();

        assert_eq!(of_file, PreSharedKey::from_text("0123456789abcdef").unwrap().identity_seed());
        assert_ne!(of_file, PreSharedKey::from_text("0123456789abcdeF").unwrap().identity_seed());
    }

    #[test]
    fn a_key_file_is_long_and_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(PreSharedKey::load(file.path()).is_err());
        std::fs::write(file.path(), "0123456789abcdef").unwrap();
        assert!(PreSharedKey::load(file.path()).is_ok());
        for (mode, is_taken) in [(0o440, true), (0o660, false), (0o604, false)] {
            std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(PreSharedKey::load(file.path()).is_ok(), is_taken, "{mode:o}");
        }
        assert!(PreSharedKey::from_text(file.path().to_str().unwrap()).is_err());
    }
}
