//! Tests with the differences between real servers of S3, and with pasted addresses.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use anyhow::{Context, ensure};
use e2e::agent::exit;
use oss_server::{Config, Dialect, Fault, Object, Operation, Rule};

use crate::download::MISSING;
use crate::download::small::{CONTENTS, FILE, IN_BUCKET, KEYS, SmallDownload, expect_failure, header};

/// Garage, and MinIO for an upload in one part.
#[test]
fn a_crc64_without_its_type_is_compared() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config::default())?;
    site.server.put(FILE, Object::bytes(CONTENTS).multipart(2).without_crc64());
    // The check value of CRC-64/NVME.
    site.server.faults().add(Rule::new(header("x-amz-checksum-crc64nvme", "rosUhgp5mIg=")).key(FILE));
    site.server.faults().add(Rule::new(Fault::Flip { offset: 3 }).operation(Operation::Get));
    expect_failure(&site.with_keys(), MISSING, "ae8b14860a799888").map(drop)
}

/// `rclone serve s3`.
#[test]
fn a_range_may_have_status_200() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config::default())?;
    site.server.put("large.bin", Object::synthetic(1, 5 << 20));
    site.server.faults().add(Rule::new(Fault::RangeWith200).operation(Operation::Get));
    let ended = site.expect_loaded(&site.with_keys().option("--block-size", "1M"))?;
    ensure!(!ended.log_text().contains("ranges_ignored"), "{}", ended.log_text());
    Ok(())
}

#[test]
fn an_endpoint_may_have_a_path() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config { base_path: "/s3".to_owned(), ..Config::default() })?;
    site.expect_loaded(&site.with_keys().env("AWS_ENDPOINT_URL", site.server.endpoint() + "/s3")).map(drop)
}

/// Regions that an account has to enable answer so.
#[test]
fn an_illegal_location_leads_to_the_region_of_the_bucket() -> anyhow::Result<()> {
    let site =
        SmallDownload::new(Dialect::S3, Config { region: "af-south-1".to_owned(), ..Config::default() })?;
    let refusal = Fault::Error { status: 400, code: "IllegalLocationConstraintException".to_owned() };
    site.server.faults().add(Rule::new(refusal).operation(Operation::List).times(1));
    site.expect_loaded(&site.with_keys().env("AWS_REGION", "us-east-1")).map(drop)
}

#[test]
fn a_self_signed_certificate_is_trusted_by_variable_and_profile() -> anyhow::Result<()> {
    let site =
        SmallDownload::new(Dialect::S3, Config { tls: true, tls_self_signed: true, ..Config::default() })?;
    let bundle = site.write("bundle.pem", site.server.ca_pem().context("the certificate")?)?;
    site.expect_loaded(&site.with_keys().env("AWS_CA_BUNDLE", &bundle))?;
    site.write(".aws/config", &format!("[default]\nca_bundle = {}\n", bundle.display()))?;
    site.expect_loaded(&site.with_keys()).map(drop)
}

#[test]
fn an_address_of_an_old_version_is_refused() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config::default())?;
    let download = site.of(&format!("https://test-bucket.s3.amazonaws.com/{FILE}?versionId=OLD")).envs(KEYS);
    let download = download.option("--endpoint", site.server.endpoint());
    expect_failure(&download, exit::USAGE, "only the latest version").map(drop)
}

#[test]
fn the_signature_of_an_address_is_said_to_be_unused_and_never_shown() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config::default())?;
    for (host, status, words) in [
        ("test-bucket.s3.amazonaws.com", exit::REFUSED, "is not used"),
        ("minio.example/test-bucket", exit::USAGE, "--endpoint"),
    ] {
        let download = site.of(&format!("https://{host}/{FILE}?X-Amz-Signature=HUSH"));
        let log = expect_failure(&download.option("--endpoint", site.server.endpoint()), status, words)?;
        ensure!(!log.contains("HUSH"), "{log}");
    }
    Ok(())
}

/// Starts a proxy that leads each tunnel to `host` to this server, and closes other connections.
fn tunnel(host: &'static str, server: SocketAddr) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let serve = move |mut client: TcpStream| -> io::Result<()> {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head: String = lines.take_while(|line| !line.is_empty()).collect();
        if head.starts_with(&format!("CONNECT {host}:443 ")) {
            let mut server = TcpStream::connect(server)?;
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
            let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
            thread::spawn(move || io::copy(&mut from, &mut to));
            io::copy(&mut client, &mut server)?;
        }
        Ok(())
    };
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|client| drop(thread::spawn(move || serve(client))))
    });
    Ok(address)
}

#[test]
fn variables_choose_the_proxy_and_the_endpoint_of_aws() -> anyhow::Result<()> {
    for (variable, host) in [
        (None, "test-bucket.s3.us-east-2.amazonaws.com"),
        (Some("AWS_USE_FIPS_ENDPOINT"), "test-bucket.s3-fips.us-east-2.amazonaws.com"),
        (Some("AWS_USE_DUALSTACK_ENDPOINT"), "test-bucket.s3.dualstack.us-east-2.amazonaws.com"),
    ] {
        let (region, tls_names) = ("us-east-2".to_owned(), vec![host.to_owned()]);
        let site =
            SmallDownload::new(Dialect::S3, Config { tls: true, tls_names, region, ..Config::default() })?;
        let bundle = site.write("bundle.pem", site.server.ca_pem().context("the authority")?)?;
        let download =
            site.of(IN_BUCKET).envs(KEYS).env("AWS_REGION", "us-east-2").env("AWS_CA_BUNDLE", bundle);
        let proxy = format!("http://{}", tunnel(host, site.server.address())?);
        site.expect_loaded(&download.env("HTTPS_PROXY", proxy).envs(variable.map(|name| (name, "true"))))?;
    }
    Ok(())
}
