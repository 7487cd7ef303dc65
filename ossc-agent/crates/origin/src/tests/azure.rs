//! URLs, settings and listings of Azure. No test sends a request to an address that is not that of its own server.

use super::server::{MockResponse, MockServer};
use super::*;
use crate::sources::azure::page;

/// The settings for a URL with these variables.
fn configured(url: &str, env: &[(&str, &str)]) -> Result<SourceConfig, SettingError> {
    let (kind, location) = parse_url(url).unwrap();
    let (location, env) = (location.unwrap(), env.to_vec());
    let endpoint = location.endpoint.clone().unwrap_or_default();
    let mut config =
        SourceConfig { kind, bucket: location.bucket.clone(), ..config(&endpoint, &location.prefix) };
    let mut settings =
        Settings { has_endpoint_in_url: !endpoint.is_empty(), location, ..Settings::new(&env) };
    (kind.configure)(&mut config, &mut settings).map(|()| config)
}

#[test]
fn all_urls_of_a_model_give_one_identity_without_the_sas() {
    for url in [
        "az://models/a b/",
        "azure://models/a b/",
        "AZ://models@one/a b/",
        "as://one/models/a b/",
        "abfs://models@one.dfs.core.windows.net/a b/",
        "abfss://models@one.dfs.core.windows.net/a b/",
        "wasbs://models@one.blob.core.windows.net/a b/",
        "https://one.blob.core.windows.net/models/a%20b/",
        "https://one.dfs.core.windows.net/models/a%20b/",
    ] {
        for (query, keys) in
            [("", "AZURE_STORAGE_KEY"), ("?sv=1&spr=https,http&sig=HUSH", "the SAS in the URL")]
        {
            let env = [("AZURE_STORAGE_ACCOUNT_NAME", "one"), ("AZURE_STORAGE_KEY", "HUSH")];
            let config = configured(&format!("{url}{query}"), &env).unwrap();
            let found = [config.url(), config.bucket_id(), config.endpoint.clone()];
            assert_eq!(
                found,
                ["az://models@one/a b/", "az:models@one", "https://one.blob.core.windows.net"],
                "{url}"
            );
            assert!(
                config.credentials.name().ends_with(keys) && !format!("{config:?}").contains("HUSH"),
                "{url}"
            );
        }
    }
    let emulated = configured("http://azurite:10000/one/models/m", &[]).unwrap();
    assert_eq!([emulated.url(), emulated.endpoint], ["az://models@one/m", "http://azurite:10000/one"]);
}

#[test]
fn a_connection_string_names_endpoint_and_keys() {
    for (text, endpoint) in [
        ("AccountName=one;AccountKey=a2V5", "https://one.blob.core.windows.net"),
        (" accountname = one ; ACCOUNTKEY=\"a2V5\";\r\n", "https://one.blob.core.windows.net"),
        (
            "AccountName=one;AccountKey=a2V5;EndpointSuffix=core.chinacloudapi.cn",
            "https://one.blob.core.chinacloudapi.cn",
        ),
        (
            "BlobEndpoint=https://one.blob.core.windows.net/;SharedAccessSignature=sv=1&sig=a",
            "https://one.blob.core.windows.net",
        ),
        ("AccountName=one;AccountKey=a2V5;BlobEndpoint=http://127.0.0.1:1/one;", "http://127.0.0.1:1/one"),
    ] {
        let config = configured("az://models/", &[("AZURE_STORAGE_CONNECTION_STRING", text)]).unwrap();
        assert_eq!((&*config.bucket, &*config.endpoint), ("models@one", endpoint), "{text}");
        assert!(config.credentials.name().ends_with("CONNECTION_STRING"), "{text}");
    }
}

#[test]
fn the_suffix_names_the_cloud_unless_the_url_or_a_connection_string_does() {
    let (china, public) = ("https://one.blob.core.chinacloudapi.cn", "https://one.blob.core.windows.net");
    let sas = ("AZURE_STORAGE_SAS_TOKEN", "sig=a");
    let connection = ("AZURE_STORAGE_CONNECTION_STRING", "AccountName=one;AccountKey=a2V5");
    for (url, suffix, keys, endpoint) in [
        ("az://models@one/", "blob.core.chinacloudapi.cn", sas, china),
        ("az://models@one/", "core.chinacloudapi.cn/", sas, china),
        ("az://models@one/", "dfs.core.windows.net", sas, public),
        ("az://models@one/", "core.chinacloudapi.cn", connection, public),
        ("https://one.blob.core.windows.net/models/", "core.chinacloudapi.cn", sas, public),
    ] {
        let config = configured(url, &[("AZURE_STORAGE_ENDPOINT_SUFFIX", suffix), keys]).unwrap();
        assert_eq!(config.endpoint, endpoint, "{url} {suffix}");
    }
}

#[test]
fn incomplete_settings_are_errors_that_show_no_secret() {
    let account = ("AZURE_STORAGE_ACCOUNT", "one");
    for (env, words) in [
        (&[][..], "AZURE_STORAGE_ACCOUNT_NAME"),
        (&[("AZURE_STORAGE_ACCOUNT", "HUSH==")], "account name"),
        (&[account, ("AZURE_STORAGE_SAS_TOKEN", "sv=HUSH")], "the whole SAS"),
        (
            &[account, ("AZURE_STORAGE_CONNECTION_STRING", "DefaultEndpointsProtocol=HUSH")],
            "the whole string",
        ),
        (&[account, ("AZURE_CLIENT_SECRET", "HUSH"), ("AZURE_CLIENT_ID", "c")], "AZURE_TENANT_ID"),
    ] {
        let error = format!("{:?}", configured("az://models/", env).unwrap_err());
        assert!(error.contains(words) && !error.contains("HUSH"), "{error}");
    }
}

#[test]
fn keys_stay_with_their_account_and_tokens_with_azure() {
    let machine = ("AZURE_POD_IDENTITY_AUTHORITY_HOST", "http://127.0.0.1:9");
    let principal = [("AZURE_TENANT_ID", "t"), ("AZURE_CLIENT_ID", "c"), ("AZURE_CLIENT_SECRET", "s")];
    let (azure, other) = ("as://one/models/", "http://other:10000/one/models/");
    for (url, env, source) in [
        (
            azure,
            &[machine, ("AZURE_STORAGE_ACCOUNT", "two"), ("AZURE_STORAGE_SAS_TOKEN", "sig=a")][..],
            "the managed identity",
        ),
        (
            azure,
            &[machine, ("AZURE_STORAGE_CONNECTION_STRING", "AccountName=two;AccountKey=a2V5")],
            "the managed identity",
        ),
        (azure, &principal, "AZURE_CLIENT_ID and AZURE_CLIENT_SECRET"),
        (other, &principal, "anonymous"),
        (other, &[machine], "anonymous"),
    ] {
        assert_eq!(configured(url, env).unwrap().credentials.name(), source, "{url} {env:?}");
    }
    let shown = format!("{:?}", configured(azure, &principal).unwrap().credentials);
    assert!(shown.contains("\"https://login.microsoftonline.com/t/oauth2/v2.0/token\""), "{shown}");
}

fn blob(name: &str, size: u64, properties: &str, metadata: &str) -> String {
    format!(
        "<Blob>{name}<Properties><Last-Modified>Fri, 02 Jan 2026 03:04:05 GMT</Last-Modified><Etag>0x8D</Etag>\
         <Content-Length>{size}</Content-Length><Content-CRC64 />{properties}</Properties>{metadata}<OrMetadata /></Blob>"
    )
}

fn listing(blobs: &str, marker: &str) -> String {
    format!(
        "\u{feff}<?xml version=\"1.0\"?><EnumerationResults ContainerName=\"c\"><Blobs>{blobs}</Blobs>{marker}</EnumerationResults>"
    )
}

#[test]
fn a_page_has_names_folders_tiers_and_the_md5_of_block_blobs() {
    let md5 =
        |kind| format!("<Content-MD5>JfnnlDI7RTiF9RgfG2JNCw==</Content-MD5><BlobType>{kind}</BlobType>");
    let blobs = [
        blob("<Name>m/ a&amp;b </Name>", 9, &md5("BlockBlob"), "<Metadata><owner>x</owner></Metadata>"),
        blob("<Name Encoded=\"true\">m%2F%EF%BF%BF</Name>", 9, &md5("AppendBlob"), "<Metadata />"),
        blob("<Name>m/lake</Name>", 0, "<ResourceType>directory</ResourceType><Content-MD5 />", ""),
        blob("<Name>m/old</Name>", 1, "<AccessTier>Archive</AccessTier>", ""),
        blob("<Name>m/sub</Name>", 0, "", "<Metadata><Hdi_isfolder>true</Hdi_isfolder></Metadata>"),
    ];
    let page = page::parse(listing(&blobs.concat(), "<NextMarker />").as_bytes(), "m/").unwrap();
    let found =
        page.objects.iter().map(|one| (&*one.object.name, one.object.digest.is_some(), one.is_archived));
    let wanted = [
        (" a&b ", true, false),
        ("\u{ffff}", false, false),
        ("lake/", false, false),
        ("old", false, true),
        ("sub/", false, false),
    ];
    assert_eq!((found.collect::<Vec<_>>(), &page.next), (wanted.to_vec(), &None));
    for wrong in [
        blob("<Name>other</Name>", 1, "", ""),
        blobs[3].replace("Content-Length", "Size"),
        "<Blob />".to_owned(),
    ] {
        assert!(page::parse(listing(&wrong, "").as_bytes(), "m/").is_err(), "{wrong}");
    }
    assert!(page::parse(b"<html></html>", "m/").is_err());
}

fn reply(status: u16, headers: &str, body: &str) -> MockResponse {
    MockResponse::Send(
        format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len()).into(),
    )
}

fn client(server: &MockServer) -> Client {
    Client::new(configured(&format!("{}/devstoreaccount1/models/m/?sig=HUSH", server.url), &[]).unwrap())
        .unwrap()
}

#[tokio::test]
async fn an_empty_page_with_a_marker_is_not_the_last() {
    let server = MockServer::start(|seen| match seen.head.contains("marker=2%21a") {
        true => reply(200, "", &listing(&blob("<Name>m/a</Name>", 1, "", ""), "")),
        false => reply(200, "", &listing("", "<NextMarker>2!a</NextMarker>")),
    });
    assert_eq!(client(&server).list().await.unwrap().len(), 1);
    let first = "GET /devstoreaccount1/models?comp=list&include=metadata&prefix=m%2F&restype=container&sig=HUSH HTTP/1.1";
    assert_eq!(server.request_lines()[0], first);
}

#[tokio::test]
async fn a_redirect_is_not_followed_and_its_sas_is_not_shown() {
    let other = MockServer::start(|_| reply(200, "", ""));
    let url = other.url.clone();
    let server = MockServer::start(move |seen| {
        let to = format!("{url}{}", seen.head.split(' ').nth(1).unwrap());
        reply(307, &format!("Location: {to}\r\n"), &format!("moved to {to}"))
    });
    let client = client(&server);
    for error in [client.list().await.unwrap_err(), client.read(&object(9)).await.unwrap_err()] {
        let text = format!("{error} {error:?}");
        assert!(text.contains("moved to") && !text.contains("HUSH"), "{text}");
    }
    assert!(other.requests().is_empty());
}
