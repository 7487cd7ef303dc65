//! Times the router's first token from a model that is only in the store.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xtask::cmd::{self, ChildGuard};
use xtask::toolchain;

use super::site::{BUCKET, MBIT_PER_SECOND, Models, POLL, Site};
use crate::bench::mount::Mount;
use crate::bench::table::{median, sorted};
use crate::bench::{page, turns};

const PREFIX: &str = "token";
const MODEL: &str = "random";

/// What gives the router its folder. A mount has these options, in which `CACHE` stands for an empty folder.
#[derive(Debug, Clone, Copy)]
enum Contender {
    Disk,
    Ossc,
    S3fs(&'static str),
    Rclone(&'static str),
}

const CONTENDERS: [Contender; 6] = [
    Contender::Disk,
    Contender::Ossc,
    Contender::S3fs(""),
    Contender::S3fs("-o use_cache=CACHE,kernel_cache,parallel_count=16,multipart_size=16"),
    Contender::Rclone(""),
    Contender::Rclone("--vfs-cache-mode=full --cache-dir=CACHE --vfs-read-ahead=1G --buffer-size=64M"),
];

impl Contender {
    fn name(self) -> String {
        match self {
            Self::Disk => "the model is on the disk".to_owned(),
            Self::Ossc => "`ossc-agent run`".to_owned(),
            Self::S3fs(options) => format!("`{}`", format!("s3fs {options}").trim_end()),
            Self::Rclone(options) => format!("`{}`", format!("rclone mount {options}").trim_end()),
        }
    }
}

pub(super) fn measure(site: &Site, rounds: usize) -> Result<String> {
    let local = site.folder()?;
    let mut generator = Command::new(toolchain::venv_python()?);
    generator.arg(cmd::root().join("xtask/bench/make_gguf.py")).args(["--size", "256M", "--type", "q8_0"]);
    generator.arg("--tokenizer").arg(toolchain::test_model()).arg("--out").arg(local.path().join(MODEL));
    cmd::run_quietly(&mut generator)?;
    site.upload(local.path(), PREFIX)?;

    let (_, expected) = first_token(site, Contender::Disk, local.path())?;
    let mut times = CONTENDERS.map(|_| Vec::new());
    for round in 0..rounds {
        for index in turns(round, CONTENDERS.len()) {
            let name = CONTENDERS[index].name();
            let (seconds, token) =
                first_token(site, CONTENDERS[index], local.path()).context(name.clone())?;
            ensure!(token == expected, "{name} has led to {token:?}, not {expected:?}");

            eprintln!("round {round}, {name}: {seconds:.2} s");
            times[index].push(seconds);
        }
    }

    let megabytes = fs::metadata(local.path().join(format!("{MODEL}.gguf")))?.len() as f64 / 1e6;
    let link_seconds = megabytes * 8.0 / f64::from(MBIT_PER_SECOND);
    let median_of = |times: &[f64]| median(&sorted(times.iter().copied()));
    let bound = link_seconds + median_of(&times[0]);

    let mut table = format!(
        "The model has {megabytes:.0} MB, for which the link needs {link_seconds:.1} s.\n\n\
         | | {rounds} rounds, seconds | of the link's time plus the start from the disk |\n|---|---|---|\n"
    );
    for (contender, times) in CONTENDERS.iter().zip(&times) {
        let seconds = page::seconds(times.iter().copied());
        writeln!(table, "| {} | {seconds} | {:.2} |", contender.name(), median_of(times) / bound)?;
    }
    Ok(table)
}

/// Starts a router with empty caches. Returns the seconds from a request to its answer, and the token.
fn first_token(site: &Site, contender: Contender, local: &Path) -> Result<(f64, String)> {
    let home = site.folder()?;
    let cache = site.folder()?;
    let point = site.folder()?;
    let mounted = point.path().join(PREFIX);

    let _mount = mount(site, contender, point.path(), cache.path())?;
    let models = match contender {
        Contender::Disk => Models::Folder(local),
        Contender::Ossc => Models::Library(PREFIX),
        Contender::S3fs(_) | Contender::Rclone(_) => Models::Folder(&mounted),
    };
    let router = site.router(models, home.path(), &[])?;

    let began = Instant::now();
    let token = router.complete(MODEL, 1)?;
    Ok((began.elapsed().as_secs_f64(), token))
}

/// Mounts the bucket read-only, if the contender is a mount.
fn mount(
    site: &Site,
    contender: Contender,
    point: &Path,
    cache: &Path,
) -> Result<Option<(Mount, ChildGuard)>> {
    let endpoint = format!("http://127.0.0.1:{}", site.port);
    let (mut command, options) = match contender {
        Contender::Disk | Contender::Ossc => return Ok(None),
        Contender::S3fs(options) => {
            let mut s3fs = site.client("/usr/bin/s3fs", cache);
            // s3fs 1.90 has names of its own for the keys.
            let keys =
                [("AWS_ACCESS_KEY_ID", "AWSACCESSKEYID"), ("AWS_SECRET_ACCESS_KEY", "AWSSECRETACCESSKEY")];
            for (usual, own) in keys {
                let value = s3fs.get_envs().find(|(name, _)| *name == usual).and_then(|(_, value)| value);
                let value = value.unwrap_or_default().to_owned();
                s3fs.env(own, value);
            }
            s3fs.arg(BUCKET).arg(point).args(["-f", "-o"]);
            s3fs.arg(format!("url={endpoint},use_path_request_style,ro,allow_other,umask=022"));
            (s3fs, options)
        }
        Contender::Rclone(options) => {
            let mut rclone = site.client(&site.rclone, cache);
            rclone
                .args(["mount", &format!(":s3:{BUCKET}")])
                .arg(point)
                .args(["--read-only", "--allow-other"]);
            rclone.args(["--s3-provider=Minio", "--s3-env-auth", "--s3-endpoint", &endpoint]);
            (rclone, options)
        }
    };

    let unmounted = point.metadata()?.dev();
    command.args(options.replace("CACHE", &cache.to_string_lossy()).split_whitespace());
    let mut server = ChildGuard::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))?;
    while point.metadata()?.dev() == unmounted {
        ensure!(server.child().try_wait()?.is_none(), "it has not mounted the bucket");
        std::thread::sleep(POLL);
    }
    Ok(Some((Mount::adopt(point.to_owned()), server)))
}
