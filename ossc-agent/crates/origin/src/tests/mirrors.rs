//! Tests of a mirror that redirects, and of the servers that receive the token.
//!
//! One mock server plays all hosts. The client reaches it through a proxy that leads every tunnel there.

use std::collections::BTreeSet;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::hubs::read;
use super::server::{MockResponse, MockServer, ReceivedRequest};
use super::tls::certificate_with;
use super::*;
use ossc_base::ByteRange;

const SIZE: u64 = 8 << 20;
const HOSTS: [&str; 6] =
    ["mirror.example", "other.example", "cdn.example", "huggingface.co", "hf.co", "cdn.huggingface.co"];

fn respond(status: u16, headers: &str, body: &str) -> MockResponse {
    let length = body.len();
    MockResponse::Send(
        format!("HTTP/1.1 {status} X\r\n{headers}content-length: {length}\r\n\r\n{body}").into(),
    )
}

/// Answers as a mirror that redirects everything to `hub`, as that hub, or as its storage.
fn answer(request: &ReceivedRequest, hub: &str) -> MockResponse {
    let target = request.head.split(' ').nth(1).unwrap();
    let range = header(&request.head, "range").map(|range| range.trim_start_matches("bytes="));
    let id = "a".repeat(64);

    match header(&request.head, "host").unwrap() {
        "mirror.example" => respond(308, &format!("location: https://{hub}{target}\r\n"), ""),
        "cdn.example" if target == "/file" => {
            respond(206, &format!("content-range: bytes {}/{SIZE}\r\n", range.unwrap()), "GGUF")
        }
        "cdn.example" => respond(403, "", ""),
        _ if target.contains("/revision/") => respond(200, "", r#"{"sha":"c0"}"#),
        _ if target.contains("/tree/") => respond(
            200,
            "",
            &format!(r#"[{{"type":"file","path":"a","size":{SIZE},"lfs":{{"oid":"{id}"}}}}]"#),
        ),
        _ if target.contains("/xet-read-token/") => respond(404, "", ""),
        _ => respond(302, &format!("location: https://cdn.example/file\r\nx-xet-hash: {id}\r\n"), ""),
    }
}

/// Starts a proxy that connects each tunnel to `server`, and returns its URL.
async fn start_proxy(server: &MockServer) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let address = server.url.trim_start_matches("https://").to_owned();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(client.read_u8().await?);
                }
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    url
}

#[tokio::test]
async fn a_mirror_is_followed_and_the_token_goes_only_to_hugging_face() {
    let (tls, pem) = certificate_with(|params| {
        params.subject_alt_names = HOSTS.map(|host| rcgen::SanType::DnsName(host.try_into().unwrap())).into();
    });
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, pem).unwrap();

    for (hub, is_hugging_face) in [
        ("huggingface.co", true),
        ("hf.co", true),
        ("huggingface.co:8443", false),
        ("cdn.huggingface.co", false),
        ("other.example", false),
    ] {
        let server = MockServer::with_tls(Some(tls.clone()), move |request| answer(request, hub));
        let config = SourceConfig {
            kind: &HUGGING_FACE,
            bucket: "org/name".to_owned(),
            uses_xet: true,
            credentials: CredentialSource::Token(Secret::new("hf_a"), "TOKEN"),
            proxy: Some(Secret::new(&start_proxy(&server).await)),
            ca_file: Some(ca_file.path().into()),
            ..config("https://mirror.example", "")
        };
        let client = Client::new(config).unwrap();
        let object = client.list().await.unwrap().remove(0);
        let mut connection = client.connection(None);
        for start in [0, 4] {
            let bytes = read(&mut connection, &object, ByteRange::new(start, start + 4)).await.unwrap();
            assert_eq!(bytes, b"GGUF");
        }
        if is_hugging_face {
            let error = connection.xet(&object).unwrap().term_at(&object, 0).await.unwrap_err();
            assert!(error.to_string().contains(&format!("404 from {hub}")), "{error}");
        }

        let requests = server.requests();
        let hosts_with = |name| -> BTreeSet<_> {
            let found = requests.iter().filter(|request| header(&request.head, name).is_some());
            found.filter_map(|request| header(&request.head, "host")).collect()
        };
        if is_hugging_face {
            assert_eq!(hosts_with("authorization"), ["mirror.example", hub].into());
            // Hugging Face would sign the address for only the range in the request.
            assert_eq!(hosts_with("range"), ["cdn.example"].into());
        } else {
            assert_eq!(hosts_with("authorization"), ["mirror.example"].into());
        }
    }
}
