//! Starts the S3 servers of conda-forge, each with its data in one folder.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use super::{KEY_ID, KEY_SECRET, free_ports, wait_for};
use crate::cmd::{self, ChildGuard};

/// A server program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// MinIO.
    Minio,
    /// Garage.
    Garage,
    /// SeaweedFS.
    Seaweedfs,
    /// `rclone serve s3`.
    Rclone,
}

impl Kind {
    /// Starts the server, and returns it with its port. `programs` is the folder of the programs.
    pub fn start(self, programs: &Path, dir: &Path) -> Result<(ChildGuard, u16)> {
        let data = dir.join("data");
        fs::create_dir_all(&data)?;
        let [port, others @ ..] = free_ports::<8>()?;
        let (address, config) = (format!("127.0.0.1:{port}"), dir.join("config"));
        let log = File::create(dir.join("log")).context("cannot create the log of the server")?;
        let command = |program: &str| -> Result<Command> {
            let mut command = cmd::die_with_parent(programs.join(program));
            command.current_dir(dir).env("HOME", dir).env("GARAGE_CONFIG_FILE", &config).stdin(Stdio::null());
            command.stdout(log.try_clone()?).stderr(log.try_clone()?);
            Ok(command)
        };
        let server = match self {
            Self::Minio => {
                let mut minio = command("minio")?;
                minio.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", KEY_SECRET)]);
                // Without the variable, it refuses a folder on the disk of the system.
                minio.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off"), ("MINIO_CI_CD", "on")]);
                ChildGuard::spawn(minio.args(["server", "--address", &address, "data"]))?
            }
            Self::Garage => {
                fs::write(&config, garage_config(&address, others[0]))?;
                ChildGuard::spawn(command("garage")?.arg("server"))?
            }
            Self::Seaweedfs => {
                let keys = format!(r#"{{"accessKey":"{KEY_ID}","secretKey":"{KEY_SECRET}"}}"#);
                let user = format!(r#"{{"name":"tester","credentials":[{keys}],"actions":["Admin"]}}"#);
                fs::write(&config, format!(r#"{{"identities":[{user}]}}"#))?;
                let mut weed = command("weed")?;
                weed.args([
                    "server",
                    "-dir=data",
                    "-ip=127.0.0.1",
                    "-ip.bind=127.0.0.1",
                    "-s3",
                    "-s3.config=config",
                ]);
                weed.args(["-master.volumeSizeLimitMB=256", "-s3.port.iceberg=0"])
                    .arg(format!("-s3.port={port}"));
                let names = ["master.port", "volume.port", "filer.port"];
                let names = names.iter().flat_map(|name| [(*name).to_owned(), format!("{name}.grpc")]);
                let names = names.chain(["s3.port.grpc".to_owned()]);
                ChildGuard::spawn(weed.args(names.zip(others).map(|(name, port)| format!("-{name}={port}"))))?
            }
            Self::Rclone => {
                let keys = format!("{KEY_ID},{KEY_SECRET}");
                ChildGuard::spawn(command("rclone")?.args([
                    "serve",
                    "s3",
                    "--addr",
                    &address,
                    "--auth-key",
                    &keys,
                    "data",
                ]))?
            }
        };
        wait_for(port).with_context(|| fs::read_to_string(dir.join("log")).unwrap_or_default())?;
        if self == Self::Garage {
            let node =
                cmd::output(command("garage")?.args(["node", "id", "--quiet"]).stdout(Stdio::piped()))?;
            for arguments in [
                &[
                    "layout",
                    "assign",
                    "--zone=here",
                    "--capacity=1G",
                    node.split('@').next().unwrap_or_default(),
                ][..],
                &["layout", "apply", "--version=1"],
                &["key", "import", "--yes", KEY_ID, KEY_SECRET],
                &["key", "allow", "--create-bucket", KEY_ID],
            ] {
                cmd::run_quietly(command("garage")?.args(arguments))?;
            }
        }
        Ok((server, port))
    }
}

/// A client that knows no other server, and no other keys.
pub fn client(program: &Path, port: u16, home: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("HOME", home)
        .env("LANG", "C.UTF-8")
        .env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}"));
    command.envs([("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", KEY_SECRET)]);
    command.envs([("AWS_REGION", "us-east-1"), ("AWS_EC2_METADATA_DISABLED", "true")]);
    command
}

/// One node (garagehq.deuxfleurs.fr "Quick Start").
fn garage_config(address: &str, rpc_port: u16) -> String {
    format!(
        "metadata_dir = \"meta\"\ndata_dir = \"data\"\ndb_engine = \"sqlite\"\nreplication_factor = 1\n\
         rpc_bind_addr = \"127.0.0.1:{rpc_port}\"\nrpc_public_addr = \"127.0.0.1:{rpc_port}\"\n\
         rpc_secret = \"{KEY_SECRET}\"\n[s3_api]\ns3_region = \"us-east-1\"\napi_bind_addr = \"{address}\"\n"
    )
}
