//! Tests of the keeper service with a model in the cache of a hub's client.

use std::fs;
use std::os::unix::fs::chown;
use std::process::Command;

use anyhow::Context;
use e2e::agent::FILES_VISIBLE;
use e2e::scratch::run;
use e2e::user;
use nix::sys::signal::{Signal, kill};
use oss_server::Dialect;

use super::{Node, UNSHARE, supervisor};
use crate::hub::cache::{model, refusal, remove_as_user};
use crate::hub::site_with;
use crate::service::container::child;

#[test]
fn the_service_leaves_the_cache_of_a_killed_agent_to_its_user() -> anyhow::Result<()> {
    for (hub, folder) in
        [(Dialect::HuggingFace, "models--org--name"), (Dialect::ModelScope, "models/org--name")]
    {
        let node = Node::on(site_with(hub, model())?)?;
        let cache = node.0.model_dir().parent().context("a parent")?.join("cache");
        fs::create_dir(&cache)?;
        chown(&cache, Some(user::ID), Some(user::ID))?;
        let _refused = node.0.origin().server().faults().add(refusal("*.safetensors"));
        let service = node.keeper()?;
        let agent = node.0.agent().wrapped_by(node.container(&UNSHARE)?).subcommand("supervise");
        let agent = agent
            .env_remove("MODEL_DIR")
            .envs(["HF_HUB_CACHE", "MODELSCOPE_CACHE"].map(|name| (name, "/mnt/cache")));
        let mut agent = agent.option("--takeover-deadline", "1").arg("--no-observe").spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        // The service reaches the cache only by the descriptor of the model directory.
        let service_pid = child(service.process.pid()?, "ossc-keepers")?.to_string();
        run(Command::new("nsenter").args(["--mount", "--target", &service_pid, "umount", "/mnt"]))?;
        kill(supervisor(&mut agent)?, Signal::SIGKILL)?;
        service.wait_for("takeover_timed_out")?;
        service.wait_until_unused()?;
        remove_as_user(&cache.join(folder))?;
        service.stop()?;
    }
    Ok(())
}
