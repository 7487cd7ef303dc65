//! Reads access keys from a file, in the formats of Alibaba Cloud's tools.
//!
//! These formats are supported:
//! - JSON, as written by the OSS Connector, by the Security Token Service (STS) and by the `aliyun` command.
//! - The ini files of the SDKs, of ossutil and of ossfs 2.
//! - Shell lines such as `export OSS_ACCESS_KEY_ID=...`.
//! - The `passwd_file` of ossfs 1, with a line `[BUCKET:]ID:SECRET`.
//!
//! Another program may keep the file up to date, so ossc reads the file again whenever it renews its keys. If the file
//! is half-written at that moment, this renewal fails and the file is read again later.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use serde_json::Value;
use zeroize::Zeroizing;

use super::{Credentials, parse_expiration};
use crate::error::sanitize_for_log;
use ossc_base::Json;
use ossc_base::text::{normalize_key, unquote};
use ossc_http::secret::Secret;
use ossc_sys::small_file;

/// Maximum size of a credentials file in bytes. Real files have a few KiB at most.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The ini sections to search, in order. The first section that contains keys is used.
///
/// The SDKs and ossutil 2 use `default`, and ossutil 1 uses `credentials`. The empty name stands for a file without
/// sections.
const SECTIONS: [&str; 3] = ["default", "credentials", ""];
/// Prefixes that are stripped from field names, so that the shell variable `OSS_ACCESS_KEY_ID`, for example, means the
/// same as `access_key_id`. The options of ossfs 2 have such prefixes too.
const KEY_NAME_PREFIXES: [&str; 4] = ["alibabacloud", "oss", "aliyun", "aws"];
/// Values of `type` and `mode` in the tools' files that mean an access key. They are written as `normalize_key` returns
/// them, and the empty string stands for a file without such a field.
const ACCESS_KEY_TYPES: [&str; 5] = ["", "accesskey", "ak", "sts", "ststoken"];

/// Reads a file that may contain secrets. `open` is the function that opens the file.
pub(crate) async fn read_text(
    path: &Path,
    open: fn(&Path) -> io::Result<File>,
) -> Result<Zeroizing<String>, String> {
    let path = path.to_owned();
    let read = tokio::task::spawn_blocking(move || small_file::read_text(&open(&path)?, MAX_FILE_BYTES));
    let text = match read.await {
        Ok(text) => text,
        Err(error) => Err(error.into()),
    };
    text.map_err(|error| error.to_string())
}

/// Detects the format and parses it. The error never quotes a value that may be secret.
pub(crate) fn parse(text: &str) -> Result<Credentials, String> {
    // A JSON file begins with a brace, or with the slash of a comment.
    if text.trim_start().starts_with(['{', '/']) {
        let json =
            Json::parse_foreign(text).map_err(|error| format!("the file is not valid JSON: {error}"))?;
        parse_json(&json)
    } else {
        parse_ini(text)
    }
}

/// Fields of one access key in a file.
#[derive(Default)]
struct ParsedKeys {
    /// The value of the field `type` or `mode`. It is empty if the file has neither.
    kind: String,
    id: Option<String>,
    secret: Option<Secret>,
    token: Option<Secret>,
    expiration: Option<SystemTime>,
}

impl ParsedKeys {
    /// Stores the value if `name` is a known field. Returns whether the field is known.
    fn set_field(&mut self, name: &str, value: &str) -> Result<bool, String> {
        let name = normalize_key(name);
        let value = unquote(value);
        let name = KEY_NAME_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(&name);
        let nonempty_value = if value.is_empty() { None } else { Some(value) };
        let secret = || nonempty_value.map(Secret::new);
        match name {
            "type" | "mode" => self.kind = value.to_owned(),
            "accesskeyid" => self.id = nonempty_value.map(str::to_owned),
            "accesskeysecret" | "secretaccesskey" => self.secret = secret(),
            "securitytoken" | "ststoken" | "sessiontoken" => self.token = secret(),
            "expiration" => self.expiration = parse_expiration(value)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn is_empty(&self) -> bool {
        self.id.is_none() && self.secret.is_none() && self.kind.is_empty()
    }

    /// Builds the credentials. An error says which fields are missing. `place` is a phrase for that error, such as `in
    /// the file`.
    fn into_credentials(self, place: &str) -> Result<Credentials, String> {
        if !ACCESS_KEY_TYPES.contains(&normalize_key(&self.kind).as_str()) {
            let kind = sanitize_for_log(&self.kind);
            return Err(format!(
                "credentials of type '{kind}' cannot be read from a file; \
                 hint: choose that source with --credentials"
            ));
        }

        match (self.id, self.secret) {
            (Some(access_key_id), Some(access_key_secret)) => Ok(Credentials {
                access_key_id,
                access_key_secret,
                security_token: self.token,
                expiration: self.expiration,
            }),
            (Some(_), None) => Err(format!("the access key secret is missing {place}")),
            (None, Some(_)) => Err(format!("the access key id is missing {place}")),
            (None, None) => Err(format!("access_key_id and access_key_secret are missing {place}")),
        }
    }
}

/// Parses the keys in a JSON document. They may be at the top level, in `Credentials` (an STS response), or in the
/// current entry of `profiles`.
fn parse_json(json: &Value) -> Result<Credentials, String> {
    let (keys, place) = match (json.get("Credentials").or(json.get("credentials")), json.get("profiles")) {
        (Some(inner), _) => (inner, "in Credentials".to_owned()),
        (None, Some(Value::Array(profiles))) => {
            let current = json.get("current").and_then(Value::as_str).unwrap_or("default");
            let is_current = |profile: &&Value| profile.get("name").and_then(Value::as_str) == Some(current);
            let place = format!("in profile '{}'", sanitize_for_log(current));
            let profile =
                profiles.iter().find(is_current).ok_or_else(|| format!("there are no keys {place}"))?;
            (profile, place)
        }
        _ => (json, "in the file".to_owned()),
    };

    let mut parsed = ParsedKeys::default();
    if let Value::Object(entries) = keys {
        // Reject a field that occurs in two spellings, such as `AccessKeyId` and `access_key_id`.
        let mut spellings = HashMap::new();
        for (name, value) in entries {
            let is_field = parsed.set_field(name, value.as_str().unwrap_or_default())?;
            if !is_field {
                continue;
            }

            let earlier_spelling = spellings.insert(normalize_key(name), name);
            if let Some(first) = earlier_spelling {
                return Err(format!(
                    "\"{first}\" and \"{name}\" {place} are the same key; hint: remove one of them"
                ));
            }
        }
    }
    parsed.into_credentials(&place)
}

/// Parses an ini file, such as `[default]` followed by `access_key_id = ...`. Comments may appear anywhere.
fn parse_ini(text: &str) -> Result<Credentials, String> {
    // The first section has an empty name, and collects the lines before any `[section]` header.
    let mut sections = vec![(String::new(), ParsedKeys::default())];
    for line in text.split(['\n', '\r']).map(unquote) {
        // Remove the `export` of a shell line, and the dashes of a line that is written as a command line option.
        let line = line.trim_prefix("export ").trim_start_matches("--");
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }

        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            sections.push((unquote(name).to_owned(), ParsedKeys::default()));
            continue;
        }

        let Some((_, keys)) = sections.last_mut() else { continue };
        if let Some((name, value)) = line.split_once('=') {
            keys.set_field(unquote(name), strip_comment(value))?;
        } else if let Some((name, value)) = line.split_once(':') {
            let is_known_field = keys.set_field(name, strip_comment(value))?;
            // A known name means that the line is `NAME: VALUE`, which is now stored. An unknown name may begin a line
            // of a `passwd_file`, but such a line has no whitespace.
            if is_known_field || line.contains(char::is_whitespace) {
                continue;
            }
            // This is a line of ossfs 1's `passwd_file`: `[BUCKET:]ID:SECRET`.
            if keys.id.is_some() {
                return Err(
                    "the file contains keys for several buckets; hint: keep only the line for your bucket"
                        .to_owned(),
                );
            }
            // If the line has a second colon, `name` is the bucket. Otherwise `name` is the id.
            let (id, secret) = value.split_once(':').unwrap_or((name, value));
            keys.set_field("access_key_id", id)?;
            keys.set_field("access_key_secret", secret)?;
        }
    }

    let position_with_keys = |wanted: &str| {
        sections.iter().position(|(name, keys)| name.eq_ignore_ascii_case(wanted) && !keys.is_empty())
    };
    let chosen_section = SECTIONS.iter().find_map(|name| position_with_keys(name));
    if let Some(index) = chosen_section {
        let (name, keys) = sections.swap_remove(index);
        let place = if name.is_empty() { "in the file".to_owned() } else { format!("in section [{name}]") };
        return keys.into_credentials(&place);
    }

    // None of the supported sections has keys. Name the sections that do have keys in the error.
    sections.retain(|(_, keys)| !keys.is_empty());
    let names: Vec<String> =
        sections.iter().map(|(name, _)| format!("[{}]", sanitize_for_log(name))).collect();
    if names.is_empty() {
        return Err("access_key_id and access_key_secret are missing in section [default]".to_owned());
    }
    Err(format!(
        "the keys are in {}, but ossc reads section [default]; hint: rename the section",
        names.join(", ")
    ))
}

/// Strips the quotes and the trailing comment from a value. This cannot damage an access key, because access keys
/// contain neither spaces nor quotes.
pub(crate) fn strip_comment(value: &str) -> &str {
    let value = value.trim();
    let quote = value.chars().next().filter(|c| matches!(c, '"' | '\''));
    if let Some(quote) = quote
        && let Some((inside, _)) = value.get(1..).and_then(|rest| rest.split_once(quote))
    {
        return inside;
    }

    // `#` and `;` start a comment only at the beginning of a word.
    let begins_word = |at: &usize| {
        value.get(..*at).is_some_and(|before| before.is_empty() || before.ends_with(char::is_whitespace))
    };
    let comment_start = value.match_indices(['#', ';']).map(|(at, _)| at).find(begins_word);
    let value_end = comment_start.unwrap_or(value.len());
    value.get(..value_end).unwrap_or(value).trim_end()
}

/// Reads a file that contains a token.
pub(crate) async fn read_token(path: &Path) -> Result<Zeroizing<String>, String> {
    let text = read_text(path, |path| File::open(path)).await;
    text.map_err(|error| format!("cannot read the token file {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> (String, String, Option<String>) {
        let found = parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let token = found.security_token.map(|token| token.expose().to_owned());
        (found.access_key_id, found.access_key_secret.expose().to_owned(), token)
    }

    #[test]
    fn credentials_file_accepts_formats_of_all_tools() {
        for text in [
            "[default]      # Default credential\ntype = access_key   # Certification type\naccess_key_id = AK     # access key id\naccess_key_secret = SK\t; secret\n",
            "[ Default ]\r\naccess_key_id=\"AK\" # x\r\naccess_key_secret='SK'\r\n",
            "access_key_id: AK\raccess_key_secret: SK\r",
            "[other]\naccess_key_id=no\naccess_key_secret=no\n[default]\naccess_key_id=AK\naccess_key_secret=SK",
            "[Credentials]\nlanguage=EN\nendpoint=oss-cn-beijing.aliyuncs.com\naccessKeyID=AK\naccessKeySecret=SK\n[Bucket-Endpoint]\nb=e",
            "# keys\nexport OSS_ACCESS_KEY_ID=AK\nexport OSS_ACCESS_KEY_SECRET='SK'\n",
            "ALIBABA_CLOUD_ACCESS_KEY_ID=AK\nALIBABA_CLOUD_ACCESS_KEY_SECRET=SK",
            "--oss_endpoint=https://oss-cn-beijing.aliyuncs.com\n--oss_access_key_id=AK\n--oss_access_key_secret=SK",
            "AK:SK\n",
            "bucket:AK:SK",
            r#"{"AccessKeyId": "AK", "AccessKeySecret": "SK"}"#,
            "// mine\n{\"accessKeyID\": \" AK\", \"access_key_secret\": \"SK\", \"Expiration\": \"\", }",
            r#"{"RequestId": "1", "Credentials": {"AccessKeyId": "AK", "AccessKeySecret": "SK"}}"#,
            r#"{"current": "b", "profiles": [{"name": "a", "mode": "EcsRamRole"},
                {"name": "b", "mode": "AK", "access_key_id": "AK", "access_key_secret": "SK", "sts_token": ""}]}"#,
        ] {
            assert_eq!(keys(text), ("AK".to_owned(), "SK".to_owned(), None), "{text}");
        }
        let temporary = "[default]\nmode=StsToken\naccessKeyId=AK\naccessKeySecret=S#K\nstsToken=a=b==";
        assert_eq!(keys(temporary), ("AK".to_owned(), "S#K".to_owned(), Some("a=b==".to_owned())));
    }

    #[test]
    fn credentials_file_errors_show_no_secret() {
        for (text, words) in [
            ("", "missing in section [default]"),
            ("[default]\naccess_key_id=AK\naccess_key_secret=", "secret is missing in section [default]"),
            (
                "[prod]\naccess_key_id=AK\naccess_key_secret=HUSH",
                "in [prod], but ossc reads section [default]",
            ),
            ("[default]\ntype=ecs_ram_role\nrole_name=r", "type 'ecs_ram_role'"),
            ("a:AK:HUSH\nb:AK:HUSH", "several buckets"),
            ("{\"AccessKeyId\": \"AK\",\n \"AccessKeySecret\": HUSH}", "line 2"),
            (r#"{"AccessKeySecret": "HUSH"}"#, "id is missing"),
            (r#"{"AccessKeyId": "AK", "AccessKeySecret": "HUSH", "Expiration": "soon"}"#, "Expiration"),
            (r#"{"current": "x", "profiles": []}"#, "profile 'x'"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(words) && !error.contains("HUSH"), "{text}: {error}");
        }
    }

    #[test]
    fn only_the_names_of_fields_must_differ_in_more_than_spelling() {
        let others = r#"{"AccessKeyId": "AK", "AccessKeySecret": "SK", "a-b": {"x": 1, "X": 2}, "ab": 3}"#;
        assert_eq!(keys(others), ("AK".to_owned(), "SK".to_owned(), None));

        let twice = parse(r#"{"AccessKeyId": "A", "access_key_id": "B", "AccessKeySecret": "SK"}"#);
        assert!(twice.is_err_and(|error| error.contains("are the same key")));
    }
}
