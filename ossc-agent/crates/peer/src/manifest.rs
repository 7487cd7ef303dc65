//! The signed list of a model's block hashes, which exposes forged blocks from peers.
//!
//! A peer sends a checksum with each block. But the peer computes that checksum itself, so the checksum detects only
//! damage in transit.
//!
//! The publisher of a model can therefore list the BLAKE3 hash of each block in a *manifest*, and sign it with Ed25519
//! (RFC 8032). A node with a manifest accepts a peer's block only if the hash matches. Bytes that come directly from
//! the model's bucket are trusted, and are not checked.
//!
//! A manifest file has this form, with the JSON exactly as it was signed:
//!
//! ```text
//! ossc-manifest-1 SIGNATURE_IN_BASE64
//! {"bucket":"...","objects":[...]}
//! ```

use std::fs;
use std::path::Path;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{KeyPair, PKCS_ED25519};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::ca::create_file;
use super::error::Error;
use crate::error::Cause;
use ossc_base::{ETag, Layout, Object, text};
use ossc_http::tls::pem_problem;
use ossc_sys::small_file;

/// Name of the file with the private key, which stays with the publisher of the model.
pub const PRIVATE_KEY: &str = "manifest-key.pem";
/// Name of the file with the public key, with which nodes verify a manifest.
pub const PUBLIC_KEY: &str = "manifest-public.pem";

/// The text with which a manifest begins. It names the format and its version, and the signature follows it.
const MAGIC: &str = "ossc-manifest-1 ";
/// A prefix that is signed together with the JSON, but is not stored.
///
/// The same key may also sign other documents. The prefix keeps their signatures from being valid for a manifest.
const CONTEXT: &[u8] = b"ossc manifest 1\n";
/// The fixed prefix of an Ed25519 public key in DER (a SubjectPublicKeyInfo, RFC 8410 section 4). The 32 bytes of the
/// key follow it.
const SPKI: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
/// Maximum size of a key file, in bytes.
const MAX_KEY_BYTES: u64 = 64 << 10;
/// Maximum size of a manifest, in bytes. For comparison, the manifest takes 340 MB for a model of 664 GB in blocks of
/// 128 KiB.
const MAX_MANIFEST_BYTES: u64 = 1 << 30;

/// Hashes of all blocks of a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Name of the bucket.
    pub bucket: String,
    /// Objects of the model.
    pub objects: Vec<Entry>,
}

/// The entry for one object (file) of the model, in one particular version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// Object key.
    pub key: String,
    /// Path below the model directory.
    pub name: String,
    /// Size of the object, in bytes.
    pub size: u64,
    /// Version of the object.
    pub etag: String,
    /// Size of the blocks whose hashes are listed, in bytes.
    pub block_size: u64,
    /// BLAKE3 hash of each block, in hexadecimal.
    pub blocks: Vec<Hash>,
}

/// A BLAKE3 hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hash(pub blake3::Hash);

impl From<Hash> for String {
    fn from(hash: Hash) -> Self {
        hash.0.to_string()
    }
}

impl TryFrom<String> for Hash {
    type Error = blake3::HexError;

    fn try_from(text: String) -> Result<Self, blake3::HexError> {
        blake3::Hash::from_hex(text).map(Self)
    }
}

impl Manifest {
    /// Returns the hashes of an object's blocks. Returns `None` unless the manifest is for this bucket, and lists the
    /// object with the same version, size and block size.
    #[must_use]
    pub fn blocks(&self, bucket: &str, object: &Object, layout: Layout) -> Option<Vec<blake3::Hash>> {
        if self.bucket != bucket {
            return None;
        }

        let block_size = layout.block_size().bytes();
        let matches = |entry: &&Entry| {
            entry.key == object.key
                && ETag::new(&entry.etag) == object.etag
                && entry.size == object.size
                && entry.block_size == block_size
        };
        let entry = self.objects.iter().find(matches)?;

        if u32::try_from(entry.blocks.len()) != Ok(layout.block_count()) {
            return None;
        }
        Some(entry.blocks.iter().map(|hash| hash.0).collect())
    }

    /// Signs the manifest with the private key in `key` and writes it to `path`. Called by `agent::manifest`.
    ///
    /// # Errors
    /// If the key cannot be used, or the file exists already or cannot be written.
    pub fn sign_and_write(&self, path: &Path, key: &Path) -> Result<(), Error> {
        let pair = read_private_key(key).map_err(Error::file("sign the manifest with", key))?;
        let json = serde_json::to_vec(self).map_err(Error::file("write the manifest", path))?;
        let signature = BASE64.encode(pair.sign(&[CONTEXT, &json].concat()));
        create_file(path, &[MAGIC.as_bytes(), signature.as_bytes(), b"\n", &json].concat(), 0o644)
    }

    /// Reads a manifest, and verifies its signature with the key in the file `public_key`.
    ///
    /// # Errors
    /// If a file cannot be read, or the signature does not match.
    pub fn read_and_verify(path: &Path, public_key: &Path) -> Result<Self, Error> {
        let key = read_public_key(public_key).map_err(Error::file("verify the manifest with", public_key))?;

        let read = || -> Result<Self, Cause> {
            let bytes = small_file::read(path, MAX_MANIFEST_BYTES)?;
            // The signature covers UTF-8, but the file may have been saved again in another encoding.
            let bytes = text::to_utf_8(&bytes);
            let (signature, json) = split(&bytes)?;

            let verifier = UnparsedPublicKey::new(&ED25519, key);
            verifier.verify(&[CONTEXT, json].concat(), &signature).map_err(|_| {
                let key = public_key.display();
                format!("it was not signed with the key that belongs to {key}, or has changed since")
            })?;

            Ok(serde_json::from_slice(json)?)
        };
        read().map_err(Error::file("use the manifest", path))
    }
}

/// Splits a manifest into its signature and its JSON.
pub(super) fn split(text: &[u8]) -> Result<(Vec<u8>, &[u8]), &'static str> {
    let rest = text.strip_prefix(MAGIC.as_bytes()).ok_or("the file is not a manifest of this version")?;
    let end = rest.iter().position(|byte| *byte == b'\n').ok_or("the file ends in its first line")?;
    let first_line = &rest[..end];
    let json = &rest[end + 1..];

    let signature =
        BASE64.decode(first_line.trim_ascii_end()).map_err(|_| "the signature is not valid base64")?;
    // Trim the end of the JSON. The JSON was signed without a trailing newline, but an editor may have appended one,
    // and the signature would then not match.
    Ok((signature, json.trim_ascii_end()))
}

/// Creates a private and a public key in `directory`. Creates the directory too, if it does not exist. Called by `cli`.
///
/// # Errors
/// If a file exists already or cannot be written.
pub fn make_keys(directory: &Path) -> Result<(), Error> {
    fs::create_dir_all(directory).map_err(Error::file("create", directory))?;
    let pair = KeyPair::generate_for(&PKCS_ED25519).map_err(Error::file("create a key in", directory))?;
    let secret = Zeroizing::new(pair.serialize_pem());
    create_file(&directory.join(PRIVATE_KEY), secret.as_bytes(), 0o600)?;
    create_file(&directory.join(PUBLIC_KEY), pair.public_key_pem().as_bytes(), 0o644)
}

fn read_private_key(path: &Path) -> Result<Ed25519KeyPair, Cause> {
    let pem = Zeroizing::new(text::to_utf_8(&small_file::read(path, MAX_KEY_BYTES)?).into_owned());
    let der = PrivatePkcs8KeyDer::from_pem_slice(&pem).map_err(pem_problem)?;
    // This variant also accepts a file without the public key (PKCS#8 version 1), such as OpenSSL writes.
    Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der())
        .map_err(|error| format!("the file has no Ed25519 private key: {error}").into())
}

fn read_public_key(path: &Path) -> Result<[u8; 32], Cause> {
    let pem = small_file::read(path, MAX_KEY_BYTES)?;
    let der = SubjectPublicKeyInfoDer::from_pem_slice(&text::to_utf_8(&pem)).map_err(pem_problem)?;

    // After the fixed prefix, exactly 32 bytes must remain. Otherwise `as_array` returns `None`.
    let key: Option<&[u8; 32]> = der.strip_prefix(&SPKI).and_then(<[u8]>::as_array);
    Ok(*key.ok_or("the file has no Ed25519 public key")?)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use ossc_base::{BlockSize, error_chain};

    fn model() -> (Object, Layout, Manifest) {
        let object = Object {
            key: "m/a".to_owned(),
            name: "a".to_owned(),
            size: BlockSize::MIN_AUTOMATIC.bytes() + 1,
            etag: ETag::new("v1"),
            modified: SystemTime::UNIX_EPOCH,
            digest: None,
            polynomial: ossc_base::Polynomial::Xz,
            source: ossc_base::SourceId::default(),
        };
        let layout = Layout::new(object.size, BlockSize::MIN_AUTOMATIC).unwrap();
        let entry = Entry {
            key: object.key.clone(),
            name: object.name.clone(),
            size: object.size,
            etag: object.etag.as_str().to_owned(),
            block_size: BlockSize::MIN_AUTOMATIC.bytes(),
            blocks: vec![Hash(blake3::hash(b"first")), Hash(blake3::hash(b"second"))],
        };
        (object, layout, Manifest { bucket: "b".to_owned(), objects: vec![entry] })
    }

    #[test]
    fn manifest_is_accepted_only_with_its_public_key() {
        let scratch = tempfile::tempdir().unwrap();
        let path = |name: &str| scratch.path().join(name);
        make_keys(&path("ours")).unwrap();
        make_keys(&path("theirs")).unwrap();
        assert!(make_keys(&path("ours")).is_err(), "nothing is overwritten");
        let manifest = model().2;
        manifest.sign_and_write(&path("m"), &path("ours").join(PRIVATE_KEY)).unwrap();
        assert_eq!(Manifest::read_and_verify(&path("m"), &path("ours").join(PUBLIC_KEY)).unwrap(), manifest);
        let other = Manifest::read_and_verify(&path("m"), &path("theirs").join(PUBLIC_KEY)).unwrap_err();
        assert!(error_chain(&other).contains("not signed with the key"), "{other:?}");
        let text = fs::read(path("m")).unwrap();
        // The file as an editor on Windows saves it.
        let saved = String::from_utf8(text.clone()).unwrap().replace('\n', "\r\n");
        fs::write(path("saved"), format!("\u{feff}{saved}\r\n")).unwrap();
        assert_eq!(
            Manifest::read_and_verify(&path("saved"), &path("ours").join(PUBLIC_KEY)).unwrap(),
            manifest
        );
        for at in [0, MAGIC.len() + 3, text.len() - 2] {
            let mut text = text.clone();
            text[at] ^= 1;
            fs::write(path("changed"), &text).unwrap();
            assert!(
                Manifest::read_and_verify(&path("changed"), &path("ours").join(PUBLIC_KEY)).is_err(),
                "byte {at}"
            );
        }
        fs::write(path("cut"), &text[..text.len() / 2]).unwrap();
        assert!(Manifest::read_and_verify(&path("cut"), &path("ours").join(PUBLIC_KEY)).is_err());
        // A key of another kind.
        fs::write(path("rsa"), KeyPair::generate().unwrap().public_key_pem()).unwrap();
        let wrong = Manifest::read_and_verify(&path("m"), &path("rsa")).unwrap_err();
        assert!(error_chain(&wrong).contains("no Ed25519 public key"), "{wrong:?}");
    }

    #[test]
    fn manifest_matches_one_object_version_and_block_size() {
        let (object, layout, manifest) = model();
        assert_eq!(manifest.blocks("b", &object, layout).unwrap()[0], blake3::hash(b"first"));
        assert_eq!(manifest.blocks("other", &object, layout), None);
        let newer = Object { etag: ETag::new("v2"), ..object.clone() };
        assert_eq!(manifest.blocks("b", &newer, layout), None);
        let coarse = Layout::new(object.size, BlockSize::MAX).unwrap();
        assert_eq!(manifest.blocks("b", &object, coarse), None);
        let mut short = manifest.clone();
        short.objects[0].blocks.pop();
        assert_eq!(short.blocks("b", &object, layout), None);
    }
}
