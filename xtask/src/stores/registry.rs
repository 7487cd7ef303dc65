//! Downloads from Docker's registry, on a disk and on MinIO.
//!
//! The tool oras pushes raw layers, and olot packs modelcars. buildah, crane, skopeo and oras also push compressed layers.
//! With MinIO, the registry redirects to signed addresses.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::downloads::Downloads;
use super::flipped_bits::{FILES, Proxy, write_files};
use super::servers::{Kind, client};
use super::{KEY_ID, KEY_SECRET, free_ports, wait_for};
use crate::cmd::{self, ChildGuard};
use crate::{setup, toolchain};

/// Passwords, and their hashes by bcrypt.
const PASSWORDS: [(&str, &str); 2] = [
    ("first", "$2b$04$R3moBd8kzlYboBiUlpJRe.fC0/M6kuY1ogNWCGNSviUUTNDy9OLpu"),
    ("second", "$2b$04$Q4OUbdvioz3IFyHEqYkROeB7NV2et1daUyirE4d/VcrNn32.RPWdK"),
];

/// Installs and starts the servers, and runs all checks.
pub(super) fn test(dir: &Path) -> Result<()> {
    let (olot, programs, [port]) = (setup::registry()?, setup::conda_stores()?, free_ports()?);
    println!("\n== docker-registry");
    let (proxy, storage) =
        (Proxy::start(port)?, json!({"filesystem": {"rootdirectory": dir.join("disk/data")}}));
    Site { dir: &dir.join("disk"), host: format!("127.0.0.1:{}", proxy.port), olot: &olot }
        .test(port, &storage, &proxy)?;
    println!("\n== docker-registry on MinIO");
    let ((_minio, minio), [port]) = (Kind::Minio.start(&programs, &dir.join("minio"))?, free_ports()?);
    cmd::run_quietly(client(&programs.join("aws"), minio, dir).args(["s3", "mb", "s3://blobs"]))?;
    let proxy = Proxy::start(minio)?;
    let storage = json!({"s3": {"accesskey": KEY_ID, "secretkey": KEY_SECRET, "region": "us-east-1", "bucket": "blobs",
        "regionendpoint": format!("http://127.0.0.1:{}", proxy.port), "secure": false}});
    Site { dir: &dir.join("s3"), host: format!("127.0.0.1:{port}"), olot: &olot }.test(port, &storage, &proxy)
}

/// One registry and its clients.
struct Site<'a> {
    dir: &'a Path,
    /// Its address for clients.
    host: String,
    /// Folder of the package olot.
    olot: &'a Path,
}

impl Site<'_> {
    /// `proxy` is in front of the server that sends the blobs.
    fn test(&self, port: u16, storage: &Value, proxy: &Proxy) -> Result<()> {
        let Self { dir, host, .. } = self;
        write_files(&dir.join("files"))?;
        let auth = json!({"htpasswd": {"realm": "test", "path": dir.join("passwords")}});
        let config = json!({"version": 0.1, "storage": storage, "auth": auth, "http": {"addr": format!("127.0.0.1:{port}")}});
        fs::write(dir.join("config.yml"), config.to_string())?;
        self.set_password(0)?;
        let (mut server, log) = (self.command(Path::new("docker-registry")), File::create(dir.join("log"))?);
        let _server =
            ChildGuard::spawn(server.args(["serve", "config.yml"]).stdout(log.try_clone()?).stderr(log))?;
        wait_for(port).with_context(|| fs::read_to_string(dir.join("log")).unwrap_or_default())?;
        self.log_in(0)?;
        self.push()?;
        let agent = || self.command(&cmd::root().join("target/debug/ossc-agent"));
        let model = |name: &str| Downloads { dir, url: format!("oci://{host}/org/{name}"), agent: &agent };
        for (packer, name) in
            [("oras", "raw:v1"), ("olot", "modelcar:files"), ("olot, one layer", "modelcar:folder/files")]
        {
            println!("filled by {packer}:");
            let downloads = model(name);
            downloads.with_changed_bits(proxy)?;
            downloads.with_kill()?;
            let reference = format!("{host}/org/{}", name.split('/').next().unwrap_or(name));
            let digest = cmd::output(self.oras()?.args(["resolve", "--plain-http", &reference]))?;
            let by_digest = downloads.url.replacen(&reference, &format!("{reference}@{}", digest.trim()), 1);
            downloads.with_peers(&by_digest)?;
        }
        self.push_compressed()?;
        for (tag, folder) in
            [("buildah", ""), ("buildah-zstd", ""), ("crane", ""), ("oras", "files"), ("olot-skopeo", "")]
        {
            println!("filled by {tag}:");
            model(&format!("compressed:{tag}")).with_compression(proxy, folder)?;
        }
        self.with_changes(&model("raw:v1"))
    }

    /// Pushes the files in compressed layers. The tag names the tool.
    fn push_compressed(&self) -> Result<()> {
        let (tools, image) = (setup::image_tools()?, format!("{}/org/compressed", self.host));
        // The second COPY replaces a file.
        let containerfile = "FROM scratch\nCOPY passwords /models/small.bin\nCOPY files /models\n";
        fs::write(self.dir.join("Containerfile"), containerfile)?;
        fs::write(self.dir.join("policy.json"), r#"{"default": [{"type": "insecureAcceptAnything"}]}"#)?;
        self.pack(&FILES.map(|(name, _)| format!("files/{name}")))?;
        let buildah = "/usr/bin/buildah --root storage --runroot storage/run --storage-driver vfs";
        let push = format!("{buildah} push --signature-policy policy.json --tls-verify=false");
        let script = format!(
            "{buildah} build --signature-policy policy.json --layers --isolation chroot -t model .
            {push} model {image}:buildah
            {push} --compression-format zstd model oci:zstd:latest
            crane push --insecure zstd {image}:buildah-zstd
            crane manifest --insecure {image}:buildah-zstd | grep tar+zstd
            tar -cf layer.tar --transform s/^files/models/ files
            crane append --insecure --new_layer layer.tar --new_tag {image}:crane
            {oras} push --plain-http {image}:oras files
            skopeo --policy policy.json copy --dest-tls-verify=false oci:layout:latest docker://{host}/org/copied:1
            crane copy --insecure {host}/org/copied:1 {image}:olot-skopeo
            crane manifest --insecure {image}:olot-skopeo | grep -v 'layer.v1.tar\"'
            rm -r layout layer.tar storage zstd",
            oras = setup::oras()?.display(),
            host = self.host
        );
        let mut shell = self.command(Path::new("sh"));
        cmd::run_quietly(
            shell.env("PATH", format!("{}:/usr/bin:/bin", tools.display())).args(["-ec", &script]),
        )
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = cmd::die_with_parent(program);
        command.env_clear().env("HOME", self.dir).envs([("LANG", "C.UTF-8"), ("PATH", "/usr/bin:/bin")]);
        command.current_dir(self.dir).stdin(Stdio::null());
        command
    }

    fn oras(&self) -> Result<Command> {
        Ok(self.command(&setup::oras()?))
    }

    fn set_password(&self, index: usize) -> Result<()> {
        Ok(fs::write(self.dir.join("passwords"), format!("user:{}\n", PASSWORDS[index].1))?)
    }

    fn log_in(&self, index: usize) -> Result<()> {
        cmd::run_quietly(self.oras()?.args([
            "login",
            "--plain-http",
            "-u",
            "user",
            "-p",
            PASSWORDS[index].0,
            &self.host,
        ]))
    }

    /// Has olot make the OCI layout `layout`, with a layer for each path.
    fn pack(&self, paths: &[String]) -> Result<()> {
        let mut pack = self.command(&toolchain::venv_python()?);
        pack.env("PYTHONPATH", self.olot).arg(cmd::root().join("xtask/stores/modelcar.py"));
        cmd::run_quietly(pack.arg("layout").args(paths))
    }

    fn push(&self) -> Result<()> {
        let mut push = self.oras()?;
        push.current_dir(self.dir.join("files")).args([
            "push",
            "--plain-http",
            &format!("{}/org/raw:v1", self.host),
        ]);
        cmd::run_quietly(push.args(FILES.map(|(name, _)| name)))?;
        let each = FILES.map(|(name, _)| format!("files/{name}"));
        for (tag, paths) in [("files", &each[..]), ("folder", &["files".to_owned()])] {
            self.pack(paths)?;
            let to = format!("{}/org/modelcar:{tag}", self.host);
            cmd::run_quietly(self.oras()?.args([
                "cp",
                "--from-oci-layout",
                "--to-plain-http",
                "layout:latest",
                &to,
            ]))?;
            fs::remove_dir_all(self.dir.join("layout"))?;
        }
        Ok(())
    }

    /// The password and the tag change during a load.
    fn with_changes(&self, downloads: &Downloads<'_>) -> Result<()> {
        let mut download = downloads.start("moved")?;
        let pid = Pid::from_raw(download.child().id().cast_signed());
        kill(pid, Signal::SIGSTOP)?;
        self.set_password(1)?;
        let refused = downloads.download("refused").output()?;
        let log = String::from_utf8_lossy(&refused.stderr);
        ensure!(
            refused.status.code() == Some(3) && log.contains("docker login"),
            "{}: {log}",
            refused.status
        );
        println!("a password that has ended: {}", refused.status);
        self.log_in(1)?;
        fs::rename(self.dir.join("files"), self.dir.join("old"))?;
        write_files(&self.dir.join("files"))?;
        self.push()?;
        kill(pid, Signal::SIGCONT)?;
        let status = download.child().wait()?;
        ensure!(status.success(), "{status}: {}", fs::read_to_string(self.dir.join("moved.log"))?);
        cmd::run(Command::new("diff").args(["-r", "--exclude=.ossc", "old", "moved"]).current_dir(self.dir))?;
        let line = cmd::output(&mut downloads.download("moved"))?;
        println!("a new password and a moved tag during the load: the old version; then: {}", line.trim());
        downloads.compare("moved")
    }
}
