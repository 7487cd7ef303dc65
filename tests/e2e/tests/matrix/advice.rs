//! Tests that the advice for a path on a shared file system works.

use std::process::Stdio;

use anyhow::{Context, ensure};

use super::cell::{SourceKind, User};
use super::node::Node;
use super::source::SHARE_PATH;

#[test]
fn a_path_on_a_share_stays_and_the_line_names_its_url() -> anyhow::Result<()> {
    let node = Node::new(SourceKind::Share)?;
    // Returns the program's reports, and the log.
    let serve = |model: &str| {
        let mut command = node.command(User::Ordinary, "ossc-agent");
        command.args(["run", "vllm", "serve", model]).env("FILES", "config.json");
        let ended = command.stdin(Stdio::null()).output()?;
        ensure!(ended.status.success(), "{ended:?}");
        Ok((String::from_utf8(ended.stdout)?, String::from_utf8(ended.stderr)?))
    };

    let (reports, log) = serve(SHARE_PATH)?;
    ensure!(reports.contains(&format!(r#""folder": "{SHARE_PATH}""#)), "{reports}");
    let url = log.split(' ').find(|word| word.starts_with("file://")).with_context(|| log.clone())?;

    let (reports, log) = serve(url)?;
    ensure!(reports.contains(&format!(r#""folder": "{}/"#, node.url_cache().display())), "{reports}\n{log}");
    node.wait_until_idle()
}
