//! Key files of Google Cloud, and their exchange for an access token.
//!
//! Formats and protocols: google.aip.dev/auth 4112 (service accounts), 4113 (logins of `gcloud`) and 4117 (external accounts), and
//! the Python package google-auth 2.63. No error quotes the file.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::unistd::Uid;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::clock::ServerClock;
use crate::credentials::Credentials;
use crate::credentials::file::read_token;
use crate::credentials::oauth::TokenClient;
use crate::credentials::source::{CredentialProvider, CredentialSource, Fetched};
use crate::credentials::user_file::UserFile;
use crate::credentials::user_shell::UserShell;
use crate::error::CredentialsError;
use crate::settings::Variables;
use crate::sign::{Request, v4};
use crate::sources::s3::stores::DEFAULT_REGION;
use ossc_base::text::hex;
use ossc_http::dial::Dialer;
use ossc_http::secret::Secret;
use ossc_http::{BoxFuture, uri};

const TOKEN_URL: &str = "https://oauth2.googleapis.com/token";
const IMPERSONATION_URL: &str = "service_account_impersonation_url";
const ALLOW_PROGRAMS: &str = "GOOGLE_EXTERNAL_ACCOUNT_ALLOW_EXECUTABLES";
/// Values of `type`. The first two need no URL, path or program.
const TYPES: [&str; 5] = [
    "service_account",
    "authorized_user",
    "external_account",
    "external_account_authorized_user",
    "impersonated_service_account",
];
/// The fields of those two that name no URL.
const PLAIN_FIELDS: [&str; 9] = [
    "type",
    "client_email",
    "private_key",
    "private_key_id",
    "client_id",
    "client_secret",
    "refresh_token",
    "project_id",
    "quota_project_id",
];

/// A key file.
#[derive(Debug)]
pub(crate) struct Key {
    name: String,
    /// JSON with a known type.
    text: Secret,
    /// The user who runs its program, or why it is not run.
    user: Result<Uid, String>,
    shell: UserShell,
    /// The keys of AWS that an external account may ask for.
    aws: CredentialSource,
}

impl Key {
    /// The key in a file, or what is wrong with that.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let file = UserFile::read(path).map_err(|error| error.to_string())?;
        Ok(Self::new(format!("file {}", path.display()), &parse(&file.text, &TYPES)?, file.user()))
    }

    /// The key in a text, which the secret of a pod may have set. So it loses each field that names a URL, a path or a program.
    pub(crate) fn of_text(text: &str) -> Result<Self, String> {
        let document = parse(text, &TYPES[..2])?;
        let plain = PLAIN_FIELDS.into_iter().map(|name| (name, document[name].clone())).collect();
        Ok(Self::new(super::KEY_TEXT.to_owned(), &plain, Err(String::new())))
    }

    fn new(name: String, document: &Value, user: Result<Uid, String>) -> Self {
        let text = Secret::new(&document.to_string());
        Self { name, text, user, shell: UserShell::default(), aws: CredentialSource::Anonymous }
    }

    /// The same with what an external account takes from the environment.
    pub(super) fn with_environment(self, env: &dyn Variables, aws: CredentialSource) -> Self {
        let is_allowed = env.get(ALLOW_PROGRAMS) == Some("1");
        Self {
            user: if is_allowed { self.user } else { Err(format!("{ALLOW_PROGRAMS} is not 1")) },
            aws,
            ..self
        }
    }

    fn document(&self) -> Value {
        serde_json::from_str(self.text.expose()).unwrap_or_default()
    }

    /// A text in the file.
    pub(crate) fn field(&self, name: &str) -> Option<String> {
        Some(self.document()[name].as_str()?.to_owned())
    }

    /// The token of the key itself, before any impersonation.
    async fn own_token(
        &self,
        client: &TokenClient<'_>,
        key: &Value,
        scope: &str,
    ) -> Result<Credentials, CredentialsError> {
        let field = |name| required(client, key, name);
        let url = key["token_uri"].as_str().or(key["token_url"].as_str()).unwrap_or(TOKEN_URL);
        let refresh =
            || Ok(vec![("grant_type", "refresh_token"), ("refresh_token", field("refresh_token")?)]);
        match field("type")? {
            "service_account" => {
                let claims = json!({"iss": field("client_email")?, "scope": scope, "aud": TOKEN_URL});
                let jwt = client.sign_jwt(
                    json!({"kid": field("private_key_id")?}),
                    claims,
                    field("private_key")?,
                )?;
                let form =
                    [("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"), ("assertion", &jwt)];
                client.post_form(url, None, &form).await
            }
            "external_account" => {
                let subject = self.subject_token(client, key).await?;
                let mut form = vec![
                    ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
                    ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
                    ("audience", field("audience")?),
                    ("scope", scope),
                    ("subject_token_type", field("subject_token_type")?),
                    ("subject_token", subject.trim()),
                ];
                let project = field("workforce_pool_user_project")
                    .map(|id| uri::component(&json!({"userProject": id}).to_string()));
                form.extend(project.as_deref().map(|options| ("options", options)));
                client.post_form(url, None, &form).await
            }
            "authorized_user" => {
                let mut form: Vec<_> = refresh()?;
                form.extend([("client_id", field("client_id")?), ("client_secret", field("client_secret")?)]);
                let advice = "; run `gcloud auth application-default login`, or set --credentials anonymous for a public bucket";
                TokenClient { advice, ..client.clone() }.post_form(url, None, &form).await
            }
            _ => {
                let basic = STANDARD.encode(format!("{}:{}", field("client_id")?, field("client_secret")?));
                client.post_form(url, Some(&format!("Basic {basic}")), &refresh()?).await
            }
        }
    }

    /// The token of another provider that an external account exchanges.
    async fn subject_token(&self, client: &TokenClient<'_>, key: &Value) -> Result<String, CredentialsError> {
        let source = &key["credential_source"];
        let mut name = source["format"]["subject_token_field_name"].as_str();
        let text = if let Some(url) = source["regional_cred_verification_url"].as_str() {
            return self.caller_identity(client, url, required(client, key, "audience")?).await;
        } else if let Some(path) = source["file"].as_str() {
            read_token(path.as_ref()).await.map_err(|reason| client.fail(reason))?.as_bytes().to_vec()
        } else if let Some(url) = source["url"].as_str() {
            let headers = source["headers"].as_object().into_iter().flatten();
            let headers: Vec<_> =
                headers.filter_map(|(name, value)| Some((&**name, value.as_str()?))).collect();
            let response = client.send(url, &headers, String::new()).await?;
            if response.status != 200 {
                return Err(client.fail(format!("its credential_source answered {}", response.status)));
            }
            response.body.to_vec()
        } else {
            let command = required(client, &source["executable"], "command")?;
            let user = self
                .user
                .clone()
                .map_err(|reason| client.refuse(format!("its program is not started: {reason}")))?;
            let (audience, kind) =
                (required(client, key, "audience")?, required(client, key, "subject_token_type")?);
            let variables = [("AUDIENCE", audience), ("TOKEN_TYPE", kind), ("INTERACTIVE", "0")];
            let variables =
                variables.map(|(name, value)| format!("GOOGLE_EXTERNAL_ACCOUNT_{name}='{value}' "));
            name = Some(if kind.ends_with("saml2") { "saml_response" } else { "id_token" });
            let printed = self.shell.output(&(variables.concat() + command).replace('\n', " "), user).await;
            printed.map_err(|error| client.fail(error.to_string()))?.0.to_vec()
        };
        let Some(name) = name else { return Ok(String::from_utf8_lossy(&text).into_owned()) };
        let document: Value = serde_json::from_slice(&text).unwrap_or_default();
        let token = document[name].as_str().map(str::to_owned);
        token.ok_or_else(|| client.fail("its credential_source gave no JSON with a token".to_owned()))
    }

    /// A signed GetCallerIdentity, which Google sends to AWS. Each region of STS knows all keys.
    async fn caller_identity(
        &self,
        client: &TokenClient<'_>,
        url: &str,
        audience: &str,
    ) -> Result<String, CredentialsError> {
        let keys = self.aws.fetch(client.dialer, client.clock).await?;
        let keys = keys.ok_or_else(|| client.refuse("it needs keys of AWS"))?;
        let url = url.replace("{region}", DEFAULT_REGION);
        let host = url.split(['/', '?']).nth(2).unwrap_or_default();
        let query = &[("Action", "GetCallerIdentity"), ("Version", "2011-06-15")];
        let request = Request { method: "POST", bucket: "", key: "", host, path: "/", query, headers: &[] };
        let signed = v4::sign(
            &v4::sts(&hex(&Sha256::digest([]))),
            &request,
            DEFAULT_REGION,
            &keys,
            client.clock.now(),
        );
        let signed = signed.map_err(|error| client.refuse(error.to_string()))?;
        let headers = signed.iter().map(|(name, value)| (*name, value.as_str()));
        let headers = headers.chain([("host", host), ("x-goog-cloud-target-resource", audience)]);
        let headers: Vec<_> = headers.map(|(name, value)| json!({"key": name, "value": value})).collect();
        Ok(uri::component(&json!({"url": url, "method": "POST", "headers": headers}).to_string()))
    }
}

impl CredentialProvider for Key {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn is_bearer(&self) -> bool {
        true
    }

    fn fetch<'a>(&'a self, dialer: &'a Dialer, clock: &'a ServerClock) -> BoxFuture<'a, Fetched> {
        Box::pin(async move {
            let (client, key) = (TokenClient::new(self, dialer, clock), self.document());
            let source = &key["source_credentials"];
            let scope =
                if key[IMPERSONATION_URL].is_string() { "cloud-platform" } else { "devstorage.read_only" };
            let scope = format!("https://www.googleapis.com/auth/{scope}");
            let mut token =
                self.own_token(&client, if source.is_object() { source } else { &key }, &scope).await?;
            for key in [source, &key] {
                let Some(url) = key[IMPERSONATION_URL].as_str() else { continue };
                let bearer = format!("Bearer {}", token.access_key_secret.expose());
                let headers = [("authorization", &*bearer), ("content-type", "application/json")];
                let body = json!({"scope": [scope], "delegates": key["delegates"]});
                token = client.token(&client.send(url, &headers, body.to_string()).await?)?;
            }
            Ok(Some(token))
        })
    }
}

/// The document, if it has one of these types.
fn parse(text: &str, types: &[&str]) -> Result<Value, String> {
    let document: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| {
        format!("it is not JSON from line {} on: use the key as Google has issued it", error.line())
    })?;
    let is_known = types.iter().any(|kind| document["type"] == *kind);
    is_known.then_some(document).ok_or_else(|| format!("its \"type\" must be one of {}", types.join(", ")))
}

fn required<'a>(
    client: &TokenClient<'_>,
    document: &'a Value,
    name: &str,
) -> Result<&'a str, CredentialsError> {
    document[name].as_str().ok_or_else(|| client.refuse(format!("it has no \"{name}\"")))
}
