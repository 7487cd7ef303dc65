//! Access tokens of Microsoft Entra ID: service principals, managed identities and the `az` command.
//!
//! Variables and protocols: the Python package azure-identity 1.27 (`_credentials`), and learn.microsoft.com "Microsoft identity
//! platform and the OAuth 2.0 client credentials flow".

use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nix::unistd::Uid;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::json;
use sha1::{Digest as _, Sha1};

use crate::clock::ServerClock;
use crate::credentials::file::{read_text, read_token};
use crate::credentials::oauth::{TokenClient, parse_token};
use crate::credentials::source::{CredentialProvider, CredentialSource, Fetched};
use crate::credentials::user_file::UserFile;
use crate::credentials::user_shell::UserShell;
use crate::settings::{SettingError, Settings, has_firmware_entry};
use ossc_http::dial::Dialer;
use ossc_http::secret::Secret;
use ossc_http::{BoxFuture, uri};

const RESOURCE: &str = "https://storage.azure.com";
const CLIENT_ID: &str = "AZURE_CLIENT_ID";
/// Replaces the address of the metadata service.
const METADATA_HOST: &str = "AZURE_POD_IDENTITY_AUTHORITY_HOST";
/// The firmware of each virtual machine of Azure has this tag (cloud-init, `DataSourceAzure.py`).
const ASSET_TAG: &str = "7783-7084-3265-9085-8269-3286-77";

/// How a service principal proves who it is.
#[derive(Debug)]
pub(super) enum Proof {
    Secret(Secret),
    /// A PEM file with certificate and key.
    Certificate(PathBuf),
    /// A file with the token of a workload identity, which Kubernetes rotates.
    Federated(PathBuf),
}

#[derive(Debug)]
struct Principal {
    token_url: String,
    client_id: String,
    proof: Proof,
}

/// The managed identity of the machine, or without one the login of `az`.
#[derive(Debug, Default)]
struct Machine {
    /// Address of the service for managed identities, with its query.
    url: Option<String>,
    /// The secret that App Service and Container Apps ask for.
    secret: Option<Secret>,
    /// The machine need not have an identity.
    is_optional: bool,
    /// The user who has logged in.
    login: Option<Uid>,
    shell: UserShell,
}

impl Proof {
    pub(super) fn secret(settings: &Settings<'_>) -> Option<Self> {
        Some(Self::Secret(Secret::new(settings.first_word("AZURE_CLIENT_SECRET")?)))
    }

    pub(super) fn certificate(settings: &Settings<'_>) -> Option<Self> {
        Some(Self::Certificate(settings.env.get("AZURE_CLIENT_CERTIFICATE_PATH")?.into()))
    }

    pub(super) fn federated(settings: &Settings<'_>) -> Option<Self> {
        Some(Self::Federated(settings.env.get("AZURE_FEDERATED_TOKEN_FILE")?.into()))
    }
}

/// The service principal that has this proof.
pub(super) fn principal(settings: &Settings<'_>, proof: Proof) -> Result<CredentialSource, SettingError> {
    let id = |name| {
        settings.first_word(name).ok_or(SettingError::no_credentials("id of the service principal", name))
    };
    let host = settings.env.get("AZURE_AUTHORITY_HOST").unwrap_or("https://login.microsoftonline.com");
    let token_url = format!(
        "{}/{}/oauth2/v2.0/token",
        host.trim_end_matches('/'),
        uri::component(id("AZURE_TENANT_ID")?)
    );
    Ok(CredentialSource::provider(Principal { token_url, client_id: id(CLIENT_ID)?.to_owned(), proof }))
}

/// The managed identity.
pub(super) fn managed(settings: &Settings<'_>) -> CredentialSource {
    CredentialSource::provider(Machine::managed(settings))
}

/// The identity that the machine or its user has, if any. No variable asks for it, so only servers of Azure get it.
pub(super) fn of_machine(settings: &Settings<'_>, is_for_azure: bool) -> CredentialSource {
    let (env, mut machine) = (settings.env, Machine::managed(settings));
    let is_near = machine.secret.is_some()
        || env.get(METADATA_HOST).is_some()
        || has_firmware_entry("chassis_asset_tag", ASSET_TAG);
    machine.url.take_if(|_| !is_near);
    machine.is_optional = env.get(CLIENT_ID).is_none();
    let folder = env
        .get("AZURE_CONFIG_DIR")
        .map(PathBuf::from)
        .or(settings.home.as_ref().map(|home| home.join(".azure")));
    let profile = folder.and_then(|folder| UserFile::read(&folder.join("azureProfile.json")).ok());
    // `az logout` leaves the file with an empty list of subscriptions.
    machine.login = profile.filter(|file| file.text.contains("tenantId")).and_then(|file| file.user().ok());
    match is_for_azure && (is_near || machine.login.is_some()) {
        true => CredentialSource::provider(machine),
        false => CredentialSource::Anonymous,
    }
}

impl CredentialProvider for Principal {
    fn name(&self) -> String {
        let variable = match self.proof {
            Proof::Secret(_) => "AZURE_CLIENT_SECRET",
            Proof::Certificate(_) => "AZURE_CLIENT_CERTIFICATE_PATH",
            Proof::Federated(_) => "AZURE_FEDERATED_TOKEN_FILE",
        };
        format!("{CLIENT_ID} and {variable}")
    }

    fn is_bearer(&self) -> bool {
        true
    }

    fn fetch<'a>(&'a self, dialer: &'a Dialer, clock: &'a ServerClock) -> BoxFuture<'a, Fetched> {
        Box::pin(async move {
            let (client, Self { token_url, client_id, proof }) =
                (TokenClient::new(self, dialer, clock), self);
            let scope = format!("{RESOURCE}/.default");
            let mut form =
                vec![("grant_type", "client_credentials"), ("client_id", client_id), ("scope", &scope)];
            let (field, value) = match proof {
                Proof::Secret(secret) => ("client_secret", secret.expose().to_owned().into()),
                Proof::Federated(path) => {
                    ("client_assertion", read_token(path).await.map_err(|why| client.fail(why))?)
                }
                Proof::Certificate(path) => {
                    let pem = read_text(path, ossc_sys::user_path::open).await?;
                    let certificate = CertificateDer::from_pem_slice(pem.as_bytes())
                        .map_err(|_| client.refuse("the file has no certificate in PEM format"))?;
                    let header = json!({"x5t": URL_SAFE_NO_PAD.encode(Sha1::digest(certificate))});
                    let id = fastrand::u128(..).to_string();
                    let claims = json!({"aud": token_url, "iss": client_id, "sub": client_id, "jti": id});
                    ("client_assertion", client.sign_jwt(header, claims, &pem)?.into())
                }
            };
            form.push((field, value.trim()));
            if field == "client_assertion" {
                form.push((
                    "client_assertion_type",
                    "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
                ));
            }
            client.post_form(token_url, None, &form).await.map(Some)
        })
    }
}

impl Machine {
    fn managed(settings: &Settings<'_>) -> Self {
        let env = settings.env;
        let of_app = env.get("IDENTITY_ENDPOINT").zip(env.get("IDENTITY_HEADER"));
        let host = env.get(METADATA_HOST).unwrap_or("http://169.254.169.254").trim_end_matches('/');
        let url = match of_app {
            Some((url, _)) => format!("{url}?api-version=2019-08-01"),
            None => format!("{host}/metadata/identity/oauth2/token?api-version=2018-02-01"),
        };
        let mut query = vec![("resource", RESOURCE)];
        query.extend(env.get(CLIENT_ID).map(|id| ("client_id", id)));
        let url = Some(format!("{url}&{}", uri::query(&query)));
        Self { url, secret: of_app.map(|(_, secret)| Secret::new(secret)), ..Self::default() }
    }
}

impl CredentialProvider for Machine {
    fn name(&self) -> String {
        let names =
            [self.url.as_ref().map(|_| "the managed identity"), self.login.map(|_| "the login of `az`")];
        names.into_iter().flatten().collect::<Vec<_>>().join(" or ")
    }

    fn is_bearer(&self) -> bool {
        true
    }

    fn fetch<'a>(&'a self, dialer: &'a Dialer, clock: &'a ServerClock) -> BoxFuture<'a, Fetched> {
        Box::pin(async move {
            let client = TokenClient::new(self, dialer, clock);
            if let Some(url) = &self.url {
                let header = self
                    .secret
                    .as_ref()
                    .map_or(("metadata", "true"), |secret| ("x-identity-header", secret.expose()));
                let response = client.get_from_machine(url, header).await?;
                // Status 400 says that the machine has no identity.
                if response.status != 400 || !self.is_optional {
                    return client.token(&response).map(Some);
                }
            }
            let Some(user) = self.login else { return Ok(None) };
            let command = format!("az account get-access-token --output json --resource {RESOURCE}");
            let (output, status) =
                self.shell.output(&command, user).await.map_err(|error| client.fail(error.to_string()))?;
            let advice = "run `az login`, or set --credentials anonymous for a public container";
            let token = parse_token(&output, clock.now());
            token.map(Some).map_err(|_| {
                client.refuse(format!("`az` printed no token (exit status: {status}): {advice}"))
            })
        })
    }
}
