//! Profiles in the shared files of the AWS command line: keys, region and endpoint.
//!
//! The files are read again whenever the cache asks, because tools such as `aws sso login` renew them. Format:
//! docs.aws.amazon.com "Shared config and credentials files".

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::unistd::geteuid;
use zeroize::Zeroizing;

use super::assumed_role::AssumedRole;
use super::document::CredentialsDocument;
use super::file::strip_comment;
use super::{Credentials, Oidc};
use crate::Dialect;
use crate::clock::ServerClock;
use crate::dial::Dialer;
use crate::error::CredentialsError;
use crate::secret::Secret;
use ossc_base::text;
use ossc_sys::{small_file, user_path};

/// Largest file, bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Most bytes that a `credential_process` may print.
const MAX_OUTPUT_BYTES: u64 = 64 << 10;
/// Most roles that are assumed one after another; a profile may lead back to itself.
const MAX_ROLES: usize = 5;
/// Write permission of group and others (inode(7)).
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// A profile, and the files that may have it.
#[derive(Debug, Clone)]
pub struct AwsProfile {
    /// `default`, or that of `AWS_PROFILE`.
    pub name: String,
    /// `~/.aws/credentials`
    pub credentials_file: PathBuf,
    /// `~/.aws/config`
    pub config_file: PathBuf,
    /// Region of the settings; None = that of the profile.
    pub region: Option<String>,
    /// Address of STS; None = that of the profile or of the region.
    pub sts_url: Option<String>,
}

impl AwsProfile {
    /// A setting of the profile, such as `region`, or `s3.addressing_style` of a nested one.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Zeroizing<String>> {
        self.get_in(&self.files(), key)
    }

    /// The credentials file and the config file, as they are at this moment.
    fn files(&self) -> [Option<ProfileFile>; 2] {
        [&self.credentials_file, &self.config_file].map(|path| ProfileFile::read(path))
    }

    fn get_in(
        &self,
        [credentials, config]: &[Option<ProfileFile>; 2],
        key: &str,
    ) -> Option<Zeroizing<String>> {
        let value = |file: &Option<ProfileFile>, section: &str| find(&file.as_ref()?.text, section, key);
        let in_config = |section: &str| value(config, section);
        value(credentials, &self.name)
            .or_else(|| in_config(&format!("profile {}", self.name)))
            .or_else(|| if self.name == "default" { in_config("default") } else { None })
    }

    /// The endpoint for S3.
    #[must_use]
    pub fn endpoint(&self) -> Option<String> {
        self.endpoint_of("s3")
    }

    /// The endpoint for a service (SDK reference, "Service-specific endpoints").
    fn endpoint_of(&self, service: &str) -> Option<String> {
        let of_service = |services: Zeroizing<String>| {
            let key = format!("{service}.endpoint_url");
            find(&ProfileFile::read(&self.config_file)?.text, &format!("services {}", &*services), &key)
        };
        let url = self.get("services").and_then(of_service).or_else(|| self.get("endpoint_url"))?;
        Some(url.as_str().to_owned())
    }

    /// Whether the profile says where keys come from.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        ["aws_access_key_id", "credential_process", "role_arn", "sso_session", "sso_start_url"]
            .iter()
            .any(|key| self.get(key).is_some())
    }

    /// Gets the keys. `name` is that of the source.
    pub(super) async fn fetch(
        &self,
        dialer: &Dialer,
        clock: &ServerClock,
        name: String,
    ) -> Result<Credentials, CredentialsError> {
        let profile = self.clone();
        let read = tokio::task::spawn_blocking(move || profile.read()).await;
        let read = read.unwrap_or_else(|error| Err(error.to_string()));
        let (source, roles) = read.map_err(|reason| CredentialsError::transient(name, reason))?;
        let mut keys = match source {
            ProfileKeys::Keys(keys) => keys,
            ProfileKeys::Role(oidc) => oidc.fetch(dialer, clock).await?,
        };
        for role in roles {
            keys = role.fetch(&keys, dialer, clock).await?;
        }
        Ok(keys)
    }

    /// The keys, and the roles to assume with them, one after another.
    fn read(&self) -> Result<(ProfileKeys, Vec<AssumedRole>), String> {
        let (mut profile, mut roles) = (self.clone(), Vec::new());
        while let (Some(role_arn), Some(source)) = (profile.get("role_arn"), profile.get("source_profile")) {
            if roles.len() == MAX_ROLES {
                return Err(format!("source_profile of {} leads to too many other profiles", profile.name));
            }
            roles.push(profile.role(&role_arn));
            if *profile.name == **source {
                break;
            }
            source.as_str().clone_into(&mut profile.name);
        }
        roles.reverse();
        let in_source = |reason| match profile.name == self.name {
            true => reason,
            false => format!("source_profile {}: {reason}", profile.name),
        };
        Ok((profile.read_keys().map_err(in_source)?, roles))
    }

    /// The role of the profile.
    fn role(&self, role_arn: &str) -> AssumedRole {
        let get = |key| self.get(key).map(|value| value.as_str().to_owned());
        let region = self.sts_region();
        AssumedRole {
            role_arn: role_arn.to_owned(),
            session_name: get("role_session_name").unwrap_or_else(|| "ossc-agent".to_owned()),
            external_id: get("external_id"),
            sts_url: self.sts_url(region.as_deref()),
            region,
        }
    }

    /// The region whose STS is asked.
    fn sts_region(&self) -> Option<String> {
        self.region.clone().or_else(|| self.get("region").map(|region| region.as_str().to_owned()))
    }

    fn sts_url(&self, region: Option<&str>) -> String {
        let given = self.sts_url.clone().or_else(|| self.endpoint_of("sts"));
        given.unwrap_or_else(|| Oidc::aws_sts_url(region))
    }

    /// Keys in the files, those that a program prints, or the web identity that the profile describes.
    fn read_keys(&self) -> Result<ProfileKeys, String> {
        let files = self.files();
        let get = |key| self.get_in(&files, key);
        if let Some(id) = get("aws_access_key_id") {
            let secret = get("aws_secret_access_key").ok_or("aws_secret_access_key is missing")?;
            return Ok(ProfileKeys::Keys(Credentials {
                access_key_id: id.as_str().to_owned(),
                access_key_secret: Secret::new(&secret),
                security_token: get("aws_session_token").map(|token| Secret::new(&token)),
                expiration: None,
            }));
        }
        if let (Some(role), Some(token_file)) = (get("role_arn"), get("web_identity_token_file")) {
            return Ok(ProfileKeys::Role(Oidc {
                dialect: Dialect::S3,
                role_arn: role.as_str().to_owned(),
                token_file: token_file.as_str().into(),
                sts_url: self.sts_url(self.sts_region().as_deref()),
                ..Oidc::default()
            }));
        }
        if let Some(command) = get("credential_process") {
            // The program runs with the rights of the agent, so nobody else may choose it.
            if let Some(file) = files.iter().flatten().find(|file| !file.is_trusted) {
                return Err(format!(
                    "credential_process is not started, because other users can change {}",
                    file.path.display()
                ));
            }
            return Self::run(&command).map(ProfileKeys::Keys);
        }
        Err("it has no aws_access_key_id, credential_process, source_profile or web_identity_token_file. For a profile \
             NAME with SSO or credential_source, choose another one with the line `credential_process = aws configure \
             export-credentials --profile NAME`"
            .to_owned())
    }

    /// Runs a program that prints keys.
    fn run(command: &str) -> Result<Credentials, String> {
        let fail = |error: std::io::Error| format!("credential_process failed: {error}");
        let mut child = Command::new("/bin/sh")
            .args(["-c", command])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(fail)?;
        let mut output = Zeroizing::new(Vec::new());
        if let Some(pipe) = child.stdout.take() {
            pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut output).map_err(fail)?;
        }
        // The output tells whether it worked: the agent may have reaped the process already.
        let ended = child.wait().map_or_else(|_| String::new(), |status| format!(" ({status})"));
        let document: CredentialsDocument = serde_json::from_slice(&output)
            .map_err(|_| format!("credential_process printed no JSON with keys{ended}"))?;
        Ok(document.into_credentials()?)
    }
}

/// What a profile has.
enum ProfileKeys {
    /// Keys.
    Keys(Credentials),
    /// A role to assume.
    Role(Oidc),
}

/// One of the two files. Text and owner come from one descriptor, because the user of a home directory can replace the file at any
/// moment.
struct ProfileFile {
    path: PathBuf,
    text: Zeroizing<String>,
    /// Whether only root and the user of this process have chosen the text.
    is_trusted: bool,
}

impl ProfileFile {
    /// None if there is no such file, or it has no text.
    fn read(path: &Path) -> Option<Self> {
        let file = user_path::open(path).ok()?;
        let about = file.metadata().ok()?;
        let is_trusted = [0, geteuid().as_raw()].contains(&about.uid())
            && about.mode() & WRITABLE_BY_OTHERS == 0
            // A user's link may lead to a file of root with text of that user in it, such as a log.
            && matches!(user_path::redirecting_user(path, &file), Ok(None));
        let bytes = small_file::read_open(&file, MAX_FILE_BYTES).ok()?;
        let text = Zeroizing::new(text::decode(&bytes).ok()?.into_owned());
        Some(Self { path: path.to_owned(), text, is_trusted })
    }
}

/// A value of a section. Indented lines belong to the key above them.
fn find(text: &str, section: &str, key: &str) -> Option<Zeroizing<String>> {
    let (mut is_inside, mut above) = (false, "");
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        if let Some((name, _)) = line.trim().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = name.split_whitespace().eq(section.split_whitespace());
            continue;
        }
        let Some((name, value)) = line.split_once('=').filter(|_| is_inside) else { continue };
        let value = strip_comment(value);
        let is_found = if line.starts_with([' ', '\t']) {
            key.split_once('.') == Some((above, name.trim()))
        } else {
            above = name.trim();
            above == key
        };
        if is_found && !value.is_empty() {
            return Some(Zeroizing::new(value.to_owned()));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile(name: &str, credentials: &str, config: &str) -> (tempfile::TempDir, AwsProfile) {
        let folder = tempfile::tempdir().unwrap();
        let (credentials_file, config_file) =
            (folder.path().join("credentials"), folder.path().join("config"));
        std::fs::write(&credentials_file, credentials).unwrap();
        std::fs::write(&config_file, config).unwrap();
        (
            folder,
            AwsProfile { name: name.to_owned(), credentials_file, config_file, region: None, sts_url: None },
        )
    }

    fn id(profile: &AwsProfile) -> Result<String, String> {
        match profile.read()? {
            (ProfileKeys::Keys(keys), _) => Ok(keys.access_key_id),
            (ProfileKeys::Role(role), _) => Err(role.name()),
        }
    }

    #[test]
    fn keys_and_settings_of_a_profile_are_found_in_both_files() {
        let credentials = "[default]\naws_access_key_id = AK1\naws_secret_access_key=SK\n\n[ml]\n\
                           aws_access_key_id = AK2 # of ML\naws_secret_access_key = SK\n";
        let config = "[default]\nregion = eu-west-1\n[profile ml]\nregion=us-west-2\nservices = on-site\ns3 =\n  \
                      addressing_style = path\n[services on-site]\ns3 =\n  endpoint_url = http://ceph:7480\n";
        let (_folder, first) = profile("default", credentials, config);
        assert_eq!(
            (id(&first).unwrap().as_str(), first.get("region").unwrap().as_str()),
            ("AK1", "eu-west-1")
        );
        assert_eq!(first.endpoint(), None);
        let (_folder, second) = profile("ml", credentials, config);
        assert_eq!(
            (id(&second).unwrap().as_str(), second.get("region").unwrap().as_str()),
            ("AK2", "us-west-2")
        );
        assert_eq!(second.endpoint().as_deref(), Some("http://ceph:7480"));
        assert_eq!(second.get("s3.addressing_style").unwrap().as_str(), "path");
        let (_folder, absent) = profile("other", credentials, config);
        assert!(!absent.has_keys() && id(&absent).unwrap_err().contains("export-credentials"));
    }

    #[test]
    fn roles_are_assumed_with_the_keys_of_their_source_profile() {
        let credentials = "[base]\naws_access_key_id = AK\naws_secret_access_key = SK\n";
        let config = "[profile base]\nrole_arn = own\nsource_profile = base\n[profile ml]\nrole_arn = outer\n\
                      source_profile = middle\nexternal_id = 7\nregion = eu-west-1\n[profile middle]\n\
                      role_arn = inner\nsource_profile = base\nservices = here\n[services here]\nsts =\n  \
                      endpoint_url = http://sts:1\n[profile loop]\nrole_arn = x\nsource_profile = pool\n\
                      [profile pool]\nrole_arn = y\nsource_profile = loop\n[profile lost]\nrole_arn = z\n\
                      source_profile = gone\n";
        let (_folder, mut ml) = profile("ml", credentials, config);
        let (keys, roles) = ml.read().unwrap();
        assert!(matches!(keys, ProfileKeys::Keys(keys) if keys.access_key_id == "AK"));
        let shown: Vec<_> =
            roles.iter().map(|role| (role.role_arn.as_str(), role.sts_url.as_str())).collect();
        assert_eq!(
            shown,
            [
                ("own", "https://sts.amazonaws.com"),
                ("inner", "http://sts:1"),
                ("outer", "https://sts.eu-west-1.amazonaws.com")
            ]
        );
        assert_eq!(roles.last().unwrap().external_id.as_deref(), Some("7"));
        // AWS_REGION counts before the profile's own.
        ml.region = Some("cn-north-1".to_owned());
        let role = ml.read().unwrap().1.pop().unwrap();
        assert_eq!(role.sts_url, "https://sts.cn-north-1.amazonaws.com.cn");
        for (name, words) in [("loop", "too many"), ("lost", "source_profile gone: it has no")] {
            let (_folder, profile) = profile(name, credentials, config);
            let error = profile.read().err().unwrap();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn another_user_cannot_choose_the_program() {
        let (folder, mut profile) = profile("default", "", "");
        let [home, ran, of_root, swapped] =
            ["home", "ran", "log", "swapped"].map(|name| folder.path().join(name));
        let text = format!("[default]\ncredential_process = touch {}\n", ran.display());
        std::fs::create_dir(&home).unwrap();
        profile.config_file = home.join("config");
        for file in [&of_root, &swapped] {
            std::fs::write(file, &text).unwrap();
        }
        for path in [&home, &swapped] {
            std::os::unix::fs::chown(path, Some(65534), None).unwrap();
        }
        // The user's file is there in one moment, and gone in the next.
        std::thread::scope(|scope| {
            let reads = scope.spawn(|| (0..2000).for_each(|_| drop(profile.read())));
            while !reads.is_finished() {
                std::fs::hard_link(&swapped, &profile.config_file).unwrap();
                std::fs::remove_file(&profile.config_file).unwrap();
            }
        });
        std::os::unix::fs::symlink(&of_root, &profile.config_file).unwrap();
        assert!(id(&profile).unwrap_err().contains("other users"));
        assert!(!ran.exists());
    }

    #[test]
    fn a_program_of_the_profile_prints_the_keys() {
        let config = r#"[default]
credential_process = echo '{"Version": 1, "AccessKeyId": "AK", "SecretAccessKey": "HUSH", "SessionToken": "T"}'
[profile bad]
credential_process = echo HUSH; exit 3
"#;
        let (_folder, mut profile) = profile("default", "", config);
        assert_eq!(id(&profile).unwrap(), "AK");
        profile.name = "bad".to_owned();
        let error = id(&profile).unwrap_err();
        assert!(error.contains("exit status: 3") && !error.contains("HUSH"), "{error}");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o666);
        std::fs::set_permissions(&profile.config_file, mode).unwrap();
        assert!(id(&profile).unwrap_err().contains("other users"));
    }
}
