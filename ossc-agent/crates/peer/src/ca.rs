//! Creates the TLS certificates with which the machines of a cluster authenticate each other.
//!
//! With `ossc-agent peers`, the operator creates a certificate authority for the cluster, and then issues one
//! certificate for each node.
//!
//! There is no service to run. The authority is a directory with the files `ca.pem`, `ca-key.pem` and `cluster`, and
//! stays with the operator. Only the owner can read the files with private keys. Existing files are never overwritten.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use zeroize::Zeroizing;

use super::auth::{cluster_name, node_name};
use super::error::Error;
use super::id::Name;

/// Name of the file with the authority's certificate, which is copied to every node.
pub const AUTHORITY_CERTIFICATE: &str = "ca.pem";
/// Name of the file with the authority's private key, which is never copied to a node.
pub const AUTHORITY_KEY: &str = "ca-key.pem";
/// Name of the file that contains the cluster's name.
const CLUSTER: &str = "cluster";
/// Lifetime of an authority in days, which is 20 years. It is long because replacing an authority is laborious: every
/// node then needs the new authority's certificate.
const AUTHORITY_DAYS: u32 = 20 * 365;

/// Creates an authority for `cluster` in `directory`. Creates the directory too, if it does not exist.
///
/// # Errors
///
/// If a file exists already or cannot be written.
pub fn init(directory: &Path, cluster: &Name) -> Result<(), Error> {
    let action = "create the certificate authority in";
    let key = KeyPair::generate().map_err(Error::file(action, directory))?;
    let certificate = authority(cluster).and_then(|params| params.self_signed(&key));
    let certificate = certificate.map_err(Error::file(action, directory))?;

    fs::create_dir_all(directory).map_err(Error::file("create the directory", directory))?;
    let secret = Zeroizing::new(key.serialize_pem());
    create_file(&directory.join(AUTHORITY_KEY), secret.as_bytes(), 0o600)?;
    create_file(&directory.join(AUTHORITY_CERTIFICATE), certificate.pem().as_bytes(), 0o644)?;
    create_file(&directory.join(CLUSTER), cluster.as_str().as_bytes(), 0o644)
}

/// Issues a certificate for `node`, valid for `days`. Writes `ca.pem`, `NODE.pem` and `NODE-key.pem` into `out`.
///
/// # Errors
///
/// If the authority in `directory` cannot be read or a file cannot be written.
pub fn issue(directory: &Path, node: &Name, days: u32, out: &Path) -> Result<(), Error> {
    let read = |name: &str| {
        let path = directory.join(name);
        fs::read_to_string(&path).map_err(Error::file("read the authority's file", &path))
    };
    let cluster = read(CLUSTER)?
        .trim()
        .parse::<Name>()
        .map_err(Error::file("read the name in", &directory.join(CLUSTER)))?;

    let authority_key = directory.join(AUTHORITY_KEY);
    let signer = KeyPair::from_pem(&Zeroizing::new(read(AUTHORITY_KEY)?));
    // Signing needs the parameters of the authority's certificate, such as its name. They follow from the cluster's
    // name, so they are rebuilt instead of being parsed from `ca.pem`.
    let issuer = signer
        .and_then(|signer| Ok(Issuer::new(authority(&cluster)?, signer)))
        .map_err(Error::file("use the authority's key", &authority_key))?;

    let path = out.join(format!("{node}.pem"));
    let (certificate, key) =
        certificate(&cluster, node, days, &issuer).map_err(Error::file("create the certificate", &path))?;

    fs::create_dir_all(out).map_err(Error::file("create the directory", out))?;
    create_file(&out.join(format!("{node}-key.pem")), key.as_bytes(), 0o600)?;
    create_file(&path, certificate.as_bytes(), 0o644)?;

    // If several nodes' certificates are written into the same directory, they share one `ca.pem`.
    let authority_copy = out.join(AUTHORITY_CERTIFICATE);
    if !authority_copy.exists() {
        create_file(&authority_copy, read(AUTHORITY_CERTIFICATE)?.as_bytes(), 0o644)?;
    }
    Ok(())
}

/// Certificate of a node and its private key, as PEM.
fn certificate(
    cluster: &Name,
    node: &Name,
    days: u32,
    issuer: &Issuer<'_, KeyPair>,
) -> Result<(String, Zeroizing<String>), rcgen::Error> {
    let key = KeyPair::generate()?;

    // The certificate has two names. One proves membership in the cluster, and the other identifies the node.
    let mut params = CertificateParams::new(vec![cluster_name(cluster), node_name(cluster, node)])?;
    params.distinguished_name.push(DnType::CommonName, node.as_str());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    set_lifetime(&mut params, days);

    Ok((params.signed_by(&key, issuer)?.pem(), Zeroizing::new(key.serialize_pem())))
}

/// Returns the parameters of the authority's own certificate.
fn authority(cluster: &Name) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    // A path length of 0 means that the authority may sign certificates of nodes, but not of further authorities.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    // Replace the default name that rcgen has set.
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, format!("ossc peers of {cluster}"));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_lifetime(&mut params, AUTHORITY_DAYS);
    Ok(params)
}

fn set_lifetime(params: &mut CertificateParams, days: u32) {
    let now = SystemTime::now();
    // Backdate the certificate by an hour, so that nodes whose clocks are behind accept it.
    params.not_before = (now - Duration::from_hours(1)).into();
    params.not_after = (now + Duration::from_hours(24) * days).into();
}

/// Creates a file. An existing file is not overwritten.
pub(super) fn create_file(path: &Path, content: &[u8], mode: u32) -> Result<(), Error> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(content)?;
        file.sync_all()
    };
    write().map_err(Error::file("write", path))
}
